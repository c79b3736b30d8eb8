"""``stuck`` skips the lines that other functions write to a shared log group."""

import pytest

from shardlane_cli.stuck.command import FactReader
from shardlane_cli.stuck.diagnosis import diagnose
from tests.cli.made import CONSUMER_ARN, NOW_MS, SEQUENCE, STREAM_ARN
from tests.cli.stuck.responding_account import ARRIVED_MS, Account, at
from tests.cli.stuck.stubbed_account import MAPPING
from tests.support.stepped_clock import SteppedClock

ID = "5f0c9a1e7b2d4c3f8a6e1d0b9c7f2e4a"
FAILURE = f"[WARNING] 1 of 2 records failed; the first: {SEQUENCE} OSError: x"
KEPT = {
    "own": f"2026/05/28/billing[$LATEST]{ID}",
    "own version": f"2026/05/28/billing[7]{ID}",
    "bracketed ID": f"2026/05/28/billing[7][{ID}]",
    "default group": f"2026/05/28/[$LATEST]{ID}",
    "unknown form": f"ecs/audit[1]/{ID}",
    "unknown form with a date": f"2026/05/28/audit/{ID}",
}
SKIPPED = {
    "other": f"2026/05/28/audit[$LATEST]{ID}",
    "other version": f"2026/05/28/audit_2[7][{ID}]",
    "longer name": f"2026/05/28/billing-efo[$LATEST]{ID}",
    "shorter name": f"2026/05/28/bill[$LATEST]{ID}",
    "name with a prefix": f"2026/05/28/old-billing[$LATEST]{ID}",
    "other case": f"2026/05/28/Billing[$LATEST]{ID}",
}


@pytest.fixture(scope="module")
def read_facts():
    """Returns the facts of a stalled mapping of ``billing``, given each log search's lines."""
    account = Account()
    record = {"SequenceNumber": SEQUENCE, "ApproximateArrivalTimestamp": at(ARRIVED_MS)}
    numbers = {"SequenceNumberRange": {"StartingSequenceNumber": "0"}}
    account.responses |= {
        "ListShards": {"Shards": [{"ShardId": "shardId-000000000000", **numbers}]},
        "GetFunctionConfiguration": {"LoggingConfig": {"LogGroup": "team"}},
        "ListStreamConsumers": {"Consumers": [{"ConsumerARN": CONSUMER_ARN}]},
        "GetRecords": {"Records": [record | {"Data": b""}]},
    }

    def read(lines, suffix="", source=STREAM_ARN):
        function = MAPPING["FunctionArn"] + suffix
        account.mappings = [MAPPING | {"FunctionArn": function, "EventSourceArn": source}]
        events = [
            {"timestamp": NOW_MS - 1_000 * age_s, "logStreamName": stream, "message": text}
            for age_s, stream, text in lines
        ]
        account.responses["FilterLogEvents"] = {"events": events}
        reader = FactReader(account.client, 3_600, SteppedClock(NOW_MS / 1000))
        (found,) = reader.read_facts(STREAM_ARN)
        assert found.unread == ()
        return found

    yield read
    for client in account.clients.values():
        client.close()


@pytest.mark.parametrize("source", [STREAM_ARN, CONSUMER_ARN], ids=["polling", "fan-out"])
@pytest.mark.parametrize("qualifier", ["", ":live", ":7"])
@pytest.mark.parametrize("stream", KEPT | SKIPPED)
def test_line_is_skipped_only_if_its_stream_names_another_function(
    read_facts, stream, qualifier, source
):
    name = (KEPT | SKIPPED)[stream]
    found = read_facts([(9, name, FAILURE), (5, name, "[ERROR] KeyError: 1")], qualifier, source)
    reasons = [held.failing.reason for held in found.held if held.failing]
    assert reasons == (["OSError: x"] if stream in KEPT else [])
    assert list(dict(found.logged.errors)) == (["KeyError"] if stream in KEPT else [])


@pytest.mark.parametrize(
    "writer", ["billing-efo", "billing", "efo", "billing_efo", "billing-standard", "billing-efo-2"]
)
def test_function_with_a_hyphen_in_its_name_keeps_only_its_own_lines(read_facts, writer):
    found = read_facts([(5, f"2026/05/28/{writer}[$LATEST]{ID}", "[ERROR] KeyError: 1")], "-efo")
    assert found.mapping.function == "billing-efo"
    assert list(dict(found.logged.errors)) == (["KeyError"] if writer == "billing-efo" else [])


def test_invocations_of_another_function_do_not_suggest_a_recovery(read_facts):
    """With the other function's short pauses, the next retry would appear to be overdue."""
    own = [(age_s, KEPT["own"], "REPORT RequestId") for age_s in (160, 100, 40)]
    other = [(age_s, SKIPPED["other"], "REPORT RequestId") for age_s in range(41, 160)]
    found = read_facts(own + other)
    assert found.invoked == (NOW_MS - 160_000, NOW_MS - 100_000, NOW_MS - 40_000)
    assert diagnose(found, NOW_MS).status.is_blocked
