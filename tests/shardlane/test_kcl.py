"""Our record processor under an engine of the Kinesis Client Library: every batch is delivered
once, and what a checkpoint has passed is gone."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from shardlane import FailurePolicy, ParkingLot, Record, kcl
from shardlane.parking.stores import MemoryParkingStore
from tests.support.stepped_clock import SteppedClock

STREAM = "orders"


class CheckpointError(Exception):
    """As `amazon_kclpy` and `kcl-rs` have one each."""

    def __init__(self, value: str) -> None:
        super().__init__(value)
        self.value = value


@dataclass
class Engine:
    """One shard: delivers batches, and keeps the checkpoints as the lease table would."""

    processor: kcl.KeyedRecordProcessor
    checkpoints: list[tuple[str, int] | str] = field(default_factory=list)
    refusal: str | None = None

    def __post_init__(self) -> None:
        self.processor.initialize(SimpleNamespace(shard_id="shardId-000000000000"))

    def checkpoint(self, number: str | None = None, sub_number: int | None = None) -> None:
        if self.refusal is not None:
            raise CheckpointError(self.refusal)
        self.checkpoints.append("SHARD_END" if number is None else (number, sub_number or 0))

    def deliver(self, records: Iterable[tuple[str | None, str]], first: int = 1) -> None:
        batch = [
            SimpleNamespace(
                sequence_number=str(first + index),
                sub_sequence_number=0,
                partition_key=key,
                binary_data=data.encode(),
                timestamp_millis=1_790_000_000_000,
            )
            for index, (key, data) in enumerate(records)
        ]
        self.processor.process_records(SimpleNamespace(records=batch, checkpointer=self))

    def end_shard(self) -> None:
        self.processor.shard_ended(SimpleNamespace(checkpointer=self))


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Between two deliveries of the same records; the thread that redrives ends at once."""
    waits = SimpleNamespace(wait=lambda seconds: seconds == kcl.REDRIVE_S)
    monkeypatch.setattr(kcl, "_stopping", waits)


def failing(times: int, on: str, seen: list[str]) -> Callable[[Record], None]:
    left = {on: times}

    def handle(record: Record) -> None:
        data = record.text()
        if left.get(data, 0):
            left[data] -= 1
            raise ValueError("not yet")
        seen.append(data)

    return handle


def test_a_checkpoint_follows_what_is_handled_and_the_shard_can_end() -> None:
    seen: list[str] = []
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, failing(0, "", seen)))
    engine.deliver([("alice", "a1"), ("bob", "b1"), (None, "x")])
    engine.end_shard()
    assert seen == ["a1", "b1", "x"]
    assert engine.checkpoints == [("3", 0), "SHARD_END"]


def test_a_record_that_fails_is_tried_until_it_works_and_nobody_is_handled_twice() -> None:
    seen: list[str] = []
    policy = FailurePolicy.stop(attempts=1)
    handle = failing(3, "b1", seen)
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, handle, on_failure=policy, workers=4))
    engine.deliver([("alice", "a1"), ("bob", "b1"), ("bob", "b2"), ("carol", "c1")])
    assert sorted(seen) == ["a1", "b1", "b2", "c1"]
    assert seen.index("b1") < seen.index("b2")
    assert engine.checkpoints[-1] == ("4", 0)
    assert ("2", 0) not in engine.checkpoints[:1], "the first checkpoint is before the failed one"


def test_what_is_left_when_the_lease_is_lost_belongs_to_the_next_owner() -> None:
    seen: list[str] = []
    policy = FailurePolicy.stop(attempts=1)
    engine = Engine(
        kcl.KeyedRecordProcessor(STREAM, failing(99, "b1", seen), on_failure=policy),
        refusal="ShutdownException",
    )
    engine.deliver([("alice", "a1"), ("bob", "b1")])
    engine.deliver([("carol", "c1")], first=3)
    engine.refusal = None
    engine.end_shard()
    assert seen == ["a1"]
    assert engine.checkpoints == [], "a checkpoint would pass what nobody has handled"


def test_a_throttled_checkpoint_is_made_up_for_by_the_next_one() -> None:
    seen: list[str] = []
    engine = Engine(
        kcl.KeyedRecordProcessor(STREAM, failing(0, "", seen)), refusal="ThrottlingException"
    )
    engine.deliver([("alice", "a1")])
    engine.refusal = None
    engine.deliver([("alice", "a2")], first=2)
    assert (seen, engine.checkpoints) == (["a1", "a2"], [("2", 0)])


def test_a_dropped_record_holds_nobody_up() -> None:
    seen: list[str] = []
    drop = FailurePolicy.drop(attempts=1)
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, failing(99, "b1", seen), on_failure=drop))
    engine.deliver([("bob", "b1"), ("bob", "b2")])
    assert (seen, engine.checkpoints) == (["b2"], [("2", 0)])


def test_a_parked_record_is_tried_again_while_no_record_comes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen: list[str] = []
    lot = ParkingLot(consumer="billing", store=MemoryParkingStore())
    clock = SteppedClock()
    policy, handle = FailurePolicy.park(lot, attempts=1), failing(1, "b1", seen)
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, handle, on_failure=policy, clock=clock))
    engine.deliver([("bob", "b1"), ("bob", "b2"), ("alice", "a1")])
    assert (seen, engine.checkpoints) == (["a1"], [("3", 0)])

    def a_minute_passes(seconds: float) -> bool:
        clock.now_s += seconds
        return "b2" in seen

    monkeypatch.setattr(kcl, "_stopping", SimpleNamespace(wait=a_minute_passes))
    engine.processor.redrive_each_minute()
    assert seen == ["a1", "b1", "b2"]
