"""Mutation tests for the mapping: each mutant breaks one rule, and its named test must fail."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

from tests.lab.mapping.mutation import Change, fresh_processes, run_tests

pytestmark = pytest.mark.long("it repeats other tests with each planted fault")

HERE = Path(__file__).parent
REFUSED_END = 'except InvocationRefused as refusal:\n                log.debug("'
REFUSED_END_TEST = (
    "windows",
    "throttled_final_invocation_of_a_window_is_retried",
)

MUTANTS: dict[str, tuple[str, str, str, tuple[str, str]]] = {
    "the highest reported number becomes the checkpoint": (
        "batches",
        "return min(indexes, default=len(numbers))",
        "return max(indexes, default=len(numbers))",
        ("partial", "the_lowest_reported_number_is_the_checkpoint"),
    ),
    "a malformed identifier is skipped": (
        "batches",
        "if not all(isinstance(number, str) and number for number in identifiers):",
        "identifiers = [number for number in identifiers if number in places]\n"
        "    if not identifiers:",
        ("partial", "a_good_identifier_beside_a_malformed_one_fails_the_whole_batch"),
    ),
    "the answer is read although the mapping does not ask for it": (
        "batches",
        "if not config.report_batch_item_failures or failures is None",
        "if failures is None",
        ("partial", "partial_response_is_ignored_without_report_batch_item_failures"),
    ),
    "a partial response splits in the middle": (
        "batches",
        "    if handled:\n",
        "    if handled == len(batch.records):\n",
        ("bisect", "with_a_partial_response_the_split_is_at_the_reported_number"),
    ),
    "the second half goes first": (
        "batches",
        "return Decision(todo=_split_batch(batch))\n    return _retry(batch",
        "return Decision(todo=_split_batch(batch)[::-1])\n    return _retry(batch",
        ("bisect", "a_failed_batch_is_split_in_two_and_the_first_half_goes_first"),
    ),
    "a split starts the count of retries anew": (
        "batches",
        "Batch(batch.records[middle:], batch.retries),",
        "Batch(batch.records[middle:]),",
        ("bisect", "every_half_keeps_the_retries_that_its_batch_had_used"),
    ),
    "every retry starts the count anew": (
        "batches",
        "retries=batch.retries + 1",
        "retries=min(batch.retries + 1, 1)",
        ("retries", "a_batch_is_tried_once_and_then_as_often_as_retries_allow"),
    ),
    "a throttled invocation consumes a retry": (
        "mapping",
        "return Decision(todo=(batch,), pause_s=pause_s)",
        "return after_invoke(batch, None, self._config)",
        ("retries", "a_throttled_invocation_consumes_no_retry"),
    ),
    "a key's records go to any slice": (
        "mapping",
        "slice_of(key, len(self.slices))",
        "record.index % len(self.slices)",
        ("parallel", "a_key_is_never_in_two_batches_at_once_and_keeps_its_order"),
    ),
    "the checkpoint passes unfinished records": (
        "batches",
        "while self._open and self._open[0][0] in self._settled:",
        "while self._settled:",
        ("parallel", "a_restart_reads_again_from_the_lowest_unfinished_record"),
    ),
    "a child starts where the mapping started": (
        "mapping",
        'return {"Type": "TRIM_HORIZON"}',
        "pass",
        ("resharding", "a_child_starts_at_its_beginning_although_the_mapping_started_at_latest"),
    ),
    "a child does not wait for its parents": (
        "mapping",
        " or unfinished.intersection(parents)",
        "",
        ("resharding", "the_child_of_a_merge_waits_for_both_parents"),
    ),
    "a next subscription starts where the first one did": (
        "readers",
        'self._next = {"Type": "AFTER_SEQUENCE_NUMBER", "SequenceNumber": continuation}',
        "pass",
        ("sources", "an_efo_mapping_subscribes_again_after_five_minutes_and_loses_nothing"),
    ),
    "a batch spans two windows": (
        "windows",
        "return self._compute_start_ms(first) == self._compute_start_ms(other)",
        "return True",
        ("windows", "a_batch_never_spans_two_windows"),
    ),
    "a refused end of a window ends the mapping": (
        "mapping",
        REFUSED_END,
        REFUSED_END.replace("InvocationRefused", "NotImplementedError"),
        REFUSED_END_TEST,
    ),
    "a refused end of a window is skipped": (
        "mapping",
        REFUSED_END,
        REFUSED_END.replace("log.debug", "return log.debug"),
        REFUSED_END_TEST,
    ),
    "a window is forgotten before its end succeeded": (
        "mapping",
        "await self._end_window(self._window, final=True, early=False)",
        "self._mapping.checkpoints.windows.clear(); "
        "await self._end_window(self._window, final=True, early=False)",
        ("windows", "throttled_final_invocation_is_retried_after_a_restart"),
    ),
}


def argument(test: tuple[str, str]) -> str:
    return f"{HERE}/test_mapping_{test[0]}.py::test_{test[1]}"


@pytest.fixture(scope="module")
def processes() -> Iterator[ProcessPoolExecutor]:
    with fresh_processes() as pool:
        yield pool


@pytest.mark.parametrize("rule", MUTANTS)
def test_each_mutant_fails_its_test(rule: str, processes: ProcessPoolExecutor) -> None:
    module, old, new, test = MUTANTS[rule]
    change = Change(module, old, new)
    status, printed = processes.submit(run_tests, change, [argument(test)]).result()
    # Any other status means that the test did not run, for example after a collection or usage
    # error.
    assert status == pytest.ExitCode.TESTS_FAILED, printed
    assert "ImportError" not in printed, printed


def test_mutant_tests_pass_on_unmodified_code(processes: ProcessPoolExecutor) -> None:
    arguments = sorted({argument(test) for *_, test in MUTANTS.values()})
    status, printed = processes.submit(run_tests, None, arguments).result()
    assert status == pytest.ExitCode.OK, printed
