"""Runs the dead-letter recipe of docs/guides/lambda.md with moto's SQS."""

import json

import boto3
import pytest
from moto import mock_aws

from shardlane import FailurePolicy, Record
from tests.e2e.docs.blocks import ROOT, blocks_of
from tests.support.entries import Context, reported
from tests.support.parking_function import Deployment, event_from

ORDERS = [("alice", 1), ("alice", b"\xff"), ("alice", 3)]
POLICIES = {
    "park": FailurePolicy.park,
    "stop": lambda lot: FailurePolicy.stop(),
    "drop": lambda lot: FailurePolicy.drop(),
}


@pytest.fixture(scope="module")
def sqs():
    with mock_aws():
        yield boto3.client("sqs")


def run(policy, queue_url, monkeypatch):
    """Return the inserted orders, the parked keys and the reported position."""
    monkeypatch.setenv("DEAD_LETTERS", queue_url)
    blocks, inserted = blocks_of(ROOT / "docs/guides/lambda.md", ROOT), []
    names = {"Record": Record, "insert": inserted.extend}
    exec("import os\n" + next(each.text for each in blocks if "DEAD_LETTERS" in each.text), names)
    app = Deployment(policy=POLICIES[policy])
    position = reported(app.function(names["record_handler"])(event_from(ORDERS), Context()))
    return inserted, app.parked(), position


@pytest.mark.parametrize("policy", POLICIES)
def test_the_key_continues_after_its_invalid_record_was_sent(policy, sqs, monkeypatch):
    url = sqs.create_queue(QueueName=policy)["QueueUrl"]
    assert run(policy, url, monkeypatch) == ([1, 3], {}, None)
    (message,) = sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10)["Messages"]
    assert Record.from_event(json.loads(message["Body"])).data == b"\xff"


@pytest.mark.parametrize("policy", POLICIES)
def test_a_record_that_was_not_sent_is_not_dropped(policy, sqs, monkeypatch):
    url = sqs.create_queue(QueueName="deleted")["QueueUrl"]
    sqs.delete_queue(QueueUrl=url)
    kept = ({"alice": 2}, None) if policy == "park" else ({}, 1)
    assert run(policy, url, monkeypatch) == ([1], *kept)
