"""Follows "Switch to enhanced fan-out" of cdk.md while records arrive."""

import re
import time

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import KeyedBatchProcessor
from tests.e2e.docs.blocks import named
from tests.e2e.operations.changed_consumer import KEYS
from tests.e2e.operations.fan_out_app import deploy, example_app, operator
from tests.e2e.operations.stage import eventually
from tests.e2e.operations.updated_stack import HANG_S, MAPPING
from tests.stacks.deployment import lost
from tests.support.ledger import assert_complete_and_ordered
from tests.support.packed import packed

__all__ = ["operator"]
pytestmark = pytest.mark.long("it synthesizes several apps and runs them on the local stack")

MARGIN_S = 15 * 60


def polling_app(arguments=""):
    """Return the app of getting-started/lambda.md, with further arguments for its consumer."""
    app = named("billing-app").text.replace("alarms=alarms)", f"alarms=alarms, {arguments})")
    return f"from shardlane_cdk import MappingProps\n{app}"


@pytest.mark.parametrize("iterator_age_s", [0, 3_600], ids=["caught up", "an hour behind"])
def test_switch_skips_no_record_and_replaces_only_the_mapping(operator, iterator_age_s):
    oldest = [operator.put(key, age_s=3 * 3_600) for key in KEYS]
    recent = [operator.put(key, age_s=iterator_age_s + 60) for key in KEYS]
    operator.put("bob", age_s=iterator_age_s + 60, fails=True)
    before = deploy(operator, polling_app(), "polling")
    operator.record_names()
    operator.wait_for(oldest + recent)
    eventually(lambda: operator.parked() == {"bob"}, HANG_S)

    start_s = int(time.time()) - MARGIN_S - iterator_age_s
    paused = deploy(operator, polling_app("paused=True"), "polling")
    # These records are dated back, so that they are the backlog that the old mapping has not read.
    backlog = [operator.put(key, age_s=iterator_age_s) for key in KEYS]
    operator.has_traffic = True
    operator.fix_orders()
    eventually(lambda: "No keys" in operator.follow("empty-queue-and-lot")[-1], HANG_S)
    assert set(backlog).isdisjoint(operator.written())
    after = deploy(operator, example_app(start_s), "fan-out")
    (stuck,) = operator.follow("cdk-fan-out-check")

    assert (lost(before, paused), lost(paused, after)) == ([], [MAPPING])
    (uuid,) = operator.stack.uuids.values()
    assert re.findall(r"mapping (\S{36}) \((.*?)\)", stuck) == [(uuid, "fan-out consumer billing")]
    operator.assert_complete_and_ordered()
    since_start = {record: key for record, key in operator.sent.items() if record not in oldest}
    assert set(operator.written("fan-out")) == set(since_start)
    assert_complete_and_ordered(since_start, operator.written("fan-out"))


@pytest.mark.parametrize(
    "settings",
    ["", "policy=Policy.STOP, retry_attempts=10_000, max_record_age_s=604_800"],
    ids=["park", "stop"],
)
def test_the_way_back_skips_no_record_of_a_backlog(operator, settings):
    (source,) = re.findall(r"a new start time and `(.+?)`", named("cdk-fan-out-return").text)
    iterator_age_s = 2 * 3_600
    oldest = [operator.put(key, age_s=3 * 3_600) for key in KEYS]
    recent = [operator.put(key, age_s=iterator_age_s + 60) for key in KEYS]
    operator.put("bob", age_s=iterator_age_s + 60, fails=True)
    fan_out = example_app(int(time.time()) - 4 * 3_600, settings)
    deploy(operator, fan_out, "fan-out")
    operator.record_names()
    operator.wait_for(oldest + recent)
    if not settings:
        eventually(lambda: operator.parked() == {"bob"}, HANG_S)

    start_s = int(time.time()) - MARGIN_S - iterator_age_s
    paused = deploy(operator, fan_out.replace("paused=False", "paused=True"), "fan-out")
    backlog = [operator.put(key, age_s=iterator_age_s) for key in KEYS]
    operator.has_traffic = True
    operator.fix_orders()
    eventually(lambda: "No keys" in operator.follow("empty-queue-and-lot")[-1], HANG_S)
    assert set(backlog).isdisjoint(operator.written())
    polling = example_app(start_s, settings).replace("source=fan_out", source)
    after = deploy(operator, polling, "polling")
    (stuck,) = operator.follow("cdk-fan-out-check")
    cleaned = deploy(operator, re.sub(r"(?m)^fan_out = .*", "", polling), "polling")

    assert lost(paused, after) == [MAPPING]
    assert lost(after, cleaned) == ["AWS::Kinesis::StreamConsumer"]
    (uuid,) = operator.stack.uuids.values()
    assert re.findall(r"mapping (\S{36}) \((.*?)\)", stuck) == [(uuid, "standard")]
    operator.assert_complete_and_ordered()
    since_start = {record: key for record, key in operator.sent.items() if record not in oldest}
    assert set(operator.written("polling")) == set(since_start)
    assert_complete_and_ordered(since_start, operator.written("polling"))


def test_reverting_to_a_mapping_at_latest_skips_the_backlog(operator):
    fan_out = example_app(int(time.time()) - MARGIN_S)
    deploy(operator, fan_out.replace("paused=False", "paused=True"), "fan-out")
    backlog = [operator.put(key, age_s=60) for key in KEYS]
    deploy(operator, polling_app('mapping=MappingProps(starting_position="LATEST")'), "polling")
    operator.has_traffic = True
    eventually(lambda: operator.traffic() and operator.written(), HANG_S)
    assert set(backlog).isdisjoint(operator.written())


@pytest.mark.parametrize(("source", "delivered"), [("efo", 1), ("standard", 0)])
def test_a_filter_that_is_kept_on_the_way_back_discards_aggregates(
    kinesis_mapping, source, delivered
):
    filters = ('{"data": {"type": ["order"]}}',)
    trial = kinesis_mapping(lambda event, context: None, source=source, filters=filters)
    trial.put(packed([("alice", b'{"type": "order"}'), ("alice", b'{"type": "click"}')]), "alice")
    trial.settle()
    assert (len(trial.given()), trial.on_failure) == (delivered, [])


@pytest.mark.parametrize("follows_guide", [True, False], ids=["as advised", "factor of 4"])
def test_aggregates_keep_their_order_on_the_way_back_only_with_the_advised_factor(
    kinesis_mapping, follows_guide
):
    (advised,) = re.findall(r"parallelization factor to (\d+)", named("cdk-fan-out-return").text)
    processor, committed = KeyedBatchProcessor(), []

    def commit(record):
        committed.append(record.json())

    trial = kinesis_mapping(
        lambda event, context: process_partial_response(event, commit, processor, context),
        parallelization_factor=int(advised) if follows_guide else 4,
        start_now=False,
    )
    sent = list(range(40))
    for first in sent[::2]:
        parts = [("alice", b"%d" % record) for record in (first, first + 1)]
        trial.put(packed(parts), f"outer-{first}")
    trial.start()
    trial.settle()

    assert sorted(committed) == sent
    assert (committed == sent) is follows_guide
