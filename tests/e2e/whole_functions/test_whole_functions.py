"""Each function and each fault once. ``soak_whole_functions`` has all combinations."""

import asyncio

import pytest

from tests.e2e.whole_functions.incident import Case, check, run_all

pytestmark = pytest.mark.long("waits for three real timeouts")

CASES = [
    Case("transaction_per_record", "hang", enforces_timeout=False),
    Case("transaction_per_record", "long"),
    Case("object_per_batch", "bad"),
    Case("routing_by_stream", "bad", bisects=True),
    Case("write_after_batch", "outage", bisects=True),
]


@pytest.fixture(scope="module")
def incidents(tmp_path_factory):
    root = tmp_path_factory.mktemp("functions")
    return asyncio.run(run_all(CASES, root, at_once=6, timeout_s=6, warms_up=True))


@pytest.mark.parametrize("case", CASES, ids=str)
def test_the_committed_effects_are_those_of_powertools(case, incidents):
    check(case, incidents)
