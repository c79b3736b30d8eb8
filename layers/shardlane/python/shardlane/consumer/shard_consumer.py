"""A shard whose lease this process holds, from the taking of the lease to its end.

``run`` does it all: a reader asks Kinesis for records whenever the channel has room, workers take
them from there and settle them, the watermark follows what is settled, and ``run`` writes it into
the lease as its checkpoint.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from random import Random

from shardlane.consumer.channel import Channel
from shardlane.consumer.errors import KinesisRefused
from shardlane.consumer.leases import (
    ENDED,
    Answer,
    Change,
    Checkpoint,
    HeldLease,
    Unknown,
    WriteResult,
)
from shardlane.consumer.lineage import Shard
from shardlane.consumer.progress import ServiceRecord, ShardProgress
from shardlane.consumer.reader import Read, ShardMissing, StartingPosition
from shardlane.consumer.retention import GapDetector
from shardlane.consumer.shard_sync import ShardSync
from shardlane.consumer.stall import HangGuard, StallGuard
from shardlane.consumer.stats import Counters, ShardStats
from shardlane.consumer.threads import Signal, loop_caller

_log = logging.getLogger(__name__)

_CAUGHT_UP_STEP_MS = 60_000
"""A renewal updates the lease's ``caught_up_ms`` once it is this far out of date."""
_RECHECK_ROOM_S = 30.0
_REPEAT_S = 0.2
"""An unknown write is repeated after a random part of this."""
_LOOK_AGAIN_S = 1.0
"""Before a shard that the service does not know, but lists, is read again."""
TIMER_SLACK_S = 0.0001
"""A timer may fire a rounding error early; what is due must be due when it is looked at."""


class ShutdownReason(Enum):
    """Why a shard is not consumed here any more."""

    LEASE_LOST = "lost"
    REQUESTED = "released"
    SHARD_END = "ended"
    """Everything in it is settled."""


class _Seek:
    """A move to another position that has not been written yet."""

    def __init__(self, change: Change) -> None:
        self.change = change
        self.done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()


@dataclass(eq=False, kw_only=True)
class ShardConsumer:
    """One task reads, one writes the lease. Renewal and checkpoint are the same write, for both
    move the counter; and the one who writes waits for nothing but its own writes: a full channel
    or a slow handler never keeps it from renewing."""

    held: HeldLease
    sync: ShardSync
    channel: Channel
    read_shard: Read
    learn_parked_keys: Callable[[], Awaitable[None]]
    abandon: Callable[[ShardProgress], None]
    """Cancels what can be cancelled of a lost reading."""
    counters: Counters
    random: Random
    batch_wait_s: float = 0.0
    """How long a record may wait for its batch to fill."""

    def __post_init__(self) -> None:
        self.position = StartingPosition.of(self.held.lease)
        """Where to read on: after what was offered last."""
        self._timings = self.sync.timings
        self._clock_s = asyncio.get_running_loop().time
        self._for_writer = Signal()
        self._for_reader = Signal()
        self._reader: asyncio.Task[None] | None = None
        self._failure: BaseException | None = None
        """What the reader has failed with for good."""
        self._children: frozenset[str] | None = None
        """The shard has ended, all of it is settled, and its children have leases."""
        self._seek: _Seek | None = None
        self._is_over = False
        """Nobody writes any more: what waits for a write would wait for ever."""
        self._drain_until_s: float | None = None
        self._not_before_s = float("-inf")
        """When an unknown write is repeated."""
        self._checkpoint_s = self.held.renewed_s
        """When a checkpoint was written last; the owner before may have written one just then."""
        self._confirmations: list[tuple[float, asyncio.Future[None]]] = []
        self._stall = StallGuard(self._clock_s())
        self._hang = HangGuard(self.batch_wait_s)
        self._waiting_for: Callable[[], str] | None = None
        """Describes what the reader is waiting for, unless that is Kinesis."""
        self._gaps = GapDetector(self.held.lease)
        self._behind_ms = 0
        self.reading = self._new_reading()

    @property
    def shard_id(self) -> str:
        return self.held.lease.shard_id

    async def run(self) -> ShutdownReason:
        """Returns how the lease ended. Raises what the reader raises, after giving the lease up."""
        self._start_reading()
        reason = ShutdownReason.LEASE_LOST
        try:
            while True:
                self._notice_failure()
                now_s = self._clock_s()
                if self.reading.lost or now_s >= self.held.deadline_s:
                    return self._lost("it was not renewed in time")
                self._warn_if_stalled(now_s)
                change = self._next_change(now_s)
                if change is None:
                    await self._for_writer.wait(self._wake_s())
                elif (written := await self._write(change)) is not None:
                    reason = written
                    break
        finally:
            self._end(lost=reason is ShutdownReason.LEASE_LOST)
        if self._failure is not None:
            raise self._failure
        return reason

    def drain(self) -> None:
        """Stops reading, finishes what has started, and gives the lease up."""
        if self._drain_until_s is None:
            self._drain_until_s = self._clock_s() + self._timings.drain_s
            self._stop_reading()
            self.channel.halt(self.reading)
            self._for_writer.set()

    async def seek(self, checkpoint: Checkpoint, start_ms: int | None) -> bool:
        """Moves to another position; returns once that is written, False if the lease is over
        and nothing was moved."""
        if self._is_over or self._drain_until_s is not None or self._children is not None:
            return False
        if self._seek is not None:
            self._seek.done.set_result(False)
        now_ms = round(self.sync.caller.kinesis.service_ms())
        self._seek = _Seek(Change(checkpoint=checkpoint, start_ms=start_ms, seek_ms=now_ms))
        self._for_writer.set()
        return await asyncio.shield(self._seek.done)  # The write may already be under way.

    # --- reading ----------------------------------------------------------------------------

    async def _read(self) -> None:
        """Reads to the end of the shard, waits until all of it is settled, and makes sure that
        its children have leases: only then may SHARD_END be written."""
        reading, children = self.reading, tuple[Shard, ...]()
        self._waiting_for = lambda: "waiting for the parking table"
        await self.learn_parked_keys()  # an earlier owner may have parked some
        self._waiting_for = None
        while isinstance(end := await self.read_shard(self), ShardMissing):
            if await self.sync.is_gone(self.shard_id):
                self._report_gap(f"the shard expired before it was finished ({end.why})")
                break
            await asyncio.sleep(_LOOK_AGAIN_S)
        else:
            children = end.children
        self.channel.end(reading)
        self._waiting_for = lambda: f"the shard has ended, but its children wait: {self._backlog()}"
        while not self.channel.has_ended(reading):
            await self._for_reader.wait()
        self._waiting_for = lambda: "creating the leases of its child shards"
        self._children = await self.sync.with_leases(self.held.lease, children)

    async def room(self, expected_bytes: int = 0) -> None:
        """Waits, for as long as it takes, until more may be read, which may bring so much."""
        while not self.channel.has_room(self.reading, expected_bytes):
            self._waiting_for = self._back_pressure
            await self._for_reader.wait(self._clock_s() + _RECHECK_ROOM_S)
        self._waiting_for = None

    def offer(self, records: Sequence[ServiceRecord], behind_ms: int) -> int:
        """Takes over what an answer brought; reading goes on after it from now on. Returns how
        many bytes it was."""
        size_bytes = sum([len(each["Data"]) for each in records])
        self._stall.read_succeeded(self._clock_s())
        self._behind_ms = behind_ms
        now_ms = self.sync.caller.kinesis.service_ms()
        if self._gaps.found_gap(records, behind_ms, now_ms, self.sync.stream.retention_ms):
            self._report_gap(f"the position ({self.position}) is older than the retention period")
        self.counters.reads += 1
        self.counters.bytes_read += size_bytes
        self.channel.offer(self.reading, records, size_bytes)
        if records:
            self.counters.records_read += len(records)
            self.position = StartingPosition.after(records[-1]["SequenceNumber"])
        return size_bytes

    def next_read_planned(self, due_s: float) -> None:
        self._stall.next_read_planned(due_s)

    def read_failed(self, reason: str) -> None:
        self._stall.error = reason
        self.channel.offer(self.reading, (), 0)

    def refused_position(self, refusal: KinesisRefused) -> None:
        """The service calls the position invalid. Raises ``refusal`` if it has no business to."""
        if self.position.number is None:
            if self.position.at_ms is None:
                raise refusal
            # By the service's clock it lies ahead: then the time will come.
            _log.warning("%s: cannot start yet: %s", self.shard_id, refusal)
            return
        # Older than what is left, or never there: read what there is, and never skip to LATEST.
        self._report_gap(f"Kinesis rejected the position {self.position} ({refusal})")
        self._gaps.restart()
        self.position = StartingPosition.horizon()
        self.channel.stop_skipping(self.reading)

    async def confirm(self, since_s: float) -> None:
        """Waits for a write to the lease that was sent at or after a time, and succeeded."""
        if self.held.renewed_s < since_s:
            written: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._confirmations.append((since_s, written))
            self._for_writer.set()
            await written

    def _new_reading(self) -> ShardProgress:
        checkpoint, hash_range = self.held.lease.checkpoint, self.held.lease.hash_range
        reading = ShardProgress(
            stream=self.sync.stream.name,
            shard_id=self.shard_id,
            fence=self.held.fence,
            skip_through=(int(checkpoint.value), checkpoint.sub) if checkpoint.is_number else None,
            hash_range=None if hash_range is None else (int(hash_range[0]), int(hash_range[1])),
        )
        reading.deadline_s = self.held.deadline_s
        reading.notify = loop_caller(asyncio.get_running_loop())(self._look_again)
        return reading

    def _look_again(self) -> None:
        self._for_reader.set()
        self._for_writer.set()

    def _start_reading(self) -> None:
        self._reader = asyncio.create_task(self._read())
        self._reader.add_done_callback(lambda _: self._for_writer.set())

    def _stop_reading(self) -> None:
        if self._reader is not None:
            self._reader.cancel()

    def _notice_failure(self) -> None:
        """A reader that has failed for good: what has started is finished, and the lease is given
        up, before ``run`` raises why."""
        reader = self._reader
        if self._failure is None and reader is not None and reader.done():
            self._failure = None if reader.cancelled() else reader.exception()
            if self._failure is not None:
                self.drain()

    # --- the lease --------------------------------------------------------------------------

    def _next_change(self, now_s: float) -> Change | None:
        """What to write now, if anything."""
        if now_s < self._not_before_s:
            return None
        if self._seek is not None:
            return self._seek.change
        if self._children is not None:
            return self._last_change(ENDED, self._children)
        if self._drain_until_s is not None and (
            self.channel.is_idle(self.reading) or now_s >= self._drain_until_s
        ):
            return self._last_change(self._moved_to(), frozenset())
        return self._renewal(now_s)

    def _last_change(self, checkpoint: Checkpoint | None, children: frozenset[str]) -> Change:
        handing_over = self.held.lease.checkpoint_owner is not None
        return Change(
            checkpoint=checkpoint, children=children, give_up=True, handing_over=handing_over
        )

    def _renewal(self, now_s: float) -> Change | None:
        checkpoint = self._moved_to()
        asked = any(since_s > self.held.renewed_s for since_s, _ in self._confirmations)
        if not asked and now_s < self.held.due_s(moved=checkpoint is not None):
            return None
        if checkpoint is None or now_s < self._checkpoint_s + self._timings.checkpoint_s:
            return Change(caught_up_ms=None if checkpoint else self._caught_up_ms())
        return Change(checkpoint=checkpoint)

    def _caught_up_ms(self) -> int | None:
        """A newer time to store, if the lease's checkpoint covers everything that was read."""
        lease, read_ms = self.held.lease, self._gaps.read_through_ms
        if read_ms is None or read_ms < (lease.caught_up_ms or 0) + _CAUGHT_UP_STEP_MS:
            return None
        is_covered = self._gaps.last_number in (None, lease.checkpoint.value)
        return int(read_ms) if is_covered and not self.reading.unsettled else None

    def _moved_to(self) -> Checkpoint | None:
        """The watermark, if the lease does not say it yet; else the channel tells when it moves."""
        place = self.channel.moved_past(self.reading, self.held.lease.checkpoint.place)
        return None if place is None else Checkpoint(*place)

    def _wake_s(self) -> float:
        times = [self.held.deadline_s, self.held.due_s(moved=self._moved_to() is not None)]
        times.append(self._stall.warning_due_s)
        if self._drain_until_s is not None:
            times.append(self._drain_until_s)
        return max(min(times), self._not_before_s) + TIMER_SLACK_S

    async def _write(self, change: Change) -> ShutdownReason | None:
        """One write and what follows from its answer; returns how the lease ended, if it did."""
        held, sent_s = self.held, self._clock_s()
        answer = await self._answer(change, sent_s)
        result = held.judge(answer, sent_s)
        self.channel.set_deadline(self.reading, held.deadline_s)
        self._resolve_confirmations()
        if result is WriteResult.LOST:
            return self._after_refusal(change, answer)
        if result is WriteResult.UNKNOWN:
            self._not_before_s = self._clock_s() + _REPEAT_S * self.random.random()
        elif result is WriteResult.WRITTEN:
            if change.checkpoint is not None:
                self._checkpoint_s = sent_s
                self.counters.checkpoints += 1
            if change.give_up:
                self._say_what_still_runs()
                return ShutdownReason.SHARD_END if held.lease.is_ended else ShutdownReason.REQUESTED
            if self._seek is not None and change is self._seek.change:
                self._reopen(self._seek)
        if held.lease.checkpoint_owner == held.me and self._drain_until_s is None:
            _log.info("%s: handing the lease over to %s", self.shard_id, held.lease.owner)
            self.counters.leases_handed_over += 1
            self.drain()
        return None

    async def _answer(self, change: Change, sent_s: float) -> Answer:
        held, answer_s = self.held, self._timings.answer_s
        try:
            async with asyncio.timeout_at(min(sent_s + answer_s, held.deadline_s)):
                return await self.sync.table.write(
                    self.shard_id, held.lease.counter, held.me, change
                )
        except TimeoutError:
            return Unknown(f"no response within {answer_s:g} s")

    def _reopen(self, seek: _Seek) -> None:
        """After the new position is written: what the old reading still settles moves nothing."""
        self._stop_reading()
        self.channel.close(self.reading)
        self._children = None  # the end that was reached is to be reached again
        self._gaps = GapDetector(self.held.lease)
        self._gaps.restart()
        self.position = StartingPosition.of(self.held.lease)
        self.reading = self._new_reading()
        if self._drain_until_s is None:
            self._start_reading()
        else:  # the lease is given up at the new position; nothing is read from there any more
            self.channel.halt(self.reading)
        self._seek = None
        seek.done.set_result(True)

    def _resolve_confirmations(self) -> None:
        waiting = [each for each in self._confirmations if not each[1].done()]
        self._confirmations = [each for each in waiting if each[0] > self.held.renewed_s]
        for since_s, written in waiting:
            if since_s <= self.held.renewed_s:
                written.set_result(None)

    # --- its end ----------------------------------------------------------------------------

    def _after_refusal(self, change: Change, answer: Answer) -> ShutdownReason:
        """A refusal that says the lease is not mine: after a last write with an unknown outcome,
        that write has landed."""
        row = None if isinstance(answer, Unknown) else answer.row
        nothing_to_say = change.checkpoint is None and row is not None and row.holder is None
        if (
            change.give_up
            and row is not None
            and (nothing_to_say or row.checkpoint == change.checkpoint)
        ):
            return ShutdownReason.SHARD_END if row.is_ended else ShutdownReason.REQUESTED
        return self._lost(f"the lease is {'gone' if row is None else f'held by {row.holder}'}")

    def _lost(self, why: str) -> ShutdownReason:
        _log.warning("%s: lost the lease: %s", self.shard_id, why)
        self.counters.leases_lost += 1
        return ShutdownReason.LEASE_LOST

    def _say_what_still_runs(self) -> None:
        if self.reading.running:
            _log.warning(
                "%s: released the lease while %d records were still being handled; the next "
                "owner will handle them again",
                self.shard_id,
                self.reading.running,
            )

    def _end(self, *, lost: bool) -> None:
        self._is_over = True
        self._stop_reading()
        self.channel.close(self.reading, lost=lost)
        if lost:
            self.abandon(self.reading)
        if self._seek is not None and not self._seek.done.done():
            self._seek.done.set_result(False)

    # --- how it is doing --------------------------------------------------------------------

    def _report_gap(self, cause: str) -> None:
        self.counters.gaps += 1
        _log.error(
            "%s: records may have been lost: %s; continuing with the oldest available record",
            self.shard_id,
            cause,
        )

    def _warn_if_stalled(self, now_s: float) -> None:
        if self._stall.take_warning(now_s) and (reason := self._stall_reason(now_s)):
            idle_s = now_s - self._stall.read_s
            _log.warning("%s: no successful read for %.0f s: %s", self.shard_id, idle_s, reason)
        if reason := self._hang.take_warning(self.reading.oldest, now_s):
            _log.warning("%s: %s", self.shard_id, reason)

    def _stall_reason(self, now_s: float) -> str | None:
        if self._drain_until_s is not None or not self._stall.is_stalled(now_s):
            return None
        if self._waiting_for is not None:
            return self._waiting_for()
        return self._stall.error or "waiting for a response from Kinesis"

    def _back_pressure(self) -> str:
        return f"back-pressure: {self.channel.wait_reason(self.reading)}; {self._backlog()}"

    def _backlog(self) -> str:
        oldest = self.reading.oldest
        first = "" if oldest is None else f", starting at {oldest.sequence_number}"
        return f"{self.reading.unsettled} unsettled records{first}"

    def stats(self, now_s: float, wall_ms: float, patience_s: float) -> ShardStats:
        """``patience_s``: an answer older than this counts as lag, for no read succeeds then."""
        reading, held = self.reading, self.held
        oldest, checkpoint = reading.oldest, held.lease.checkpoint
        unanswered_s = now_s - self._stall.read_s
        read_lag_ms = self._behind_ms + (unanswered_s * 1000 if unanswered_s > patience_s else 0.0)
        is_behind = reading.unsettled > 0 or reading.mark not in (None, checkpoint.place)
        return ShardStats(
            shard_id=self.shard_id,
            lag_ms=max(0.0, 0.0 if oldest is None else wall_ms - oldest.arrival_ms, read_lag_ms),
            behind_ms=self._behind_ms,
            oldest_sequence_number=None if oldest is None else oldest.sequence_number,
            oldest_key=None if oldest is None else oldest.partition_key,
            unsettled=reading.unsettled,
            running=reading.running,
            waiting=reading.waiting,
            checkpoint=checkpoint.value,
            checkpoint_age_ms=(now_s - self._checkpoint_s) * 1000 if is_behind else 0.0,
            renewed_ms=(now_s - held.renewed_s) * 1000,
            stall_reason=self._stall_reason(now_s) or self._hang.reason(oldest, now_s),
        )
