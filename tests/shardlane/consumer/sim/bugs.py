"""Injects bugs that other consumers have had. The simulation must detect each of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import pytest

from shardlane.consumer.channel.admission import Admission
from shardlane.consumer.channel.batches import BatchChannel
from shardlane.consumer.channel.core import Channel
from shardlane.consumer.channel.lanes import Lanes
from shardlane.consumer.channel.progress import Delivery, ServiceRecord, ShardProgress
from shardlane.consumer.handlers.screening import LotScreening
from shardlane.consumer.leases import (
    Checkpoint,
    Done,
    HeldLease,
    Lease,
    LeaseAges,
    MemoryLeaseTable,
)
from shardlane.consumer.leases import memory as lease
from shardlane.consumer.parking.parked_keys import ParkedKeyCache
from shardlane.consumer.shards import coordinator as observer
from shardlane.consumer.shards import fan_out as fan_out_reader
from shardlane.consumer.shards import polling as polling_reader
from shardlane.consumer.shards import shard_consumer
from shardlane.consumer.shards.polling import Pace
from shardlane.consumer.shards.reader import StartingPosition
from shardlane.consumer.shards.shard_reader import ShardReader
from shardlane.consumer.shards.shard_sync import ShardSync
from shardlane.errors import StoreUnavailable
from shardlane.handling.settlement import Settlement
from shardlane.parking.lot import LostOwnership
from shardlane.policy import Action, Verdict
from shardlane.record import Record
from shardlane_lab.virtual_time import wall_ms

Bug = Callable[[pytest.MonkeyPatch], None]


def latest_settled_instead_of_the_prefix(patch: pytest.MonkeyPatch) -> None:
    """The checkpoint moves to the highest settled record, even if earlier ones are unsettled."""

    settle = ShardProgress.settle

    def jump(self: ShardProgress, delivery: Delivery) -> None:
        settle(self, delivery)
        if self.watermark is None or _order(delivery.position) > _order(self.watermark):
            self._mark_number, self._mark_sub = delivery.position

    patch.setattr(ShardProgress, "settle", jump)


def envelopes_are_not_refunded(patch: pytest.MonkeyPatch) -> None:
    """The bytes that an aggregate adds to its user records stay in the read-ahead budget."""

    def expand(self: Admission, shard: ShardProgress, first: ServiceRecord) -> None:
        shard.backlog.popleft()
        shard.backlog.extendleft(reversed(self.deaggregator.build_deliveries(shard, first)))

    patch.setattr(Admission, "_deaggregate_first_record", expand)


def _order(place: tuple[str, int]) -> tuple[int, int]:
    return int(place[0]), place[1]


def children_at_latest(patch: pytest.MonkeyPatch) -> None:
    """A child shard starts at the time of its discovery instead of at its first record."""

    lease = ShardSync._build_lease

    def late(self: ShardSync, shard: Any, *at: Any) -> Lease:
        return lease(self, shard, *(at or (Checkpoint("LATEST"), int(wall_ms()))))

    patch.setattr(ShardSync, "_build_lease", late)


def checkpoints_without_fencing(patch: pytest.MonkeyPatch) -> None:
    """A worker can write a checkpoint after it has lost the lease."""
    patch.setattr(lease, "may_write", lambda *_: True)


def a_full_channel_drops(patch: pytest.MonkeyPatch) -> None:
    """Records that arrive while the channel is full are discarded."""
    offer = Channel.offer

    def lossy(
        self: Channel, reading: ShardProgress, records: list[ServiceRecord], size: int
    ) -> None:
        if self.usage()["waiting"] < self._admission.bounds.channel_records:
            offer(self, reading, records, size)

    patch.setattr(Channel, "offer", lossy)


def no_deadline(patch: pytest.MonkeyPatch) -> None:
    """A worker keeps processing until a rejected write shows that it has lost the lease."""
    patch.setattr(HeldLease, "deadline_s", property(lambda self: float("inf")))


def retries_do_not_hold_their_key(patch: pytest.MonkeyPatch) -> None:
    """A failed record goes to the end of its lane."""

    def set_aside(self: Lanes, delivery: Delivery, now_s: float) -> None:
        delivery.state = "waiting"
        self.finish(delivery)
        self.add(delivery.shard, [delivery], delivery.size_bytes)

    patch.setattr(Lanes, "set_aside", set_aside)


def an_expired_iterator_reopens_at_latest(patch: pytest.MonkeyPatch) -> None:
    """After an iterator expires, the records that arrived since the last read are skipped."""
    refused = polling_reader.handle_read_error

    def reopen(shard: Any, refusal: Any) -> Any:
        if refusal.code == "ExpiredIteratorException":
            shard.position = StartingPosition("LATEST")
        return refused(shard, refusal)

    patch.setattr(polling_reader, "handle_read_error", reopen)


def a_subscription_resumes_at_latest(patch: pytest.MonkeyPatch) -> None:
    """After a subscription fails, the records that arrived in the meantime are skipped."""
    subscription = fan_out_reader.FanOutReader._read_subscription

    async def forgetful(self: Any) -> Any:
        if self._failures:
            self.shard.position = StartingPosition("LATEST")
        return await subscription(self)

    patch.setattr(fan_out_reader.FanOutReader, "_read_subscription", forgetful)


def read_means_settled_at_the_end(patch: pytest.MonkeyPatch) -> None:
    """SHARD_END is written when the last record is read, before that record has been handled."""
    patch.setattr(Channel, "has_ended", lambda self, reading: reading.ended)


def a_child_needs_one_parent(patch: pytest.MonkeyPatch) -> None:
    """A merged shard starts as soon as one of its parents has ended."""

    def is_startable(row: Lease, rows: Mapping[str, Lease], listed: Any) -> bool:
        known = [rows[parent] for parent in row.parents if parent in rows]
        return not known or any(parent.is_ended for parent in known)

    patch.setattr(observer, "is_startable", is_startable)


def children_do_not_wait(patch: pytest.MonkeyPatch) -> None:
    """A child shard starts before its parents have ended."""
    patch.setattr(observer, "is_startable", lambda *_: True)


def checkpoints_forget_the_place_in_an_aggregate(patch: pytest.MonkeyPatch) -> None:
    """After a crash in the middle of an aggregate, its remaining user records are skipped."""

    new_reading = ShardReader._create_progress

    def skipping(self: Any) -> ShardProgress:
        reading = new_reading(self)
        if reading.skip_through is not None:
            reading.skip_through = (reading.skip_through[0], 1_000)
        return reading

    patch.setattr(ShardReader, "_create_progress", skipping)


def everyone_else_is_dead(patch: pytest.MonkeyPatch) -> None:
    """Every lease counts as expired, so workers take leases from healthy owners."""
    patch.setattr(LeaseAges, "is_expired", lambda self, row: True)


def a_seek_keeps_the_old_generation(patch: pytest.MonkeyPatch) -> None:
    """Acknowledgements from before a seek still move the checkpoint."""

    def reopen(self: Any) -> None:
        self.stop()
        self.position = StartingPosition.from_lease(self.held.lease)

    patch.setattr(ShardReader, "reopen", reopen)


def reads_without_a_pace(patch: pytest.MonkeyPatch) -> None:
    """Each read is sent as soon as the previous one returns."""
    patch.setattr(Pace, "record_start", lambda self, now_s: None)
    patch.setattr(Pace, "record_response", lambda self, size_bytes, draw, *, is_caught_up: None)


def no_bound_on_the_unsettled(patch: pytest.MonkeyPatch) -> None:
    """A shard's unsettled records have no limit, so a stuck key can exhaust the memory."""
    fill = Admission.fill

    def unbounded(self: Any) -> Any:
        bounds, self.bounds = self.bounds, replace(self.bounds, unsettled_records=10**6)
        try:
            return fill(self)
        finally:
            self.bounds = bounds

    patch.setattr(Admission, "fill", unbounded)


def checkpoints_at_every_move(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint is written whenever the watermark moves."""
    patch.setattr(
        HeldLease, "due_s", lambda self, *, moved: self.renewed_s + (0.0 if moved else 3.0)
    )
    renewal = shard_consumer.ShardConsumer._choose_renewal

    def eager(self: Any, now_s: float) -> Any:
        self._checkpoint_s = float("-inf")
        return renewal(self, now_s)

    patch.setattr(shard_consumer.ShardConsumer, "_choose_renewal", eager)


def a_create_overwrites(patch: pytest.MonkeyPatch) -> None:
    """Creating a lease overwrites an existing one, which resets its checkpoint."""

    async def create(self: Any, new: Lease) -> Any:
        self.rows[new.shard_id] = new
        return Done(new)

    patch.setattr(MemoryLeaseTable, "create", create)


def parked_keys_are_not_read_at_a_take(patch: pytest.MonkeyPatch) -> None:
    """A shard's new owner ignores the keys that the previous owner parked."""
    read = LotScreening._read_parked_keys

    async def forgetful(self: LotScreening) -> None:
        await read(self)
        self._client.keys.replace((), truncated=False)

    patch.setattr(LotScreening, "_read_parked_keys", forgetful)


def an_unknown_parking_did_not_happen(patch: pytest.MonkeyPatch) -> None:
    """If the store does not respond, the record counts as parked but its key does not."""
    finish = Settlement.finish

    def forgetful(
        self: Settlement, record: Record, error: Exception, attempts: int, **named: Any
    ) -> Verdict:
        try:
            return finish(self, record, error, attempts, **named)
        except LostOwnership:
            raise
        except StoreUnavailable:
            self.parked_keys.discard(record.order_key)
            return Verdict(Action.PARK, "no answer")

    patch.setattr(Settlement, "finish", forgetful)


def a_parked_key_goes_on(patch: pytest.MonkeyPatch) -> None:
    """The next record of a newly parked key is handled instead of parked."""
    patch.setattr(ParkedKeyCache, "status", lambda self, key: False)


def a_drain_starts_every_queued_record(patch: pytest.MonkeyPatch) -> None:
    """A stop waits for the longest lane, however slow its calls have become."""
    patch.setattr(Channel, "cut_off", lambda self, shard: None)
    patch.setattr(BatchChannel, "cut_off", lambda self, shard: None)


def the_same_shard_is_asked_first(patch: pytest.MonkeyPatch) -> None:
    """Free space in a lane always goes to the waiting shard with the lowest ID."""
    extend = Admission.fill_beyond_limit

    def unfair(self: Admission) -> None:
        ordered = sorted(self.turns, key=lambda shard: shard.shard_id)
        self.turns.clear()
        self.turns.extend(ordered)
        extend(self)

    patch.setattr(Admission, "fill_beyond_limit", unfair)


def one_shard_is_always_last(patch: pytest.MonkeyPatch) -> None:
    """One shard of a large fleet loses its place whenever the lanes are filled."""
    fill = Admission._fill

    def unfair(self: Admission, *limits: Any) -> None:
        for shard in [shard for shard in self.turns if shard.shard_id == "shardId-000000000092"]:
            self.turns.remove(shard)
            self.turns.append(shard)
        fill(self, *limits)

    patch.setattr(Admission, "_fill", unfair)


def an_eviction_keeps_no_record(patch: pytest.MonkeyPatch) -> None:
    """A shard that makes room for another one loses all of its places in the lanes."""
    displace, remove = Admission._displace_other_shards, Lanes.remove

    def displace_all(self: Admission, incoming: Any) -> None:
        with patch.context() as evicting:
            evicting.setattr(Lanes, "remove", lambda lanes, shard, keep=(): remove(lanes, shard))
            displace(self, incoming)

    patch.setattr(Admission, "_displace_other_shards", displace_all)


def a_busy_batch_worker_is_woken(patch: pytest.MonkeyPatch) -> None:
    """The only wake-up signal can go to a worker that is busy with a call."""
    patch.setattr(BatchChannel, "stop_collecting", lambda self, lane: None)


LIVENESS_BUGS: dict[Bug, tuple[int, str]] = {
    a_drain_starts_every_queued_record: (9, "has drained"),
    the_same_shard_is_asked_first: (34, "keeps passing over"),
    a_busy_batch_worker_is_woken: (20, "has an idle worker"),
}
"""Maps each bug to the seed of a ``busy`` history that detects it, and to part of the message."""

BUGS: tuple[Bug, ...] = (
    latest_settled_instead_of_the_prefix,
    envelopes_are_not_refunded,
    children_at_latest,
    checkpoints_without_fencing,
    a_full_channel_drops,
    no_deadline,
    retries_do_not_hold_their_key,
    an_expired_iterator_reopens_at_latest,
    a_subscription_resumes_at_latest,
    read_means_settled_at_the_end,
    a_child_needs_one_parent,
    children_do_not_wait,
    checkpoints_forget_the_place_in_an_aggregate,
    everyone_else_is_dead,
    a_seek_keeps_the_old_generation,
    reads_without_a_pace,
    no_bound_on_the_unsettled,
    checkpoints_at_every_move,
    a_create_overwrites,
    parked_keys_are_not_read_at_a_take,
    an_unknown_parking_did_not_happen,
    a_parked_key_goes_on,
)
