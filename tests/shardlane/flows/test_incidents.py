"""Production incidents with the default settings, in virtual time.

With FULL_INCIDENTS=1, as in ``make soak``, the expensive incidents run at their full size.
"""

import os

import boto3
import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response
from moto import mock_aws

from bench.parked_keys import read_units
from shardlane import FailurePolicy, KeyedBatchProcessor, Outage, ParkingLot
from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.parking.operations import make_due
from shardlane.parking.stores import key_hash
from shardlane_lab.incidents import scenarios
from shardlane_lab.incidents.play import play
from shardlane_lab.incidents.simulation import CONSUMER, Consumer, Simulation
from tests.support.entries import entry

pytestmark = pytest.mark.long("it simulates whole incidents")

FULL = os.environ.get("FULL_INCIDENTS") == "1"
MINUTE, HOUR, DAY = 60, 3_600, 86_400


@pytest.fixture(params=["entrypoint", "undecorated"] if FULL else ["entrypoint"])
def consumer(request):
    return Consumer(entrypoint=request.param == "entrypoint")


def survive(incident, consumer):
    result = play(incident, consumer)
    print(result)
    assert (result.unhandled, result.discarded, result.out_of_order) == (0, 0, 0)
    assert result.recovery_s is not None
    return result


def test_a_trickle_of_bad_records_never_stops_the_shard(consumer):
    result = survive(scenarios.bad_records() if FULL else scenarios.bad_records(50, 60), consumer)
    assert result.max_parked_keys > 100
    assert result.healthy_wait_s <= 10


def test_the_keys_of_a_bad_release_are_parked_and_recover_together(consumer):
    keys, fixed_s = (5_000, HOUR) if FULL else (600, 5 * MINUTE)
    result = survive(scenarios.bad_release(keys, fixed_s), consumer)
    assert result.max_parked_keys == keys
    assert result.healthy_wait_s <= 10
    assert result.recovery_s <= (8 if FULL else 4) * MINUTE


DEPLOYMENTS = [(keys, minutes) for keys in (None, 1_000) for minutes in (20, 40, 60)]


@pytest.mark.parametrize(("keys", "minutes"), DEPLOYMENTS if FULL else [(None, 3)])
def test_a_broken_deployment_recovers_faster_than_it_lasted(keys, minutes):
    result = survive(scenarios.broken_deployment(keys, minutes * MINUTE), Consumer())
    assert result.max_parked_keys >= 1_000
    assert result.recovery_s <= (6 * MINUTE if keys else min(200, 45 * minutes))


@pytest.mark.parametrize("timeout_s", [1, 3, 5, 10, 20] if FULL else [10])
def test_a_record_that_always_times_out_is_parked(consumer, timeout_s):
    result = survive(scenarios.downstream_timeout(timeout_s), consumer)
    assert result.max_parked_keys == 1
    assert result.healthy_wait_s < 30
    assert result.recovery_s <= 2 * MINUTE


def test_only_the_tenant_whose_endpoint_is_down_waits(consumer):
    result = survive(scenarios.tenant_down(HOUR if FULL else 5 * MINUTE), consumer)
    assert result.max_parked_keys == 1
    assert result.healthy_wait_s <= 10
    assert result.recovery_s <= 2 * MINUTE


OUTAGES = [(2, 2), (2, 50), (30, 50), (300, 5)]
OUTAGES += [(300, 50), (HOUR, 10), (6 * HOUR, 2)] if FULL else []


@pytest.mark.parametrize(("seconds", "records_per_s"), OUTAGES)
def test_a_database_outage_parks_few_keys_and_ends_by_itself(consumer, seconds, records_per_s):
    result = survive(scenarios.database_down(seconds, records_per_s), consumer)
    assert result.max_parked_per_hour <= 100
    assert result.recovery_s < 10 * MINUTE


@pytest.mark.parametrize(("seconds", "records_per_s"), OUTAGES if FULL else [(300, 5)])
def test_stopping_for_outages_parks_nothing(seconds, records_per_s):
    def on_failure(lot):
        return {Outage: FailurePolicy.stop(), Exception: FailurePolicy.park(lot)}

    result = survive(
        scenarios.database_down(seconds, records_per_s), Consumer(on_failure=on_failure)
    )
    assert result.max_parked_keys == 0
    assert result.recovery_s < 10 * MINUTE


def test_a_record_that_kills_the_process_is_parked(consumer):
    result = survive(scenarios.crash(), consumer)
    assert result.max_parked_keys == 1
    assert result.first_parked_s <= 5 * MINUTE
    assert result.recovery_s <= 2 * MINUTE


@pytest.mark.parametrize("after_s", [1, 31, 59, 200])
@pytest.mark.parametrize("hangs", [False, True])
def test_keys_that_crashed_or_hung_recover_within_two_minutes_of_a_request(hangs, after_s):
    """The request comes ``after_s`` after a redrive that ends its process has started."""
    state = {"is_fixed": False, "attempts": 0}

    def fault(record, environment):
        if environment.monotonic_s() < MINUTE:
            raise ValueError("parks the key")
        if not state["is_fixed"]:
            state["attempts"] += 1
            environment.sleep_s(HOUR) if hangs else environment.kill()

    with Simulation(Consumer(), fault) as simulation:
        simulation.put(["a", "b", "c"] * 2)
        simulation.run(MINUTE + 0.5)
        simulation.stop_mapping()
        while state["attempts"] < 18:
            simulation.run(MINUTE)
        simulation.run(after_s)
        state["is_fixed"], store = True, simulation.table.store
        assert [make_due(store, key) for key in store.keys(CONSUMER)] == [True] * 3
        simulation.run(2 * MINUTE)
        assert [each.effects for each in simulation.records] == [1] * 6
        assert (simulation.parked_keys, simulation.inversions) == (0, 0)


def test_redriving_a_record_that_kills_the_process_does_not_starve_other_keys(consumer):
    def fault(record, environment):
        if record.key == "killer":
            environment.kill()
        if environment.monotonic_s() < 6 * MINUTE:
            raise ValueError("not fixed yet")

    with Simulation(consumer, fault) as simulation:
        simulation.put(["killer"])
        simulation.run(5 * MINUTE + 10)
        simulation.put([f"key-{number}" for number in range(20)])
        simulation.run(30)
        assert simulation.parked_keys == 21
        simulation.run(5 * MINUTE)
        assert [each.key for each in simulation.records if not each.effects] == ["killer"]


@pytest.mark.parametrize("records_per_s", [50, 100, 150] if FULL else [100])
def test_a_hot_key_drains(consumer, records_per_s):
    result = survive(scenarios.hot_key(records_per_s), consumer)
    assert result.max_parked_keys == 1
    assert result.recovery_s <= 5 * MINUTE


def test_a_recoverable_key_does_not_wait_for_permanently_failing_keys(consumer):
    result = survive(scenarios.hopeless_keys(), consumer)
    assert result.max_parked_keys == 1_001
    assert result.recovery_s < 5 * MINUTE


def test_a_key_is_retried_daily_after_its_first_day(consumer):
    def fault(record, environment):
        if environment.monotonic_s() < 1.25 * DAY:
            raise ValueError("not fixed yet")

    with Simulation(consumer, fault) as simulation:
        simulation.put(["key"])
        simulation.run(MINUTE)
        simulation.stop_mapping()
        simulation.run(2.1 * DAY)
        assert simulation.parked_keys == 0
        assert 1.9 * DAY < simulation.records[0].done_s < 2.1 * DAY


@mock_aws
def test_a_healthy_batch_reads_little_however_many_keys_are_parked():
    client, units = boto3.client("dynamodb", region_name="us-east-1"), []
    client.create_table(
        TableName="parking",
        BillingMode="PAY_PER_REQUEST",
        KeySchema=[
            {"AttributeName": "pk", "KeyType": "HASH"},
            {"AttributeName": "sk", "KeyType": "RANGE"},
        ],
        AttributeDefinitions=[
            {"AttributeName": name, "AttributeType": "S"} for name in ("pk", "sk")
        ],
    )
    lot = ParkingLot(consumer="billing", store=DynamoDBParkingStore("parking", client=client))
    processor = KeyedBatchProcessor(on_failure=FailurePolicy.park(lot, attempts=1))

    def before(params, **_):
        units.append(len(params["RequestItems"]["parking"]["Keys"]))

    def after(parsed, model, **_):
        if model.name != "BatchGetItem":
            units.append(read_units(parsed.get("Items", [])))

    def handle(record):
        if record.partition_key == "bad":
            raise ValueError("the longest reason " * 50)

    def cost(*keys):
        units.clear()
        event = {"Records": [entry(number, key) for number, key in enumerate(keys)]}
        assert process_partial_response(event, handle, processor) == {"batchItemFailures": []}
        return sum(units)

    client.meta.events.register("provide-client-params.dynamodb.BatchGetItem", before)
    client.meta.events.register("after-call.dynamodb", after)
    assert cost(*"abcabc") == 1
    cost("bad")
    (gate,) = (each for each in client.scan(TableName="parking")["Items"] if "ver" in each)
    for key in map("{:036}".format, range(10_000 if FULL else 200)):
        item = gate | {"key": {"S": key}, "sk": {"S": key_hash(key)}}
        client.put_item(TableName="parking", Item=item)
    assert 3 < cost(*"abcabc") <= 10 + 3
