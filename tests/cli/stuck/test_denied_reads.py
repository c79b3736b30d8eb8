"""``stuck`` reports whatever it could not see: denied reads, and messages that SQS hides."""

import json

import pytest

from shardlane_cli.common.aws import Clients
from shardlane_cli.main import main
from tests.cli.made import CONSUMER_ARN, NOW_MS, QUEUE_ARN, STREAM_ARN
from tests.cli.stuck.responding_account import COUNTS, RESPONSES, Account
from tests.cli.stuck.stubbed_account import MAPPING
from tests.support.stepped_clock import SteppedClock


@pytest.fixture
def account(credentials, monkeypatch):
    made = Account()
    monkeypatch.setattr(Clients, "__call__", lambda _, service: made.client(service))
    monkeypatch.setattr(
        "shardlane_cli.stuck.command.SystemClock", lambda: SteppedClock(NOW_MS / 1000)
    )
    yield made
    for client in made.clients.values():
        client.close()


@pytest.fixture
def stuck(account, capsys):
    """Returns the exit code, the text as one line, and the JSON report."""

    def run(stream=STREAM_ARN):
        code = main(["stuck", "--stream", stream])
        text = " ".join(capsys.readouterr().out.split())
        assert main(["stuck", "--stream", stream, "--json"]) == code
        return code, text, json.loads(capsys.readouterr().out)

    return run


def not_read(report):
    return [reason for each in report for reason in each["not_read"]]


def test_the_responses_cover_every_read(account, stuck):
    _, text, report = stuck()
    assert {name for name, _ in account.requests} == {*RESPONSES, "ListEventSourceMappings"}
    assert ("not read" in text, not_read(report)) == (False, [])


@pytest.mark.parametrize("denied", RESPONSES)
def test_read_that_is_denied_alone_is_named_once_for_a_mapping(account, stuck, denied):
    account.denies = lambda operation, _: operation == denied
    _, text, report = stuck()
    assert f"{denied}: AccessDeniedException" in text.partition("not read:")[2]
    assert max(len(each["not_read"]) for each in report) == 1
    assert all(f"{denied}: AccessDeniedException" in each for each in not_read(report))


@pytest.mark.parametrize("options", [[], ["--stream", STREAM_ARN]])
def test_a_consumer_that_cannot_be_listed_is_not_called_deregistered(account, capsys, options):
    account.mappings = [MAPPING | {"EventSourceArn": CONSUMER_ARN}]
    account.responses["GetMetricData"] = {"MetricDataResults": []}
    account.denies = lambda operation, _: operation == "ListStreamConsumers"
    assert main(["stuck", "--json", *options]) == 0
    (reason,) = not_read(json.loads(capsys.readouterr().out))
    assert "deregistered" in reason


def test_denied_search_for_invocations_is_named(account, stuck):
    account.denies = lambda _, request: "REPORT" in request.get("filterPattern", "")
    assert "FilterLogEvents: AccessDeniedException" in not_read(stuck()[2])[0]


def test_both_denied_reads_of_the_function_are_named(account, stuck):
    account.denies = lambda operation, _: operation.startswith("GetFunction")
    reasons = " ".join(not_read(stuck()[2]))
    assert "GetFunctionConfiguration" in reasons
    assert "GetFunctionConcurrency" in reasons


@pytest.mark.parametrize("denied", ["DescribeStreamSummary", "ListEventSourceMappings"])
def test_denied_read_that_the_report_needs_is_named_in_an_error(account, capsys, denied):
    account.denies = lambda operation, _: operation == denied
    assert main(["stuck", "--stream", "order-events"]) == 2
    assert f"{denied}: AccessDeniedException" in capsys.readouterr().err


def test_stream_consumers_arn_selects_its_stream(account, stuck):
    stuck(CONSUMER_ARN)
    arns = {each[name] for _, each in account.requests for name in each if "ARN" in name.upper()}
    assert arns == {STREAM_ARN}


@pytest.mark.parametrize("visible", [0, 3])
@pytest.mark.parametrize("is_blocked", [False, True])
def test_hidden_messages_are_reported_without_changing_the_exit_code(
    account, stuck, visible, is_blocked
):
    account.mappings = [MAPPING]
    if not is_blocked:
        account.responses["GetMetricData"] = {"MetricDataResults": []}
    counts = {COUNTS: str(visible), f"{COUNTS}NotVisible": "2"}
    account.responses["GetQueueAttributes"] = {"Attributes": counts}
    code, text, (report,) = stuck()
    assert code == int(is_blocked)
    for output in (text, " ".join(report["notes"] + report["advice"])):
        assert f"messages waiting at {QUEUE_ARN}: {visible + 2}" in output
        assert "2 messages are hidden" in output
        assert "91 minutes" in output
        assert "shardlane redrive --from-sqs failed --journal redrive.journal" in output
