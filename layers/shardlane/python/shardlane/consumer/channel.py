"""Records between the readers and the workers of a process, and the watermark of each shard.

A reader offers what it has read. A worker takes what may start next, and says what became of it:
settled, to be started again later, or not ours any more. A record is registered, in the order of
its shard, before anything else happens to it, and the mark passes it only once it is settled: an
exception anywhere on the way can end a process, but never lose a record.
"""

from __future__ import annotations

import threading
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import md5
from math import inf
from time import sleep
from typing import Any, Literal, final
from zlib import crc32

from shardlane import aggregate
from shardlane.aggregate import MAGIC
from shardlane.consumer.config import Bounds
from shardlane.record import Record

ServiceRecord = Mapping[str, Any]
"""One of ``Records`` as Kinesis returns it, its arrival in epoch seconds."""
KeyOf = Callable[[Record], str | None]
"""What keeps its order; None for a record that keeps none."""


@final
class HeldRecord(Record):
    """A record of a shard that this process holds, on its way through the channel.

    A handler may ask it for ``fence`` and ``lease_lost``; the slots here are the channel's own. It
    is not frozen, for that would cost a tenth of the worker's time: what a handler changes is
    undone before the next attempt.
    """

    __slots__ = ("failures", "key", "lane", "parked", "raw", "reading", "size_bytes", "state")
    __setattr__ = object.__setattr__  # type: ignore[assignment]
    __delattr__ = object.__delattr__  # type: ignore[assignment]
    # What is read again is another one.
    __eq__ = object.__eq__
    __hash__ = object.__hash__
    _event = value = None
    source_arn = ""

    lane: Lane
    state: Literal["read", "waiting", "running", "backing off", "settled", "abandoned"]
    """``abandoned``: it will not be settled here, and holds the mark for ever."""

    def __init__(self, reading: Reading, raw: ServiceRecord, sub: int = 0) -> None:
        self.reading = reading
        self.stream, self.shard_id = reading.stream, reading.shard_id
        self.raw = raw
        self.sequence_number = raw["SequenceNumber"]
        self.sub_sequence_number = sub
        self.partition_key = self.key = raw.get("PartitionKey")
        """Records of one key run in order and one at a time; None has no order."""
        self.data = data = raw["Data"]
        self.size_bytes = len(data)
        self.state = "read"
        self.failures = 0
        self.parked = False
        """In the lot already, with an earlier one of its key: settled once its turn comes."""

    def undo_changes(self) -> None:
        """For the next attempt, or the parking lot."""
        raw = self.raw
        self.sequence_number, self.data = raw["SequenceNumber"], raw["Data"]
        self.partition_key = raw.get("PartitionKey")

    @property
    def arrival_ms(self) -> int:  # type: ignore[override]
        return round(float(self.raw["ApproximateArrivalTimestamp"]) * 1000)

    @property
    def fence(self) -> int:
        """A number that is larger for every later owner of this shard.

        Write it with what the handler writes, and refuse a smaller one: that keeps out a handler
        that outlives its lease.
        """
        return self.reading.fence

    @property
    def lease_lost(self) -> bool:
        """Whether another instance may by now handle this record too: a long plain handler asks
        before it does what cannot be repeated. (An async one is cancelled.)"""
        return self.reading.lost

    @property
    def place(self) -> tuple[str, int]:
        return self.sequence_number, self.sub_sequence_number


@dataclass(eq=False, slots=True, kw_only=True)
class Reading:
    """A shard from one start of its reader to the end of it: as long as its lease is held, or from
    one seek to the next. Only the channel changes it."""

    stream: str
    shard_id: str
    fence: int = 0
    skip_through: tuple[int, int] | None = None
    """(sequence number, sub): what a reader that started *at* a checkpoint reads again."""
    hash_range: tuple[int, int] | None = None
    """What of an aggregate lies outside of it was written for another shard, before a split, and is
    written there once more."""
    deadline_s: float = inf
    """From here on (monotonic) no handler starts: the lease may be another's."""
    notify: Callable[[], None] = lambda: None
    """Called when whoever waits should look again."""

    arrived: deque[HeldRecord] = field(default_factory=deque)
    """All that has entered the channel and that the mark has not passed, in stream order."""
    backlog: deque[ServiceRecord | HeldRecord] = field(default_factory=deque)
    """Read, and not in the channel yet. A ``HeldRecord`` is made when it enters: many of them at
    once would keep the garbage collector busy."""
    taken_back: int = 0
    """Of the backlog: had entered, and had to make room."""
    mark: tuple[str, int] | None = None
    """The watermark: everything up to and with this place is settled."""
    waiting: int = 0
    """Of it in the channel, not started."""
    unsettled_bytes: int = 0
    """Of what the mark has not passed."""
    expected_bytes: int = 0
    """What the read under way may bring."""
    closed: bool = False
    """Nothing of it starts, and what still runs moves no mark: the lease was lost or given up, or
    the subscription was moved to another position."""
    lost: bool = False
    """Closed because the lease is another's, or may be."""
    halted: bool = False
    """Nothing more is read: only what has to be finished still starts."""
    ended: bool = False
    """The shard has no more records than what was offered."""
    watched: bool = False
    """Somebody waits until the mark moves, or nothing of it runs any more."""

    @property
    def unsettled(self) -> int:
        """Records that have entered the channel and that the mark has not passed."""
        return len(self.arrived)

    @property
    def oldest(self) -> HeldRecord | None:
        """The first record that is not settled."""
        return next(iter(self.arrived), None)

    @property
    def running(self) -> int:
        return sum(each.state == "running" for each in list(self.arrived))


@dataclass(eq=False, slots=True)
class Lane:
    """Records that run one after the other; or up to ``width`` at once, in a pool without order."""

    queue: deque[HeldRecord] = field(default_factory=deque)
    returning: deque[HeldRecord] = field(default_factory=deque)
    """Were set aside with their key, and may start now."""
    running: int = 0
    listed: bool = False
    """Whether it stands among the lanes that have something to start."""


class Channel:
    """Every method may be called from every thread."""

    def __init__(
        self,
        bounds: Bounds,
        clock_s: Callable[[], float],
        key_of: KeyOf | None = None,
        *,
        lanes: int = 1,
        width: int = 1,
    ) -> None:
        """``key_of``: default the partition key. ``lanes`` of ``width`` records at once: one of
        width 1 is the plain loop, n of width 1 keep the order of keys, one of width n is a pool."""
        self.handled = 0
        """Records whose handler returned."""
        self.outside_range = 0
        """Records of aggregates that were left out, see ``Reading.hash_range``."""
        self.waiting = 0
        """Records in the channel, not started; without those whose key is set aside."""
        self._lock = threading.Lock()
        self._went_on: deque[tuple[HeldRecord, HeldRecord]] = deque()
        """What workers did without the lock: handled the one, started the other."""
        self._bounds = bounds
        self._clock_s = clock_s
        self._key_of = key_of
        self._lanes = tuple(Lane() for _ in range(lanes))
        self._width = width
        self._ready: deque[Lane] = deque()
        """Lanes with something to start, in the order of their turns."""
        self._idle: deque[Callable[[], None]] = deque()
        """Wakes a worker each."""
        self.stopped = False
        """Whether nothing starts any more."""
        self._turns: deque[Reading] = deque()
        """Shards with a backlog, in the order of their turns."""
        self._asking: dict[Reading, int] = {}
        """Whose readers wait until they may ask for more, and how many bytes that may bring."""
        self._ahead_bytes = 0
        """What ``read_ahead_bytes`` bounds."""
        self._short_of_bytes = False
        """A reader waits because of that bound."""
        self._aside: dict[str | HeldRecord, deque[HeldRecord]] = {}
        """Keys that failed: first the record that did, then what came up behind it, perhaps of
        other shards."""
        self._refill_at = bounds.channel_records // 2

    # --- for readers ------------------------------------------------------------------------

    def has_room(self, reading: Reading, expected_bytes: int = 0) -> bool:
        """Reserves room for what the reader's next read may bring: ``offer`` has to follow, also if
        nothing came. Without room the reading is notified once there may be some."""
        with self._lock:
            self._catch_up()
            self._expect(reading, 0)
            self._asking[reading] = expected_bytes
            if not self._wants_more(reading):
                # As long as there is a backlog, ``_fill`` tells.
                reading.watched = reading.watched or not reading.backlog
                return False
            del self._asking[reading]
            self._expect(reading, expected_bytes)
            return True

    def is_full(self, reading: Reading) -> bool:
        """Whether the shard has reached its bound on what is not settled."""
        bounds = self._bounds
        return (
            len(reading.arrived) >= bounds.unsettled_records
            or reading.unsettled_bytes >= bounds.unsettled_bytes
        )

    def offer(
        self, reading: Reading, records: Sequence[ServiceRecord | HeldRecord], size_bytes: int
    ) -> None:
        """A reader has read these, in stream order."""
        with self._lock:
            self._catch_up()
            self._expect(reading, 0)
            if records and not reading.halted:
                if not reading.backlog:
                    self._turns.append(reading)
                reading.backlog.extend(records)
                self._ahead_bytes += size_bytes
                self._make_room(reading)
                self._fill()
                self._wake()
            if self._short_of_bytes:
                self._short_of_bytes = False
                for each in list(self._asking):
                    if self._wants_more(each):
                        self._tell(each)

    def end(self, reading: Reading) -> None:
        """The shard has no more records than what was offered."""
        with self._lock:
            reading.ended = True

    def has_ended(self, reading: Reading) -> bool:
        """Whether the shard has ended and everything in it is settled; if not, the reading is
        notified later."""
        with self._lock:
            self._catch_up()
            reading.watched = reading.watched or not reading.backlog
            return reading.ended and not (reading.arrived or reading.backlog or reading.halted)

    # --- for workers ------------------------------------------------------------------------

    def take(
        self, done: HeldRecord | None = None, wake: Callable[[], None] | None = None
    ) -> HeldRecord | None:
        """What a worker starts now. ``done``: what its handler has just returned from. With None
        nothing may start: ``wake`` is called once that has changed."""
        if done is not None and (found := self._next_in_lane(done)) is not None:
            return found
        # Threads that block here queue up behind one that was interrupted, and from then on take
        # turns at each record: three times the cost.
        while not self._lock.acquire(blocking=False):
            sleep(0)
        try:
            self._catch_up()
            lane = None
            if done is not None:
                self.handled += 1
                self._settle(done)
                lane = done.lane
            found = self._next(lane)
            if found is None and wake is not None:
                if self.stopped:
                    wake()
                elif wake not in self._idle:
                    self._idle.append(wake)
            return found
        finally:
            self._lock.release()

    def settle(self, *records: HeldRecord, handled: bool = False) -> None:
        """Done with what was taken: ``handled``, dropped or parked."""
        with self._lock:
            self._catch_up()
            self.handled += len(records) * handled
            for record in records:
                self._settle(record)
                self._leave_lane(record)
            self._wake()

    def set_aside(self, record: HeldRecord) -> None:
        """What was taken is to start again, after ``resume``; until then its key waits."""
        with self._lock:
            self._catch_up()
            if record.reading.halted:
                self._release(record)
            else:
                record.state = "backing off"
                self._aside.setdefault(_name(record), deque((record,)))
                self._leave_lane(record)
            self._wake()

    def resume(self, record: HeldRecord) -> None:
        with self._lock:
            if record.state == "backing off":
                self._let_out(record)
                self._wake()

    def release(self, record: HeldRecord) -> None:
        """What was taken will not be settled here."""
        with self._lock:
            self._release(record)
            self._wake()

    def may_start(self, record: HeldRecord) -> bool:
        """Whether what was taken a while ago may still start."""
        reading = record.reading
        with self._lock:
            if reading.closed or (reading.halted and record not in _to_finish(reading)):
                return False
            return self._clock_s() < reading.deadline_s

    def joins_its_key(self, record: HeldRecord) -> bool:
        """Puts what was taken, but not started, behind its key if that is set aside; says whether
        it was."""
        with self._lock:
            behind = self._aside.get(_name(record))
            if behind is None or behind[0] is record:
                return False
            if record.reading.halted:
                self._release(record)
            else:
                record.state = "waiting"
                self._leave_lane(record)
                behind.append(record)
            return True

    def behind(self, record: HeldRecord, most: int) -> list[HeldRecord]:
        """What waits behind a running record, of its key and its shard, oldest first; it goes on
        waiting."""
        with self._lock:
            arrived = () if record.key is None else record.reading.arrived
            mine = [x for x in arrived if x.state == "waiting" and x.key == record.key]
            return mine[:most]

    def stop(self) -> None:
        """Nothing starts any more."""
        with self._lock:
            self.stopped = True
            while self._idle:
                self._idle.popleft()()

    # --- for the keeper of the lease --------------------------------------------------------

    def moved_past(self, reading: Reading, place: tuple[str, int]) -> tuple[str, int] | None:
        """The mark, if it is elsewhere; if not, the reading is notified once it moves."""
        with self._lock:
            self._catch_up()
            if reading.closed or reading.mark in (None, place):
                reading.watched = True
                return None
            return reading.mark

    def halt(self, reading: Reading) -> None:
        """Nothing more is read, and nothing starts but what arrived before something that has
        started: without that the next owner would deliver what has started a second time."""
        with self._lock:
            self._catch_up()
            if not reading.halted:
                reading.halted = True
                self._drop_backlog(reading)
                self._forget(reading, _to_finish(reading))
                self._wake()

    def is_idle(self, reading: Reading) -> bool:
        """Whether nothing of a halted reading runs or is going to start; if not, it is notified
        later."""
        with self._lock:
            self._catch_up()
            reading.watched = True
            return all(each.state in ("settled", "abandoned") for each in reading.arrived)

    def close(self, reading: Reading, *, lost: bool = False) -> None:
        """Nothing of it starts any more, and what still runs moves no mark."""
        with self._lock:
            self._catch_up()
            self._close(reading, lost=lost)
            self._wake()

    @property
    def keys_aside(self) -> int:
        """Keys that wait for their next attempt."""
        return len(self._aside)

    # --- inside: from the backlogs into the lanes -------------------------------------------

    def _expect(self, reading: Reading, size_bytes: int) -> None:
        self._ahead_bytes += size_bytes - reading.expected_bytes
        reading.expected_bytes = size_bytes

    def _wants_more(self, reading: Reading) -> bool:
        if len(reading.backlog) >= self._bounds.read_ahead_records or self.is_full(reading):
            return False
        ahead_bytes, expected_bytes = self._ahead_bytes, self._asking[reading]
        if ahead_bytes and ahead_bytes + expected_bytes > self._bounds.read_ahead_bytes:
            self._short_of_bytes = True
            return False
        return True

    def _fill(self) -> bool:
        """Gives every shard with a backlog its fair share of the channel, by turns; returns
        whether there is something to start."""
        turns, places = self._turns, self._bounds.channel_records
        passed_over = 0
        while passed_over < len(turns) and self.waiting < places:
            reading = turns[0]
            count = min(
                places - self.waiting,
                max(1, places // len(turns)) - reading.waiting,
                self._bounds.unsettled_records - len(reading.arrived) + reading.taken_back,
            )
            entered = self._admit(reading, count) if count > 0 else 0
            passed_over = 0 if entered else passed_over + 1
            if reading.backlog:
                turns.rotate(-1)
            else:
                turns.popleft()
                reading.watched = reading.watched or reading.ended or reading in self._asking
            if reading in self._asking and self._wants_more(reading):
                self._tell(reading)
            if reading.ended and not (reading.backlog or reading.arrived):
                self._tell(reading)  # what was left had been handled before
        return bool(self._ready)

    def _admit(self, reading: Reading, most: int) -> int:
        """Lets up to so many records of a backlog enter; returns how many did. Each is registered
        before anything else happens to it, and leaves the backlog only then."""
        backlog, arrived, key_of = reading.backlog, reading.arrived, self._key_of
        lanes, count, width = self._lanes, len(self._lanes), self._width
        lane, entered, size_bytes = lanes[0], 0, 0
        while backlog and entered < most:
            first = backlog[0]
            if type(first) is HeldRecord:
                record = first
            elif reading.skip_through is not None or first["Data"].startswith(MAGIC):
                made = self._apart(reading, first)
                backlog.popleft()
                backlog.extendleft(reversed(made))
                continue
            else:
                record = HeldRecord(reading, first)
            if record.state == "read":
                arrived.append(record)
            else:
                reading.taken_back -= 1
            record.state = "waiting"
            backlog.popleft()
            if key_of is not None:
                record.key = _key(key_of, record)
            if count > 1:  # a record without a key has no order: any lane will do
                name = record.sequence_number if record.key is None else record.key
                lane = lanes[crc32(name.encode("utf-8", "surrogatepass")) % count]
            record.lane = lane
            lane.queue.append(record)
            if lane.running < width and not lane.listed:
                self._list(lane)
            entered += 1
            size_bytes += record.size_bytes
        reading.waiting += entered
        reading.unsettled_bytes += size_bytes
        self.waiting += entered
        self._ahead_bytes -= size_bytes
        return entered

    def _apart(self, reading: Reading, raw: ServiceRecord) -> list[HeldRecord]:
        """The records of an aggregate, or the plain one; without what a reader that started at a
        checkpoint reads again."""
        inner = aggregate.unpack(raw["Data"])
        if inner is None:
            made = [HeldRecord(reading, raw)]
        else:
            made = [
                HeldRecord(
                    reading, {**raw, "PartitionKey": user.partition_key, "Data": user.data}, n
                )
                for n, user in enumerate(inner)
                if _is_inside(reading, user)
            ]
            self.outside_range += len(inner) - len(made)
        through = reading.skip_through
        if through is not None:
            number = int(raw["SequenceNumber"])
            made = [each for each in made if (number, each.sub_sequence_number) > through]
            if made:
                reading.skip_through = None
        return made

    def _make_room(self, newcomer: Reading) -> None:
        """Takes back, for ``_fill`` to give out anew, what others have beyond their share, if a
        shard does not find its own free: a blocked handler of one must not keep out another."""
        places = self._bounds.channel_records
        holders = Counter(each.reading for lane in self._lanes for each in tuple(lane.queue))
        share = max(1, places // len({newcomer, *holders, *self._turns}))
        if newcomer.waiting + places - self.waiting >= share:
            return
        for reading, count in holders.items():
            if count > share and reading is not newcomer:
                if not reading.backlog:
                    self._turns.append(reading)
                back = self._take_out(reading, lambda _: True)
                reading.backlog.extendleft(reversed(back))
                reading.taken_back += len(back)
                size_bytes = sum(each.size_bytes for each in back)
                reading.unsettled_bytes -= size_bytes
                self._ahead_bytes += size_bytes

    # --- inside: starting and settling ------------------------------------------------------

    def _next_in_lane(self, done: HeldRecord) -> HeldRecord | None:
        """The short cut for a worker that goes on in its lane while nobody waits for anything:
        without the lock, which costs as much as the rest. Whoever has the lock next catches up.

        A reading that is halted at this very moment may not know of the start: then its next owner
        starts the record, too.
        """
        queue, others_wait = done.lane.queue, self._aside or self._idle or done.reading.watched
        if not queue or others_wait or self.stopped or self._width > 1:
            return None
        try:
            found = queue.popleft()
        except IndexError:  # taken out just now
            return None
        if self._clock_s() >= found.reading.deadline_s:
            queue.appendleft(found)
            return None
        found.state = "running"
        self._went_on.append((done, found))
        return found

    def _catch_up(self) -> None:
        """Called with the lock, before anybody looks at what is settled."""
        went_on, count, readings = self._went_on, 0, set()
        while went_on:
            done, found = went_on.popleft()
            done.state = "settled"
            found.reading.waiting -= 1
            readings.add(done.reading)
            count += 1
        self.waiting -= count
        self.handled += count
        for each in readings:
            self._advance(each)

    def _list(self, lane: Lane) -> None:
        if lane.running < self._width and (lane.queue or lane.returning):
            lane.listed = True
            self._ready.append(lane)

    def _wake(self) -> None:
        """One worker, if there is something to start; it wakes the next one."""
        if self._idle and (self._ready or self._turns):
            self._idle.popleft()()

    def _next(self, lane: Lane | None) -> HeldRecord | None:
        """``lane``: where the worker has its place, and goes on if it can."""
        if self._turns and self.waiting <= self._refill_at:
            self._fill()
        while not self.stopped:
            if lane is None:
                if not (self._ready or (self._turns and self._fill())):
                    return None
                lane = self._ready.popleft()
                lane.listed = False
                lane.running += 1
            if lane.returning:
                record = lane.returning.popleft()
            elif lane.queue:
                record = lane.queue.popleft()
                record.reading.waiting -= 1
                self.waiting -= 1
                if self._aside and (behind := self._aside.get(_name(record))) is not None:
                    behind.append(record)
                    continue
            else:
                lane.running -= 1
                lane = None
                continue
            if self._clock_s() >= record.reading.deadline_s:
                record.state = "abandoned"
                self._close(record.reading, lost=True)
                continue
            record.state = "running"
            if lane.running < self._width and not lane.listed:
                self._list(lane)
            if self._idle and self._ready:
                self._wake()
            return record
        return None

    def _settle(self, record: HeldRecord) -> None:
        record.state = "settled"
        if self._aside:
            self._let_next_out(record)
        self._advance(record.reading)

    def _advance(self, reading: Reading) -> None:
        """The mark passes all that is settled in a row."""
        if reading.closed:
            return
        arrived, passed = reading.arrived, None
        while arrived and arrived[0].state == "settled":
            passed = arrived.popleft()
            reading.unsettled_bytes -= passed.size_bytes
        if passed is not None:
            reading.mark = passed.place
        if reading.watched and (
            passed is not None
            or reading.halted
            or (reading in self._asking and self._wants_more(reading))
        ):
            self._tell(reading)

    def _leave_lane(self, record: HeldRecord) -> None:
        lane = record.lane
        lane.running -= 1
        if not lane.listed:
            self._list(lane)

    def _tell(self, reading: Reading) -> None:
        reading.watched = False
        self._asking.pop(reading, None)
        reading.notify()

    # --- inside: keys that failed -----------------------------------------------------------

    def _let_out(self, record: HeldRecord) -> None:
        """The first of a key that was set aside may start."""
        record.state = "waiting"
        record.lane.returning.append(record)
        if not record.lane.listed:
            self._list(record.lane)

    def _let_next_out(self, record: HeldRecord) -> None:
        """The first of a key that was set aside is done with: what waits behind it may start."""
        name = _name(record)
        behind = self._aside.get(name)
        if behind is None or behind[0] is not record:
            return
        behind.popleft()
        if behind:
            self._let_out(behind[0])
        else:
            del self._aside[name]

    # --- inside: the end of a reading -------------------------------------------------------

    def _release(self, record: HeldRecord) -> None:
        """The mark will not pass it, so whatever arrived later will be read again: of a halted
        reading none of that needs to start."""
        reading = record.reading
        record.state = "abandoned"
        self._leave_lane(record)
        self._let_next_out(record)
        if reading.halted:
            self._forget(reading, _to_finish(reading))
        self._tell(reading)

    def _close(self, reading: Reading, *, lost: bool) -> None:
        reading.lost = reading.lost or lost
        if not reading.closed:
            reading.closed = reading.halted = True
            self._drop_backlog(reading)
            self._forget(reading, ())
            self._tell(reading)

    def _drop_backlog(self, reading: Reading) -> None:
        self._expect(reading, 0)
        if reading.backlog:
            self._turns.remove(reading)
        for each in reading.backlog:
            self._ahead_bytes -= _size(each)
            if type(each) is HeldRecord:
                each.state = "abandoned"
        reading.backlog.clear()

    def _forget(self, reading: Reading, kept: Collection[HeldRecord]) -> None:
        """Nothing else of a reading starts."""
        gone = self._take_out(reading, lambda each: each not in kept)
        for name, behind in list(self._aside.items()):
            first = behind[0]
            out = [x for x in behind if x.reading is reading and x not in kept]
            out = [x for x in out if x.state != "running"]
            for each in out:
                behind.remove(each)
            if first in out and first in first.lane.returning:
                first.lane.returning.remove(first)
            if not behind:
                del self._aside[name]
            elif behind[0] is not first:
                self._let_out(behind[0])
            gone += out
        for each in gone:
            each.state = "abandoned"
        while reading.arrived and reading.arrived[-1].state == "abandoned":
            reading.arrived.pop()  # as if it had never been read

    def _take_out(self, reading: Reading, chosen: Callable[[HeldRecord], bool]) -> list[HeldRecord]:
        """Takes records of a reading that wait for their first start out of the lanes; returns
        them in stream order."""
        out = set()
        for lane in self._lanes:
            queue = _emptied(lane.queue)  # its worker takes from it without the lock
            out |= (mine := {each for each in queue if each.reading is reading and chosen(each)})
            lane.queue.extend(each for each in queue if each not in mine)
        reading.waiting -= len(out)
        self.waiting -= len(out)
        return [each for each in reading.arrived if each in out]


def _emptied(queue: deque[HeldRecord]) -> list[HeldRecord]:
    found = []
    with suppress(IndexError):
        while True:
            found.append(queue.popleft())
    return found


def _is_inside(reading: Reading, user: aggregate.UserRecord) -> bool:
    """As the Kinesis Client Library decides it (``AggregatorUtil``)."""
    if reading.hash_range is None:
        return True
    first, last = reading.hash_range
    if user.explicit_hash_key is not None:
        return first <= int(user.explicit_hash_key) <= last
    digest = md5(user.partition_key.encode(), usedforsecurity=False).digest()
    return first <= int.from_bytes(digest, "big") <= last


def _key(key_of: KeyOf, record: Record) -> str | None:
    try:
        found = key_of(record)
    except Exception:  # the worker asks again, and then it is the record that fails
        return None
    return found if isinstance(found, str) else None


def _to_finish(reading: Reading) -> set[HeldRecord]:
    """All that arrived before something that has started; nothing behind a record that will not be
    settled here, which holds back the mark anyway."""
    found: set[HeldRecord] = set()
    before: list[HeldRecord] = []
    for each in reading.arrived:
        if each.state in ("abandoned", "backing off"):
            break
        before.append(each)
        if each.state != "waiting":
            found.update(before)
            before.clear()
    return found


def _size(each: ServiceRecord | HeldRecord) -> int:
    return each.size_bytes if type(each) is HeldRecord else len(each["Data"])


def _name(record: HeldRecord) -> str | HeldRecord:
    return record if record.key is None else record.key
