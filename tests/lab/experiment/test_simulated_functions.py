"""The simulated function takes its receive time as the deployed one does."""

import json
from random import Random

import pytest

from shardlane_lab.aws.sample_events import event_of
from shardlane_lab.experiment.file import FailingKey
from shardlane_lab.experiment.readers import Receiver
from shardlane_lab.experiment.simulated_functions import ParkingOrderLatency
from shardlane_lab.incidents import table
from shardlane_lab.virtual_time import run_virtual, wall_ms


@pytest.mark.parametrize(("handle_ms", "latency_ms"), [(0, 0), (5, 1_000)])
def test_a_slow_table_adds_latency_only_with_handle_ms(handle_ms, latency_ms, monkeypatch):
    monkeypatch.setattr(table, "TABLE_CALL_S", 1.0)
    samples = []
    receiver = Receiver("lambda-efo", lambda _, **sample: samples.append(sample), wall_ms)
    failing = FailingKey(at_s=0, until_s=1)
    function = ParkingOrderLatency(receiver, 4, Random(1), lambda: None, failing)
    payload = json.dumps({"seq": 0, "sent_ms": 1, "handle_ms": handle_ms}).encode()

    async def invoke():
        return await function.handler(event_of(payload, "alice", "orders", wall_ms()), None)

    assert run_virtual(invoke()) == {"batchItemFailures": []}
    (sample,) = samples
    assert sample["recv_ms"] - sample["arrival_ms"] == pytest.approx(latency_ms, abs=5)
