"""Follows the ``dead`` runbook after a mapping or its stream consumer was deleted by hand.

A local mapping stops as soon as it is deleted, so the tests omit the five-minute wait of step 3.
"""

import json
import re
import time
from contextlib import closing
from dataclasses import replace

import boto3
import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import KeyedBatchProcessor
from shardlane_lab.aws.mapping import PollTiming
from shardlane_lab.aws.mapping_config import Undocumented
from tests.e2e.docs.blocks import named
from tests.e2e.operations.changed_consumer import KEYS
from tests.e2e.operations.fan_out_app import deploy, example_app, operator
from tests.e2e.operations.stage import eventually
from tests.e2e.operations.updated_stack import HANG_S
from tests.support.ledger import assert_complete_and_ordered

__all__ = ["operator"]
pytestmark = pytest.mark.long("it synthesizes several apps and runs them on the local stack")

HOUR_S = 3_600
BACKLOG_AGE_S = 2 * HOUR_S
"""Exceeds both the runbook's margin and the default age limit of ``stop``."""
STOP = "policy=Policy.STOP"


def app(source, start_s, settings="", stream_consumer="billing"):
    return (
        example_app(start_s, settings)
        .replace("source=fan_out", f"source={source}")
        .replace('stream_consumer_name="billing"', f'stream_consumer_name="{stream_consumer}"')
    )


def fall_behind(operator, source, policy):
    """Leave a mapping that is two hours behind, with a discarded record and a parked key."""
    start_s = int(time.time()) - 4 * HOUR_S
    operator.put("discarded", age_s=3 * HOUR_S)
    deploy(operator, app(source, start_s, STOP), "old")
    operator.record_names()
    eventually(operator.queued, HANG_S)
    deploy(operator, app(source, start_s), "old")
    operator.put("bob", age_s=BACKLOG_AGE_S, fails=True)
    operator.wait_for([operator.put("alice", age_s=BACKLOG_AGE_S)])
    eventually(lambda: operator.run(operator.stack.is_drained("orders")), HANG_S)
    assert operator.parked() == {"bob"}
    if policy == "stop":
        deploy(operator, app(source, start_s, STOP), "old")


def client(service):
    """Return a client of the local stack, whose endpoints ``operator`` puts in the environment."""
    return closing(boto3.Session().client(service))


def delete(operator, resource):
    stack, uuid = operator.stack, operator.values["UUID"]
    if resource == "mapping":
        with client("lambda") as aws_lambda:
            aws_lambda.delete_event_source_mapping(UUID=uuid)
    else:
        with client("kinesis") as kinesis:
            kinesis.deregister_stream_consumer(ConsumerARN=stack.arns["billing"])
        # This stands for the end of the open subscription, which takes up to five minutes.
        operator.run(stack.end_mapping(uuid))


def split_shard():
    with client("kinesis") as kinesis:
        kinesis.split_shard(
            StreamName="orders", ShardToSplit="shardId-000000000000", NewStartingHashKey=str(2**127)
        )


def choose_start_time(operator, stopped_s):
    """Return the result of step 2, given the time at which reading stopped."""
    operator.run(operator.stack.publish())
    points = operator.stack.aws_client("cloudwatch").get_metric_statistics(
        Namespace="AWS/Lambda",
        MetricName="IteratorAge",
        Dimensions=[{"Name": "FunctionName", "Value": "billing"}],
        StartTime=stopped_s - 3 * HOUR_S,
        EndTime=stopped_s + 60,
        Period=60,
        Statistics=["Maximum"],
    )["Datapoints"]
    ages_ms = {point["Timestamp"].timestamp(): point["Maximum"] for point in points}
    return subtract_lag(stopped_s, ages_ms)


def subtract_lag(stopped_s, ages_ms):
    """Return the time that step 2 computes from the ``IteratorAge`` at each time."""
    end_s = min(stopped_s, max(ages_ms))
    max_age_ms = max(age for at_s, age in ages_ms.items() if end_s - HOUR_S <= at_s <= end_s)
    (minutes,) = re.findall(r"Subtract (\d+) minutes", named("dead-steps").text)
    return int(end_s - 60 * int(minutes) - max_age_ms / 1000)


def highest_limits():
    return re.search(r"MappingProps\((.+)\)", named("highest-limits-cdk").text)[1]


@pytest.mark.parametrize(
    ("deleted", "source", "policy", "silence_s"),
    [
        ("mapping", "stream", "park", 45 * 60),
        ("mapping", "fan_out", "stop", 0),
        ("stream consumer", "fan_out", "park", 0),
    ],
)
def test_the_new_mapping_handles_the_backlog_in_order(operator, deleted, source, policy, silence_s):
    """``silence_s`` is how long the alarm's graph continues after the last invocation.

    A throttled function causes such a gap. The test adds it to the time instead of waiting.
    """
    fall_behind(operator, source, policy)
    delete(operator, deleted)
    stopped_s = int(time.time()) + silence_s
    backlog = [operator.put(key, age_s=BACKLOG_AGE_S) for key in KEYS]
    split_shard()
    operator.has_traffic = True

    start_s = choose_start_time(operator, stopped_s)
    if deleted == "stream consumer":
        _, listed = operator.follow("replay-delete-mapping")
        assert json.loads(listed)["EventSourceMappings"] == []
    operator.fix_orders()
    eventually(lambda: "No keys" in operator.follow("empty-queue-and-lot")[-1], HANG_S)
    assert operator.queued() == 0
    assert set(backlog).isdisjoint(operator.written())
    settings = highest_limits() if policy == "stop" else ""
    name = "billing-2" if deleted == "stream consumer" else "billing"
    deploy(operator, app(source, start_s, settings, name), "new")
    stuck, alarms = operator.follow("replay-check")

    (uuid,) = re.findall(r"mapping (\S{36}) \(", stuck)
    assert uuid != operator.values["UUID"]
    assert uuid in alarms
    operator.assert_complete_and_ordered()
    replayed = {record: key for record, key in operator.sent.items() if key != "discarded"}
    assert_complete_and_ordered(replayed, operator.written("new"))
    assert (operator.parked(), operator.queued()) == (set(), 0)


class Billing:
    """A function that commits each record's payload, unless it is broken."""

    def __init__(self):
        self.processor = KeyedBatchProcessor()
        self.committed = []
        self.is_broken = False

    def commit(self, record):
        self.committed.append(record.json())

    def handler(self, event, context):
        if self.is_broken:
            raise RuntimeError("the release is broken")
        return process_partial_response(event, self.commit, self.processor, context)


def send_for_an_hour(trial):
    """Send a record to each of two shards every five minutes. Return each record's arrival time."""
    arrivals_s = {}
    for _ in range(12):
        for hash_key in ("0", str(2**128 - 1)):
            record = len(arrivals_s)
            trial.put(record, f"key-{record % 2}", hash_key=hash_key)
            arrivals_s[record] = trial.epoch_ms / 1000 + trial.now_s
        trial.run(300)
    return arrivals_s


def block_with_a_failing_backlog(trial, billing):
    """Leave batches whose last record is almost an hour younger than their first."""
    arrivals_s = send_for_an_hour(trial)
    billing.is_broken = True
    trial.start()
    trial.run(600)
    billing.is_broken = False
    return arrivals_s


def block_with_an_oversized_record(trial, billing):
    """Leave one shard that invokes nothing, so that only the other reports an ``IteratorAge``."""
    trial.kinesis("UpdateMaxRecordSize", StreamARN=trial.stream_arn, MaxRecordSizeInKiB=10_240)
    trial.put(bytes(5 * 2**20), hash_key="0")
    trial.start()
    trial.run(10)
    return send_for_an_hour(trial)


def documented_ages_ms(trial):
    """Return ``IteratorAge`` by time as AWS documents it: the age of each batch's last record.

    The lab's own metric is the age of the oldest record.
    """
    ages_ms = {}
    for invocation in trial.invocations:
        at_s = trial.epoch_ms / 1000 + invocation.at_s
        age_s = at_s - invocation.records[-1]["kinesis"]["approximateArrivalTimestamp"]
        ages_ms[at_s] = max(age_s * 1000, ages_ms.get(at_s, 0))
    return ages_ms


@pytest.mark.parametrize("rule", ["iterator age", "oldest record", "retention period"])
@pytest.mark.parametrize("block", [block_with_a_failing_backlog, block_with_an_oversized_record])
def test_a_blocked_shard_needs_an_earlier_start_than_its_iterator_age(kinesis_mapping, block, rule):
    billing = Billing()
    trial = kinesis_mapping(
        billing.handler,
        shards=2,
        start_now=False,
        timing=PollTiming(interval_s=30),
        # Each retry of an oversized record is slow, so retries are rare.
        undocumented=Undocumented(retry_first_s=600, retry_longest_s=600),
        bisect_batch_on_function_error=False,
        maximum_retry_attempts=10_000,
        maximum_record_age_s=604_800,
    )
    arrivals_s = block(trial, billing)
    trial.stop()
    stopped_s = trial.epoch_ms / 1000 + trial.now_s
    assert "`failed` alarm's graph" in named("dead-steps").text
    assert any(trial.metric("FailedInvokeEventCount"))

    oldest = min(arrivals_s.keys() - billing.committed)
    start_s = {
        "iterator age": subtract_lag(stopped_s, documented_ages_ms(trial)),
        "oldest record": arrivals_s[oldest] - 1,
        "retention period": stopped_s - trial.settings.retention_hours * HOUR_S,
    }[rule]
    # A new mapping has no checkpoints. Without retries, it discards an oversized record at once.
    trial._checkpoints.shards.clear()
    trial.config = replace(
        trial.config,
        starting_position="AT_TIMESTAMP",
        starting_timestamp_s=start_s,
        maximum_retry_attempts=0,
    )
    trial.start()
    trial.settle()

    if rule == "iterator age":
        assert oldest not in billing.committed
    else:
        keys = {record: record % 2 for record in arrivals_s}
        assert_complete_and_ordered(keys, billing.committed)
