"""Lambda returns ``Environment.Error`` instead of the variables that it cannot decrypt."""

from shardlane_cli.lint.inspected import inspect_stream
from tests.cli.made import STREAM_ARN
from tests.cli.stuck.stubbed_account import MAPPING, Account, facts, mapped, measured, shaped

KEY = "arn:aws:kms:eu-west-1:123456789012:key/1234"
CONFIGURATION = {
    "Timeout": 30,
    "KMSKeyArn": KEY,
    "Environment": {"Error": {"ErrorCode": "AccessDeniedException", "Message": "Not allowed"}},
}
CAUSE = f"(AccessDeniedException: Not allowed). Check that you have kms:Decrypt on {KEY}"


def test_parked_reports_why_the_function_environment_is_unreadable(run, function, monkeypatch):
    monkeypatch.setattr(function, "get_function_configuration", lambda **_: CONFIGURATION)
    error = " ".join(run("parked", status=2).err.split())
    assert CAUSE in error
    assert "--table and --consumer" in error


def test_lint_notes_the_unchecked_policy():
    mapped(account := Account(), MAPPING)
    account.add("cloudwatch", "describe_alarms", {})
    shaped(account)
    account.add("lambda", "get_function_configuration", CONFIGURATION)
    with account.active():
        (note,) = inspect_stream(account, STREAM_ARN).notes
    assert note.startswith("billing: policy not checked")
    assert CAUSE in note


def test_stuck_lists_the_lot_as_not_read():
    mapped(account := Account(), MAPPING)
    account.add("lambda", "get_function_configuration", CONFIGURATION)
    account.add("lambda", "get_function_concurrency", {})
    measured(account)
    account.deny("logs", "filter_log_events")
    shaped(account)
    account.deny("sqs", "get_queue_url")
    (found,) = facts(account)
    assert found.unread[0].startswith("parking lot and policy")
    assert CAUSE in found.unread[0]
