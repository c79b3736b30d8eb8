"""Follows the quick start's repairs on a local stack, with the page's files and commands."""

import re

import pytest

from tests.e2e.docs.blocks import ROOT, named, story
from tests.e2e.docs.quick_start import (
    UNTIL_PARKED,
    WITH_DASHBOARD_AND_DAILY_REDRIVES,
    replace_consumer,
    run_in_project,
    write_files,
)

REPRODUCE = """shardlane parked --function billing --key bob --event > parked.json
shardlane-lab invoke billing parked.json --assembly out/assembly 2>&1"""
SEND_TEST_EVENT_AND_REAL_ORDER = """import boto3
boto3.client("lambda").invoke(FunctionName="billing", Payload=open("event.json").read())
order = '{"id": 9, "cents": 500}'
boto3.client("kinesis").put_record(StreamName="orders", PartitionKey="bob", Data=order)"""
PLAIN_MAPPING = """from aws_cdk.aws_lambda_event_sources import KinesisEventSource
start = aws_lambda.StartingPosition.TRIM_HORIZON
function.add_event_source(KinesisEventSource(stream, starting_position=start))"""


@pytest.fixture
def project(tmp_path):
    """A folder with the files that the page tells a reader to create."""
    write_files(tmp_path)
    (tmp_path / ".venv").symlink_to(ROOT / ".venv")
    return tmp_path


def commands(step):
    return story([named(f"billing-{step}")]).strip()


def run_beside_the_app(project, *steps):
    return run_in_project(project, [named("billing-up")], *steps)


@pytest.mark.long("it synthesizes the quick start's app and runs it on a local stack")
def test_an_order_is_corrected_skipped_and_redriven_without_an_account(project):
    replace_consumer(project, WITH_DASHBOARD_AND_DAILY_REDRIVES)
    send, inspect, save = map(commands, ("send", "inspect", "save"))
    replace, skip, redrive = (f"{commands(step)} --yes" for step in ("replace", "skip", "redrive"))
    correct = """sed -i.bak 's/"990"/990/' order.json"""

    output = run_beside_the_app(
        project,
        *(send, UNTIL_PARKED, inspect, REPRODUCE, save, correct, replace),
        *(send, UNTIL_PARKED, skip),
        *(send, UNTIL_PARKED, "cat fix.py >> function/billing.py", redrive),
        "shardlane-lab dashboard --up --assembly out/assembly --out dashboard.html",
    )

    both, second = ["2 9.9", "3 8.0"], ["3 8.0"]
    assert re.findall(r"billed order (\d .*)", output) == both + second + both, output
    assert 'billing.py", line 12, in bill' in output
    assert "1 of 1 records failed" in output
    assert (project / "skipped.jsonl").read_text().count("\n") == 1
    assert "billing" in (project / "dashboard.html").read_text("utf-8")
    assert not (project / "out/docs/env").exists(), "it would lead to a stack that is gone"


@pytest.mark.long("it synthesizes the quick start's app and runs it on a local stack")
def test_removing_parked_test_orders_bills_only_the_real_order_behind_them(project):
    replace_consumer(project, WITH_DASHBOARD_AND_DAILY_REDRIVES)
    (project / "event.json").write_text(named("billing-event").text)
    (project / "send.py").write_text(SEND_TEST_EVENT_AND_REAL_ORDER)

    output = run_beside_the_app(
        project,
        commands("send"),
        "until grep -qs ': 500' bob.jsonl; do rm -f bob.jsonl",
        f"{named('billing-export-test-records').text.strip()}; done",
        "grep -v ': 500' bob.jsonl > tests.jsonl",
        "shardlane skip --function billing --from-file tests.jsonl --yes",
    )

    assert re.findall(r"billed order (\d)", output) == ["1", "4", "9"], output


@pytest.mark.long("it waits for the metrics of a local stack")
def test_stuck_reports_the_same_order_under_a_plain_mapping(project):
    replace_consumer(project, PLAIN_MAPPING)

    output = run_beside_the_app(
        project, commands("send"), "while shardlane stuck --stream orders; do sleep 5; done"
    )

    assert re.search(r"billing  (LOOKS )?BLOCKED", output), output
