"""One shard and its readers in virtual time: the same arguments give the same run, to the last bit.

Records arrive; whoever shares the shard's five GetRecords calls a second takes turns; enhanced
fan-out pushes without asking anybody; then batches form and are handled. Delays and polls are those
of the local service, fitted to Round 1 of the published measurement; limits are the documented
quotas; retries are botocore's own.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from random import Random
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from shardlane_lab.aws.mapping import PollTiming
from shardlane_lab.experiment.file import MAPPING_KINDS
from shardlane_lab.experiment.record import Kind
from shardlane_lab.experiment.retries import RETRY_CALIBRATIONS, RetryingClient, RetryRules
from shardlane_lab.kinesis.limiters import limiter
from shardlane_lab.kinesis.limits import Delays, Limits

Times = NDArray[np.float64]
"""Milliseconds from the first scheduled send, one for each record in stream order."""

MAX_EVENT_BYTES = 6 * 1024 * 1024
"""Of one invocation's event (Lambda quotas: invocation payload, synchronous)."""
ENVELOPE_BYTES = 564
"""Of a record in the event, beside its data in base64."""
SETTLE_MS = 1_000.0
"""After the last send the model looks this often whether everybody has everything …"""
GIVE_UP_MS = 1_800_000.0
"""… and half an hour later it waits no longer."""


# --- what goes in -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardLoad:
    """What one shard is sent."""

    rate_per_s: float
    seconds: float
    record_bytes: int = 100
    keys: int = 10
    """Partition keys, used in turn."""
    pattern: Literal["steady", "poisson"] = "steady"
    producer: Literal["one-by-one", "many"] = "one-by-one"
    """``one-by-one``: a put starts when the one before it has ended, as in the published run."""
    schedule_ms: tuple[float, ...] | None = None
    """Ascending send times, for a load that follows neither pattern."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reader:
    """One consumer of the shard."""

    label: str
    kind: Kind
    interval_ms: float = 200.0
    """Of a boto3 poller: the pause after each call."""
    handler_ms: float = 0.0
    """For one record."""
    workers: int = 1
    """Records handled at once: in one batch (Lambda) or in one process (boto3), by key."""
    batch_size: int = 100
    window_ms: float = 0.0
    parallelization: int = 1
    """Of an event source mapping, as the two above."""

    @property
    def shares_reads(self) -> bool:
        """Whether it uses the shard's five GetRecords calls a second."""
        return self.kind in ("boto3-get-records", "lambda-standard")

    @property
    def is_mapping(self) -> bool:
        return self.kind in MAPPING_KINDS


@dataclass(frozen=True, slots=True, kw_only=True)
class Parameters:
    """What the model assumes about the service and the SDK."""

    label: str
    """Of the calibration, as reports name it."""
    delays: Delays = field(default_factory=Delays.measured)
    limits: Limits = field(default_factory=Limits)
    polling: PollTiming = field(default_factory=PollTiming.measured)
    """Of a standard mapping."""
    retries: RetryRules = field(default_factory=RetryRules)
    rejected_poll_s: float = 1.0
    """With several standard mappings on a shard a poll can be refused; the next one comes after a
    uniform pause of at most this. AWS documents no number: an assumption."""
    function_overhead_ms: float = 5.0
    """Duration of an invocation apart from the handler's own time: an assumption, which the
    published latencies do not depend on."""
    reading_before_ms: float = 3000.0
    """Every reader polls for so long before the first record is sent, as in the published run."""


H0 = Parameters(label="H0")
"""botocore's backoff as it is written."""

H1 = replace(H0, label="H1", retries=RETRY_CALIBRATIONS["H1"])
"""Backoff 1.29 times as long: found with Round 2 in view, and nothing in botocore explains it. A
calibration, not a mechanism."""

CALIBRATIONS = {each.label: each for each in (H0, H1)}


# --- what comes out ---------------------------------------------------------------------------


def _none() -> Times:
    return np.empty(0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """One reader's side. By-record arrays may be shorter than the stream: the rest was not received
    before the model gave up waiting."""

    reader: Reader
    received_ms: Times
    done_ms: Times
    batch: NDArray[np.int64]
    """For each record, the size of the batch in which it was received."""
    quota_lowest: int | None = None
    """The fewest retry tokens that a boto3 poller had at any time."""
    answered_ms: Times = field(default_factory=_none)
    """GetRecords calls that the service answered …"""
    refused_ms: Times = field(default_factory=_none)
    """… and refused. Empty for enhanced fan-out."""
    surfaced_ms: Times = field(default_factory=_none)
    """Throttles that got past boto3's retries."""
    invoked_ms: Times = field(default_factory=_none)
    """Invocations of a mapping, in order, with …"""
    iterator_age_ms: Times = field(default_factory=_none)
    """… the age of the batch's oldest record, and …"""
    duration_ms: Times = field(default_factory=_none)


@dataclass(frozen=True, slots=True, kw_only=True)
class Arrivals:
    seq: NDArray[np.int64]
    """The producer's number for each record."""
    scheduled_ms: Times
    sent_ms: Times
    written_ms: Times
    """Never goes back: this is the order of the stream."""
    arrival_ms: Times
    """``ApproximateArrivalTimestamp``: whole milliseconds."""
    visible_ms: Times
    """From when GetRecords returns the record."""
    keys: NDArray[np.int64]


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardRun:
    load: ShardLoad
    arrivals: Arrivals
    readings: tuple[Reading, ...]
    """In the order of the readers."""

    def latency_ms(self, reading: Reading) -> Times:
        """Arrival to receipt, by record."""
        return reading.received_ms - self.arrivals.arrival_ms[: len(reading.received_ms)]

    def handled_ms(self, reading: Reading) -> Times:
        """Arrival to the end of handling, by record."""
        return reading.done_ms - self.arrivals.arrival_ms[: len(reading.done_ms)]

    def missing(self, reading: Reading) -> int:
        return len(self.arrivals.arrival_ms) - len(reading.received_ms)

    def per_minute(self, times_ms: Times) -> float:
        """How many of ``times_ms`` fall into a minute of sending, on average."""
        within = np.count_nonzero((times_ms >= 0) & (times_ms < self.load.seconds * 1000))
        return float(within) * 60.0 / self.load.seconds


def simulate_shard(
    load: ShardLoad, readers: Sequence[Reader], parameters: Parameters, seed: int
) -> ShardRun:
    rng = np.random.default_rng([seed, 0])
    came = _arrivals(load, parameters.delays, rng)
    reads = _read_in_turns(load, came, readers, parameters, seed)
    readings = []
    for reader in readers:
        log = reads.get(reader.label)
        ready_ms = _pushed_ms(reader, came, parameters.delays, rng) if log is None else log.ready_ms
        handle = _invoked if reader.is_mapping else _looped
        reading = handle(reader, load, came, ready_ms, parameters, rng)
        if log is not None:
            reading = replace(
                reading,
                answered_ms=np.array(log.answered_ms),
                refused_ms=np.array(log.refused_ms),
                surfaced_ms=np.array(log.surfaced_ms),
                quota_lowest=log.quota_lowest,
            )
        readings.append(reading)
    return ShardRun(load=load, arrivals=came, readings=tuple(readings))


# --- arrivals ---------------------------------------------------------------------------------


def _arrivals(load: ShardLoad, delays: Delays, rng: np.random.Generator) -> Arrivals:
    """The same for every reader of the shard. Records are scheduled evenly spaced, or as a Poisson
    process over the same time."""
    count = round(load.rate_per_s * load.seconds)
    scheduled_ms = np.arange(count, dtype=np.float64) * 1000.0 / load.rate_per_s
    if load.schedule_ms is not None:
        count, scheduled_ms = len(load.schedule_ms), np.array(load.schedule_ms)
    elif load.pattern == "poisson":
        count = rng.poisson(load.rate_per_s * load.seconds)
        scheduled_ms = np.sort(rng.random(count) * load.seconds * 1000.0)
    put_ms = np.full(count, float(delays.put_base_ms))
    if delays.put_median_ms:
        put_ms += rng.lognormal(math.log(delays.put_median_ms), delays.put_sigma, count)
    sent_ms, seq = scheduled_ms, np.arange(count)
    if load.producer == "one-by-one":  # late where the puts before took longer than the schedule
        before_ms = np.concatenate(([0.0], np.cumsum(put_ms)[:-1])) if count else put_ms
        sent_ms = np.maximum.accumulate(scheduled_ms - before_ms) + before_ms
    written_ms = sent_ms + put_ms
    if load.producer == "many":
        seq = np.argsort(written_ms, kind="stable")
        written_ms = written_ms[seq]
    visible_ms = written_ms + delays.visibility_base_ms
    if delays.visibility_mean_ms:
        visible_ms = visible_ms + rng.exponential(delays.visibility_mean_ms, count)
    return Arrivals(
        seq=seq,
        scheduled_ms=scheduled_ms[seq],
        sent_ms=sent_ms[seq],
        written_ms=written_ms,
        arrival_ms=np.floor(written_ms),
        visible_ms=np.maximum.accumulate(visible_ms),
        keys=seq % load.keys,
    )


def _pushed_ms(reader: Reader, came: Arrivals, delays: Delays, rng: np.random.Generator) -> Times:
    """When enhanced fan-out hands over a record: drawn, as nobody else's reading changes it."""
    count = len(came.written_ms)
    delay_ms = np.full(count, float(delays.push_base_ms))
    if delays.push_spread_ms:
        delay_ms += rng.uniform(0.0, delays.push_spread_ms, count)
    if delays.push_sigma_ms:
        delay_ms += rng.normal(0.0, delays.push_sigma_ms, count)
    if reader.kind == "boto3-efo":
        delay_ms += delays.push_client_ms
        late = rng.random(count) < delays.push_client_tail_share
        delay_ms += late * rng.exponential(delays.push_client_tail_mean_ms or 1.0, count)
    return np.maximum.accumulate(came.written_ms + np.maximum(delay_ms, 0.0))


# --- readers that share the shard's reads -----------------------------------------------------


class _Gate:
    """The shard's read limits, shared by all readers. A call is refused while the bytes of earlier
    answers are not paid for: an answer of 10 MiB holds up the next five seconds (GetRecords, API
    Reference)."""

    def __init__(self, limits: Limits, most_bytes: float) -> None:
        """``most_bytes``: what all readers together can ever read."""
        self.calls = limits.get_records_limiter()
        rate = limits.read_bytes_per_s
        self._bytes = limiter(rate) if rate is not None and most_bytes > rate else None

    def take(self, now_ms: float) -> bool:
        """Whether a call passes; one that does is charged."""
        if self._bytes is not None and not self._bytes.allows(now_ms, 0.0):
            return False
        if not self.calls.allows(now_ms, 1.0):
            return False
        self.calls.charge(now_ms, 1.0)
        return True

    def answered(self, now_ms: float, size_bytes: float) -> None:
        if self._bytes is not None:
            self._bytes.charge(now_ms, size_bytes)


class _Log:
    """What one reader has read of the shard, and each call it made."""

    def __init__(self, visible_ms: Sequence[float], limit: int) -> None:
        """``limit``: records that one answer holds at most."""
        self._visible_ms = visible_ms
        self._limit = limit
        self._ends = [0]
        self._received_ms: list[float] = []
        self.answered_ms: list[float] = []
        self.refused_ms: list[float] = []
        self.surfaced_ms: list[float] = []
        self.quota_lowest: int | None = None

    def answer(self, now_ms: float, received_ms: float) -> int:
        """How many records it has."""
        start = self._ends[-1]
        end = bisect_right(self._visible_ms, now_ms, start)
        if end - start > self._limit:
            end = start + self._limit
        self._ends.append(end)
        self.answered_ms.append(now_ms)
        self._received_ms.append(received_ms)
        return end - start

    @property
    def complete(self) -> bool:
        return self._ends[-1] == len(self._visible_ms)

    def behind(self, now_ms: float) -> bool:
        """Whether a record is visible that the last answer left out."""
        return not self.complete and self._visible_ms[self._ends[-1]] <= now_ms

    @property
    def ready_ms(self) -> Times:
        """For every record that was read, when it was received."""
        return np.repeat(np.array(self._received_ms), np.diff(np.array(self._ends)))


def _read_in_turns(
    load: ShardLoad,
    came: Arrivals,
    readers: Sequence[Reader],
    parameters: Parameters,
    seed: int,
) -> dict[str, _Log]:
    """Runs everybody who calls GetRecords on the shard, until all have read everything: whoever is
    due next acts, and says when it is due again."""
    sharing = [reader for reader in readers if reader.shares_reads]
    limits, visible_ms = parameters.limits, came.visible_ms.tolist()
    gate = _Gate(limits, len(visible_ms) * load.record_bytes * len(sharing))
    most = max(1, min(limits.records_per_read, limits.bytes_per_read // load.record_bytes))
    logs = {reader.label: _Log(visible_ms, most) for reader in sharing}
    alone = sum(reader.kind == "lambda-standard" for reader in sharing) == 1
    start = Random(f"{seed}:start")
    due = []
    for number, reader in enumerate(sharing, start=1):
        at_ms = start.random() * 1000.0 - parameters.reading_before_ms
        rest = (logs[reader.label], gate, parameters, load.record_bytes, Random(f"{seed}:{number}"))
        if reader.kind == "lambda-standard":
            calls = _mapping_polls(at_ms, alone, *rest)
        else:
            calls = _loop_polls(at_ms, reader.interval_ms, *rest)
        due.append((next(calls), number, calls))
    heapq.heapify(due)
    end_ms = load.seconds * 1000.0
    give_up_ms = end_ms + GIVE_UP_MS
    while due:
        while due[0][0] < end_ms:
            _, number, calls = due[0]
            heapq.heapreplace(due, (next(calls), number, calls))
        if end_ms >= give_up_ms or all(log.complete for log in logs.values()):
            break
        end_ms += SETTLE_MS
    return logs


def _loop_polls(
    at_ms: float,
    interval_ms: float,
    log: _Log,
    gate: _Gate,
    parameters: Parameters,
    record_bytes: int,
    random: Random,
) -> Iterator[float]:
    """A loop on boto3: GetRecords with standard retries, then a pause. Yields when the next call
    reaches the service; half of its round trip comes before and half after."""
    delays, uniform = parameters.delays, random.random
    client = RetryingClient(parameters.retries, uniform)
    log.quota_lowest = client.quota
    low_ms = delays.get_records_low_ms / 2.0
    spread_ms = delays.get_records_high_ms / 2.0 - low_ms
    while True:
        yield at_ms
        half_ms = low_ms + spread_ms * uniform()
        back_ms = at_ms + half_ms
        pause_ms = interval_ms
        if gate.take(at_ms):
            client.succeeded()
            gate.answered(at_ms, log.answer(at_ms, back_ms) * record_bytes)
        else:
            log.refused_ms.append(at_ms)
            before_retry_ms = client.refused()
            log.quota_lowest = min(log.quota_lowest, client.quota)
            if before_retry_ms is None:
                log.surfaced_ms.append(back_ms)
            else:
                pause_ms = before_retry_ms
        at_ms = back_ms + pause_ms + half_ms


def _mapping_polls(
    at_ms: float,
    alone: bool,
    log: _Log,
    gate: _Gate,
    parameters: Parameters,
    record_bytes: int,
    random: Random,
) -> Iterator[float]:
    """The polls of a standard event source mapping.

    Alone on a shard it counts against the calls and is never refused: the published run shows no
    sign of a refused poll. Several on one shard must share, and then a poll can be refused.
    """
    delay_ms = (parameters.delays.get_records_low_ms + parameters.delays.get_records_high_ms) / 4.0
    while True:
        yield at_ms
        if alone:
            gate.calls.charge(at_ms, 1.0)
        elif not gate.take(at_ms):
            log.refused_ms.append(at_ms)
            at_ms += 1.0 + random.random() * parameters.rejected_poll_s * 1000.0
            continue
        gate.answered(at_ms, log.answer(at_ms, at_ms + delay_ms) * record_bytes)
        at_ms += parameters.polling.next_s(log.behind(at_ms), random) * 1000.0


# --- handling ---------------------------------------------------------------------------------


def records_per_batch(batch_size: int, record_bytes: int) -> int:
    """The batch size, or what 6 MB of event hold if that is less; at least 1."""
    return max(1, min(batch_size, MAX_EVENT_BYTES // event_bytes(record_bytes)))


def event_bytes(record_bytes: int) -> int:
    """The size of one record in a Lambda event, where its data is base64-encoded."""
    return -(-record_bytes // 3) * 4 + ENVELOPE_BYTES


def _invoked(
    reader: Reader,
    load: ShardLoad,
    came: Arrivals,
    ready_ms: Times,
    parameters: Parameters,
    rng: np.random.Generator,
) -> Reading:
    """Batches of a mapping, in as many lanes as ParallelizationFactor says. Reading goes on
    meanwhile, so a slow handler makes records wait here and nowhere else."""
    before_ms = parameters.polling.before_invoke_s * 1000.0 if reader.shares_reads else 0.0
    most = records_per_batch(reader.batch_size, load.record_bytes)
    count = len(ready_ms)
    received_ms, done_ms = np.empty(count), np.empty(count)
    batch = np.empty(count, dtype=np.int64)
    invoked = [np.empty((0, 3))]
    for lane in _lanes(reader.parallelization, load, came, count, rng):
        made = _batches(ready_ms[lane].tolist(), reader, most, before_ms, parameters)
        first, at_ms, end_ms = made.T
        size = np.diff(first, append=len(lane)).astype(np.int64)
        received_ms[lane] = np.repeat(at_ms, size)
        batch[lane] = np.repeat(size, size)
        turn = (np.arange(len(lane)) - np.repeat(first, size)) // reader.workers + 1
        done_ms[lane] = received_ms[lane] + turn * reader.handler_ms
        age_ms = at_ms - came.arrival_ms[lane[first.astype(np.int64)]]
        invoked.append(np.column_stack((at_ms, age_ms, end_ms - at_ms)))
    together = np.concatenate(invoked)
    together = together[np.argsort(together[:, 0], kind="stable")]
    return Reading(
        reader=reader,
        received_ms=received_ms,
        done_ms=done_ms,
        batch=batch,
        invoked_ms=together[:, 0],
        iterator_age_ms=together[:, 1],
        duration_ms=together[:, 2],
    )


def _looped(
    reader: Reader,
    load: ShardLoad,
    came: Arrivals,
    ready_ms: Times,
    parameters: Parameters,
    rng: np.random.Generator,
) -> Reading:
    """A process on boto3 handles one record after the other, or ``workers`` at once by key."""
    done_ms = ready_ms
    if reader.handler_ms:
        done_ms = np.empty(len(ready_ms))
        for lane in _lanes(reader.workers, load, came, len(ready_ms), rng):
            free_ms = float("-inf")
            for position, at_ms in zip(lane.tolist(), ready_ms[lane].tolist(), strict=True):
                free_ms = max(at_ms, free_ms) + reader.handler_ms
                done_ms[position] = free_ms
    _, size = np.unique(ready_ms, return_counts=True)
    return Reading(
        reader=reader, received_ms=ready_ms, done_ms=done_ms, batch=np.repeat(size, size)
    )


def _lanes(
    lanes: int, load: ShardLoad, came: Arrivals, count: int, rng: np.random.Generator
) -> Iterator[NDArray[np.int64]]:
    """The records of each: a key is always in the same one, drawn once, as a hash would."""
    if lanes == 1:
        yield np.arange(count)
        return
    lane = rng.integers(0, lanes, load.keys)[came.keys[:count]]
    yield from (np.flatnonzero(lane == number) for number in np.unique(lane))


def _batches(
    ready_ms: list[float], reader: Reader, most: int, before_ms: float, parameters: Parameters
) -> Times:
    """Of one lane, which has one batch at a time: the place of its first record, when the function
    receives it, and when it is done. Workers share a batch evenly."""
    count, window_ms = len(ready_ms), reader.window_ms
    made: list[tuple[float, float, float]] = []
    position, free_ms = 0, float("-inf")
    while position < count:
        due_ms = ready_ms[position] + window_ms
        full = position + most - 1
        if window_ms and full < count and ready_ms[full] < due_ms:
            due_ms = ready_ms[full]
        start_ms = due_ms if due_ms > free_ms else free_ms
        end = bisect_right(ready_ms, start_ms, position, min(count, position + most))
        turns = -(-(end - position) // reader.workers)
        received_ms = start_ms + before_ms
        free_ms = received_ms + parameters.function_overhead_ms + turns * reader.handler_ms
        made.append((position, received_ms, free_ms))
        position = end
    return np.array(made).reshape(-1, 3)
