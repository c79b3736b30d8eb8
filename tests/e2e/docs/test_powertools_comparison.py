"""What the migration guide says about the records that ``stop`` costs a user of Powertools."""

import pytest
from aws_lambda_powertools.utilities.batch import (
    BatchProcessor,
    EventType,
    process_partial_response,
)

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from stacks.constructs.mapping_props import MappingProps, Policy

pytestmark = pytest.mark.long("it simulates many retries")

DEFAULTS = MappingProps(policy=Policy.STOP)
DEFAULT_LIMITS = {
    "maximum_retry_attempts": DEFAULTS.retries,
    "maximum_record_age_s": DEFAULTS.age_s,
}
HIGHEST_LIMITS = {"maximum_retry_attempts": 10_000, "maximum_record_age_s": 604_800}


class Billing:
    def __init__(self, policy, **options):
        self.billed, self.is_down = set(), False
        if policy == "powertools":
            self.processor = BatchProcessor(EventType.KinesisDataStreams)
        else:
            lot = [ParkingLot(table="parked", consumer="billing")] if policy == "park" else []
            self.processor = KeyedBatchProcessor(
                on_failure=getattr(FailurePolicy, policy)(*lot), **options
            )

    def bill(self, record):
        if self.is_down:
            raise ConnectionError("the database is unavailable")
        self.billed.add(record.kinesis.data_as_json()["id"])

    def __call__(self, event, context):
        return process_partial_response(event, self.bill, self.processor, context)


def orders(numbers):
    return [({"id": number}, f"key-{number % 25}") for number in numbers]


@pytest.mark.parametrize("source", ["standard", "efo"])
@pytest.mark.parametrize(
    ("policy", "bisects", "billed"),
    [("powertools", False, 48), ("park", False, 48), ("stop", False, 0), ("stop", True, 48)],
)
def test_only_stop_without_bisecting_discards_the_records_behind_a_bad_one(
    kinesis_mapping, source, policy, bisects, billed
):
    app = Billing(policy)
    trial = kinesis_mapping(
        app, source=source, bisect_batch_on_function_error=bisects, **DEFAULT_LIMITS
    )
    trial.put_all([({}, "mallory"), *orders(range(48))])
    trial.settle()
    assert len(app.billed) == billed


@pytest.mark.parametrize("policy", ["stop", "drop"])
def test_an_outage_costs_as_much_as_with_powertools_except_at_the_highest_limits(
    kinesis_mapping, policy
):
    def lost(policy, limits):
        app = Billing(policy)
        trial = kinesis_mapping(app, **limits)
        app.is_down = True
        for first in range(0, 240, 4):
            trial.put_all(orders(range(first, first + 4)))
            trial.run(10)
        app.is_down = False
        trial.settle()
        return 240 - len(app.billed)

    assert lost(policy, DEFAULT_LIMITS) == lost("powertools", DEFAULT_LIMITS) > 0
    assert lost(policy, HIGHEST_LIMITS) == 0


@pytest.mark.parametrize(
    ("policy", "options", "bad_count", "billed"),
    [
        ("stop", {}, 40, 0),
        ("stop", {"raise_on_entire_batch_failure": True}, 40, 0),
        ("powertools", {}, 40, 60),
        ("park", {}, 40, 160),
        ("drop", {}, 40, 160),
        ("drop", {}, 600, 0),
    ],
)
def test_a_run_of_bad_records_can_outlast_the_age_limit(
    kinesis_mapping, policy, options, bad_count, billed
):
    app = Billing(policy, **options)
    trial = kinesis_mapping(app, **DEFAULT_LIMITS)
    trial.put_all([({}, f"bad-{number}") for number in range(bad_count)] + orders(range(160)))
    trial.settle(2 * DEFAULTS.age_s)
    assert len(app.billed) == billed
