"""A trial runs a function whose record handler is ``async def``."""

import asyncio
import threading

import pytest
from aws_lambda_powertools.utilities.batch import (
    async_process_partial_response,
    process_partial_response,
)

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane_lab.aws.mapping_config import RECOMMENDED
from shardlane_lab.aws.trial import MappingTrial, TrialSettings
from shardlane_lab.virtual_time import EPOCH_MS, wall_ms


@pytest.mark.parametrize("process", [process_partial_response, async_process_partial_response])
def test_async_handler_parks_and_redrives_on_one_loop_of_the_calling_thread(process):
    policy = FailurePolicy.park(ParkingLot(table="parking", consumer="billing"))
    processor = KeyedBatchProcessor(workers=4, on_failure=policy)
    addresses, billed, places, times_ms = {"alice": "Elm Street"}, [], set(), []

    async def bill(record):
        places.add((asyncio.get_running_loop(), threading.current_thread()))
        await asyncio.to_thread(addresses.__getitem__, record.partition_key)
        billed.append(record.text())

    @processor.entrypoint
    def lambda_handler(event, context):
        response = process(event, bill, processor, context)
        times_ms.append(wall_ms())
        return response

    settings = TrialSettings(redrives=True, timeout_s=60)
    with MappingTrial(lambda_handler, RECOMMENDED, settings) as trial:
        trial.put_all([("1", "alice"), ("2", "bob"), ("3", "bob"), ("4", "alice")])
        trial.settle()
        assert billed == trial.handled() == ["1", "4"]
        addresses["bob"] = "High Street"
        trial.run(300)
        assert billed == trial.handled() == ["1", "4", "2", "3"]
    assert [thread for _, thread in places] == [threading.current_thread()]
    assert times_ms[0] == EPOCH_MS + trial.invocations[0].at_s * 1000
