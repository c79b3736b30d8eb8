"""``stuck`` reports the discards that it can infer, and claims no more than the failures prove."""

import pytest

from shardlane_cli.stuck.diagnosis import diagnose
from shardlane_cli.stuck.function_log import LogSummary
from tests.cli.made import CONSUMER_ARN, NOW_MS, QUEUE_ARN, facts, failing, mapping, series


def first_note(settings, **fields):
    return diagnose(facts(mapping=mapping(retries=10, **settings), **fields), NOW_MS).notes[0]


def note_on_record(invocations, **settings):
    return first_note(settings, logged=LogSummary(failing=(failing(invocations=invocations),)))


def note_on_errors(**settings):
    return first_note(settings, counted={"Errors": series(25.0)})


@pytest.mark.parametrize(
    ("settings", "harmless"),
    [
        ({"partial": True}, 11),
        ({"bisect": True}, 17),
        ({"bisect": True, "partial": True}, 18),
        ({"bisect": True, "partial": True, "batch_size": 2}, 12),
        ({"bisect": True, "partial": True, "batch_size": 10_000}, 25),
    ],
)
def test_a_discard_is_claimed_only_beyond_the_failures_that_use_no_retry(settings, harmless):
    assert "may have been discarded" in note_on_record(harmless, **settings)
    assert "was discarded" in note_on_record(harmless + 1, **settings)


def test_every_failure_of_a_batch_of_one_record_uses_a_retry():
    assert "was discarded" in note_on_record(11, bisect=True, partial=True, batch_size=1)


def test_failures_of_a_split_aggregate_prove_no_discard():
    assert "may have been discarded" in note_on_record(30, bisect=True, source_arn=CONSUMER_ARN)


@pytest.mark.parametrize("event_counts", [False, True])
def test_loss_without_a_destination_is_inferred_from_errors(event_counts):
    assert note_on_errors(event_counts=event_counts).startswith("batches discarded and lost")
    note = note_on_errors(event_counts=event_counts, bisect=True)
    assert note.startswith("records may have been lost")


def test_errors_suggest_no_loss_if_there_is_a_destination():
    settings = {"on_failure": QUEUE_ARN, "bisect": True}
    assert note_on_errors(**settings).startswith("records may have been discarded")
    assert note_on_errors(**settings, event_counts=True).startswith("failed invocations")
