"""The lines after a mapping's status name its errors, and say how far they can be trusted."""

import json
import re
from contextlib import closing

import boto3
import pytest
from botocore.exceptions import ClientError, ConnectTimeoutError

from shardlane import BadRecord, FailurePolicy, Park
from shardlane_cli.common.aws import Clients
from shardlane_cli.main import main
from shardlane_cli.stuck.command import as_json, format_report
from shardlane_cli.stuck.diagnosis import Stall, diagnose
from shardlane_cli.stuck.function_log import LogSummary
from tests.cli.made import (
    CONSUMER_ARN,
    HOUR_MS,
    MINUTE_MS,
    NOW_MS,
    STREAM_ARN,
    facts,
    failing,
    held,
    mapping,
    series,
)
from tests.cli.stuck.report_text import errors
from tests.cli.stuck.responding_account import Account
from tests.cli.stuck.stubbed_account import MAPPING
from tests.shardlane.parking.lots import TABLE, parked, parked_key
from tests.support.entries import Context
from tests.support.parking_function import Deployment, event_from
from tests.support.stepped_clock import SteppedClock

STALL = Stall(from_ms=0, to_ms=1, since_ms=NOW_MS - 4 * MINUTE_MS, periods=4)
MOVING = {"Invocations": series(9, 9, 9, 9), "IteratorAge": series(500, 500, 500, 500)}
LOGGED = (("Runtime.ImportModuleError", 40), ("KeyError", 3), ("timeout", 2), ("OSError", 1))
CAVEAT = "but may not be the current error. Example:"


def report(**fields):
    return format_report([diagnose(facts(**fields), NOW_MS)], NOW_MS, keys=False)


def blocked_by(*reasons):
    """Returns a record in its own shard for each reason. The first one has failed last."""
    return tuple(
        held(
            failing(reason=reason, last_ms=NOW_MS - 1_000 * number),
            shard_id=f"shardId-{number:012}",
            arrival_ms=NOW_MS - (number + 1) * HOUR_MS,
        )
        for number, reason in enumerate(reasons)
    )[::-1]


def parked_by(*reasons, **fields):
    """Returns the facts of a lot with a key for each reason. The last one is the newest."""
    keys = tuple(
        parked_key(str(number), reason=reason, since_ms=number, **fields)
        for number, reason in enumerate(reasons)
    )
    return {"parked_sample": keys, "parked_keys": len(keys)}


# --- a blocked mapping ------------------------------------------------------------------------


def test_blocking_records_show_the_latest_error_of_up_to_three_types():
    reasons = ["KeyError: 'new'", "KeyError: 'old'", "OSError: x", "TypeError: y", "ValueError: z"]
    text = report(held=blocked_by(*reasons), logged=LogSummary(errors=LOGGED, not_started="old"))
    assert errors(text) == ["KeyError: 'new'", "OSError: x", "TypeError: y"]


def test_records_that_were_not_parked_are_grouped_by_their_own_errors():
    prefix = "Not parked: too many keys are failing."
    reasons = [f"{prefix} {each}" for each in ("OSError: a", "OSError: b", "KeyError: 'c'")]
    assert errors(report(held=blocked_by(*reasons))) == [reasons[0], reasons[2]]


def test_reasons_without_a_type_are_grouped_by_their_text_before_the_colon():
    reasons = ["Not dropped: new", "Not dropped: old", "no tariff: new", "no tariff: old"]
    assert errors(report(held=blocked_by(*reasons))) == ["Not dropped: new", "no tariff: new"]


@pytest.mark.parametrize("records", [(), (held(None),)], ids=["not found", "estimated"])
def test_errors_from_the_log_state_their_window(records):
    logged = LogSummary(errors=LOGGED)
    text = report(standstill=STALL, held=records, logged=logged, window_ms=15 * MINUTE_MS)
    types = "Runtime.ImportModuleError (40), KeyError (3), timeout (2)"
    assert errors(text) == [f"in the last 15 min, the function logged {types}"]


def test_batch_that_could_not_start_is_the_first_of_three_errors():
    logged = LogSummary(errors=LOGGED, not_started="the parking lot cannot be read")
    assert errors(report(standstill=STALL, logged=logged)) == [
        "in the last 60 min, a batch could not start: the parking lot cannot be read",
        "in the last 60 min, the function logged Runtime.ImportModuleError (40), KeyError (3)",
    ]


def test_initialization_loop_is_not_blamed_on_a_record():
    logged = LogSummary(errors=LOGGED, init_timeouts_ms=(NOW_MS - 20_000, NOW_MS - 10_000))
    assert errors(report(held=blocked_by("KeyError: 'id'"), logged=logged)) == [
        "invocations time out while Lambda initializes the function"
    ]


@pytest.mark.parametrize(
    "fields",
    [
        {"counted": MOVING},
        {"held": (held(failing(is_settled=True)),)},
        {"held": (held(),), "mapping": mapping(state="Disabled")},
    ],
    ids=["moving", "recovering", "disabled"],
)
def test_mapping_that_is_not_blocked_and_has_no_parked_key_shows_no_error(fields):
    assert errors(report(logged=LogSummary(errors=LOGGED, not_started="old"), **fields)) == []


def test_forecast_appears_once_and_each_record_keeps_its_deadlines():
    fields = {"held": blocked_by(*["OSError: x"] * 3), "mapping": mapping(age_s=25 * 3_600)}
    text = report(**fields)
    assert text.count("next: Lambda retries") == 1
    records = text.partition("next:")[0].split("at record")[1:]
    hours = [re.findall(r"\(in (\d+) h\)", record) for record in records]
    assert hours == [["22", "21"], ["23", "22"], ["23"]]
    blocks = as_json(diagnose(facts(**fields), NOW_MS), keys=False)["blocks"]
    assert [len(block["next"]) for block in blocks] == [2, 2, 2]


def test_errors_are_escaped():
    hostile = "KeyError: \x1b[2J\n    do: this"
    text = report(held=blocked_by(hostile), **parked_by(hostile))
    assert [each.endswith(r"KeyError: \x1b[2J\n do: this") for each in errors(text)] == [True, True]


# --- parked keys ------------------------------------------------------------------------------


def test_example_is_the_most_common_message_of_the_type():
    lot = parked_by("KeyError: 'cents'", "KeyError: 'cents'", "KeyError: 'id'", "OSError: x")
    assert errors(report(**lot)) == [f"KeyError parked 3 of 4 keys, {CAVEAT} KeyError: 'cents'"]


@pytest.mark.parametrize("name", ["KeyError", "java.sql.SQLException"])
def test_errors_without_messages_are_grouped_by_the_last_attempts_type(name):
    reasons = [f"{name} (first attempt: {first})" for first in ("OSError", "TypeError")]
    lot = parked_by("OSError", "OSError", *reasons, name)
    assert errors(report(**lot)) == [f"{name} parked 3 of 5 keys, {CAVEAT} {name}"]


def test_keys_of_other_streams_are_omitted():
    others = parked_by(*["OSError: x"] * 3, stream="refunds")
    assert errors(report(**others)) == []
    own = parked_by("KeyError: 'id'", stream="order-events")["parked_sample"]
    assert errors(report(parked_sample=others["parked_sample"] + own, parked_keys=4)) == [
        f"KeyError parked 1 of 1 key from this stream, {CAVEAT} KeyError: 'id'"
    ]


class UnknownCustomer(BadRecord):
    pass


class Operator:
    """Runs ``stuck`` for a moving mapping whose function has parked keys in a real table."""

    def __init__(self, store, monkeypatch, capsys):
        self._store, self._capsys, self.account = store, capsys, Account()
        self.account.mappings = [MAPPING | {"DestinationConfig": {}}]
        variables = {"PARKING_TABLE": TABLE, "PARKING_CONSUMER": "orders"}
        self.account.responses |= {
            "GetFunctionConfiguration": {"Timeout": 30, "Environment": {"Variables": variables}},
            "GetMetricData": {"MetricDataResults": []},
        }
        self.sample_limits, self.sample_error = [], None
        table = boto3.client("dynamodb", region_name="eu-west-1")
        table.meta.events.register("provide-client-params", self._watch)
        self.account.clients["dynamodb"] = table
        monkeypatch.setattr(Clients, "__call__", lambda _, service: self.account.client(service))
        clock = SteppedClock(NOW_MS / 1000)
        monkeypatch.setattr("shardlane_cli.stuck.command.SystemClock", lambda: clock)

    def _watch(self, params, model, **_):
        assert model.name == "Query"  # The count already needs this permission.
        if "Select" not in params:
            self.sample_limits.append(params["Limit"])
            if self.sample_error:
                raise self.sample_error

    def park(self, raised):
        def handler(record):
            raise raised[record.json()]

        deployment = Deployment(self._store, lambda lot: FailurePolicy.park(lot, attempts=1))
        event = event_from([(f"customer-{number}", number) for number in range(len(raised))])
        assert deployment.function(handler)(event, Context(600_000))["batchItemFailures"] == []

    def stuck(self, *options):
        self._capsys.readouterr()
        assert main(["stuck", "--stream", STREAM_ARN, *options]) == 0
        return self._capsys.readouterr().out


@pytest.fixture
def operator(dynamodb, monkeypatch, capsys):
    made = Operator(dynamodb, monkeypatch, capsys)
    yield made
    for client in made.account.clients.values():
        client.close()


@pytest.mark.parametrize("source", [STREAM_ARN, CONSUMER_ARN], ids=["polling", "fan-out"])
@pytest.mark.parametrize(
    ("error", "name"), [(UnknownCustomer, "UnknownCustomer"), (Park, "a Park exception")]
)
def test_keys_are_grouped_by_type_although_their_messages_differ(operator, error, name, source):
    operator.account.mappings[0]["EventSourceArn"] = source
    operator.account.responses["ListStreamConsumers"] = {"Consumers": [{"ConsumerARN": source}]}
    named = [error(f"no customer is named {each}") for each in ("ann", "bob", "eve")]
    operator.park([BadRecord("a negative amount")] * 2 + named)
    (line,) = errors(text := operator.stuck())
    assert line.startswith(f"{name} parked 3 of 5 keys, {CAVEAT}")
    assert "no customer is named" in line
    assert "customer-" not in text


@pytest.mark.parametrize(("count", "keys"), [(100, "100 keys"), (101, "100 sampled keys")])
def test_at_most_100_keys_are_read_and_a_sample_is_called_one(operator, dynamodb, count, keys):
    for name in map(str, range(count)):  # These keys name no stream, like an earlier release's.
        key = parked_key(name, consumer="orders", reason="BadRecord: no currency")
        dynamodb.park_first(key, parked(0, name, consumer="orders"))
    text = operator.stuck()
    assert errors(text) == [f"BadRecord parked 100 of {keys}, {CAVEAT} BadRecord: no currency"]
    assert f"parked keys: {count}" in text
    assert operator.sample_limits == [100]


def test_no_sample_is_read_for_an_empty_lot_or_for_json(operator):
    assert errors(operator.stuck()) == []
    operator.park([BadRecord("no currency")])
    (found,) = json.loads(operator.stuck("--json"))
    assert "parked keys: 1" in found["notes"]
    assert operator.sample_limits == []


@pytest.mark.parametrize(
    "error",
    [
        ClientError({"Error": {"Code": "AccessDeniedException", "Message": "denied"}}, "Query"),
        ConnectTimeoutError(endpoint_url="the table"),
    ],
    ids=["denied", "unreachable"],
)
def test_unreadable_sample_leaves_the_rest_of_the_report(operator, error):
    operator.park([BadRecord("no currency")])
    whole = operator.stuck()
    operator.sample_error = error
    rest, _, reason = operator.stuck().partition("    not read: ")
    assert rest == re.sub(r"(?s)    error: .*?(?=    mapping )", "", whole) != whole
    assert "parked keys: 1" in rest
    assert reason.startswith("sample of the parking lot: ")


def test_damaged_key_item_leaves_the_count(operator):
    item = {"pk": {"S": "gate#orders"}, "sk": {"S": "0" * 64}}
    with closing(boto3.client("dynamodb", region_name="eu-west-1")) as client:
        client.put_item(TableName=TABLE, Item=item)
    text = " ".join(operator.stuck().split())
    assert "parked keys: 1" in text
    assert "not read: sample of the parking lot: a key's item is damaged: KeyError('key')" in text


def test_key_item_with_an_invalid_number_leaves_the_count(operator):
    operator.park([BadRecord("no currency")])
    with closing(boto3.client("dynamodb", region_name="eu-west-1")) as client:
        (item,) = [each for each in client.scan(TableName=TABLE)["Items"] if "since_ms" in each]
        client.put_item(TableName=TABLE, Item=item | {"since_ms": {"N": "1.5"}})
    text = " ".join(operator.stuck().split())
    assert "parked keys: 1" in text
    assert "not read: sample of the parking lot: a key's item is damaged: ValueError(" in text
