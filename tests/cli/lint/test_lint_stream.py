"""``lint --stream`` finds every deployed mapping of the stream."""

from shardlane_cli.lint.inspected import inspect_stream
from shardlane_cli.lint.rules import lint
from tests.cli.made import CONSUMER_ARN, STREAM_ARN
from tests.cli.stuck.stubbed_account import MAPPING, UUID, Account, mapped, shaped


def test_the_mapping_of_a_deregistered_consumer_is_checked_and_named():
    account = Account()
    sources = (CONSUMER_ARN, f"{STREAM_ARN}-2")
    mapped(account, *(MAPPING | {"EventSourceArn": source} for source in sources))
    account.add("cloudwatch", "describe_alarms", {})
    shaped(account)
    account.add("lambda", "get_function_configuration", {})
    with account.active():
        inspection = inspect_stream(account, STREAM_ARN)
    (note,) = inspection.notes
    assert note.startswith(f"billing ({UUID}): its stream consumer is no longer registered")
    assert [reader.source for reader in inspection.readers] == [CONSUMER_ARN]
    assert "endless-retries" in [finding.rule for finding in lint(inspection)]
