"""The statistics of a subscription, and the classes that receive them through ``report_to``."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any, Protocol

from shardlane.support.validation import check_integer, invalid
from shardlane.telemetry import NAMESPACE, embedded, print_line


@dataclass(slots=True)
class Counters:
    """Totals since the start of the run."""

    handled: int = 0
    dropped: int = 0
    parked: int = 0
    redriven: int = 0
    """Parked records that this process handled in a redrive. They also count as ``handled``."""
    retries: int = 0
    failures: int = 0
    """Failed handler calls, including those that were retried."""
    reads: int = 0
    """GetRecords responses and SubscribeToShard events."""
    records_read: int = 0
    bytes_read: int = 0
    throttles: int = 0
    read_errors: int = 0
    """Failed reads, excluding throttled ones."""
    subscribes: int = 0
    leases_taken: int = 0
    leases_lost: int = 0
    leases_handed_over: int = 0
    checkpoints: int = 0
    shards_ended: int = 0
    outside_range: int = 0
    """Aggregated user records that ``filter_by_hash_range`` discarded."""
    gaps: int = 0
    """The number of times that records may have expired from the stream before they were read."""
    recovered: int = 0
    """Records that were handled after a failed attempt."""


@dataclass(frozen=True, slots=True)
class Held:
    """A failing record that blocks its key while it is retried."""

    shard_id: str
    sequence_number: str
    failures: int
    since_s: float
    reason: str


@dataclass(frozen=True, slots=True)
class Undrained:
    """A shard that was released while handlers were still running.

    The records of those handlers are delivered again.
    """

    shard_id: str
    running: int


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of ``Subscription.run``: its totals and the shards that were not drained."""

    counters: Counters
    undrained: tuple[Undrained, ...]

    @property
    def is_clean(self) -> bool:
        """Whether every handler that had started also finished."""
        return not self.undrained


@dataclass(frozen=True, slots=True)
class Health:
    """The result of ``Subscription.health``. Its truth value is that of ``ok``."""

    ok: bool
    reason: str
    """A one-line explanation of the result. It never contains keys, payloads or the handler's
    exception messages."""

    def __bool__(self) -> bool:
        return self.ok


@dataclass(frozen=True, slots=True)
class ShardStats:
    """The statistics of one owned shard."""

    shard_id: str
    lag_ms: float
    """The age of the oldest unsettled record, or how far the shard's reader is behind, whichever is
    larger. The lag keeps growing while reads fail. The age needs a synchronized clock, because a
    slow clock hides it."""
    behind_ms: int
    """``MillisBehindLatest`` of the last response."""
    oldest_sequence_number: str | None
    """The sequence number of the oldest unsettled record. ``oldest_key`` is its partition key."""
    oldest_key: str | None
    unsettled: int
    """The number of records that have entered the lanes but that cannot be checkpointed yet.
    Prefetched records are not counted."""
    running: int
    waiting: int
    """Records that are queued for a handler."""
    checkpoint: str
    checkpoint_age_ms: float
    """How long ago the checkpoint was written, or 0 if no record has arrived after the
    checkpoint."""
    renewed_ms: float
    """How long ago the lease was last written."""
    stall_reason: str | None = None
    """The reason why the shard is stalled, or None. A shard is stalled after one minute without a
    successful read, or five minutes without progress."""


@dataclass(frozen=True, slots=True)
class ParkingStats:
    """Statistics of the application's parking lot, taken at this process's last scheduled
    redrive."""

    parked_keys: int
    resting_keys: int
    """Keys that have failed for 24 hours and are now retried daily."""
    oldest_age_s: float


@dataclass(frozen=True, slots=True)
class Stats:
    """A snapshot of a running subscription, as ``Subscription.stats`` returns it."""

    counters: Counters
    shards: tuple[ShardStats, ...]
    channel_depth: int
    keys_aside: int
    """The number of keys that wait for the next attempt of a record."""
    held: tuple[Held, ...]
    """Failing records that block their keys, oldest first."""
    stalled_ms: float = 0.0
    """How long the worker has been unable to list the shards, or to create or take leases."""
    parking: ParkingStats | None = None
    """The parking lot's statistics. None without a lot, or before the first scheduled redrive."""
    has_failed: bool = False
    """Whether this is the last report of a run that ends with an error."""

    @property
    def lag_ms(self) -> float:
        """The largest lag of any shard, or ``stalled_ms`` if that is larger."""
        return max((self.stalled_ms, *(shard.lag_ms for shard in self.shards)))

    @property
    def latest(self) -> ShardStats | None:
        """The shard with the largest lag."""
        return max(self.shards, key=lambda shard: shard.lag_ms, default=None)


_COUNTERS = {
    "RecordsHandled": "handled",
    "RecordsDropped": "dropped",
    "RecordsParked": "parked",
    "HandlerFailures": "failures",
    "Retries": "retries",
    "RecordsRead": "records_read",
    "BytesRead": "bytes_read",
    "Throttles": "throttles",
    "ReadErrors": "read_errors",
    "LeasesLost": "leases_lost",
    "LeasesTaken": "leases_taken",
    "Checkpoints": "checkpoints",
    "Gaps": "gaps",
    "RecordsOutsideRange": "outside_range",
    "RecordsRedriven": "redriven",
    "RecordsRecovered": "recovered",
}
"""Maps each counter metric to its ``Counters`` field. These metrics are published as the increase
since the previous report. All other metrics are gauges."""
_UNITS = {
    "BytesRead": "Bytes",
    "OldestParkedKeyAge": "Seconds",
    "Lag": "Milliseconds",
    "MillisBehindLatest": "Milliseconds",
    "CheckpointAge": "Milliseconds",
}
"""The CloudWatch unit of each metric that is not a count."""


class StatsSink(Protocol):
    """The interface of ``Subscription(report_to=...)``."""

    def take(self, stats: Stats, now_ms: float) -> None:
        """Receive a report at ``now_ms`` (epoch milliseconds).

        This method runs on the event loop, so it must not block.
        """


class StatsInMemory:
    """Keeps the latest reports, for a health check or a test in the same process.

    Args:
        most: The maximum number of reports to keep.

    Example:
        Pass ``report_to=sink`` to the subscription, and read ``sink.newest`` from any thread.
    """

    def __init__(self, most: int = 60) -> None:
        self.taken: deque[tuple[float, Stats]] = deque(maxlen=check_integer("most", most, 0))
        """Pairs of epoch milliseconds and statistics, oldest first."""

    @property
    def newest(self) -> Stats | None:
        """The latest report, or None before the first one."""
        return self.taken[-1][1] if self.taken else None

    def take(self, stats: Stats, now_ms: float) -> None:
        self.taken.append((now_ms, stats))


class EmbeddedMetricStats:
    """Writes each report as one log line in the CloudWatch embedded metric format.

    Args:
        stream: The value of the ``StreamName`` dimension.
        application: The value of the ``Application`` dimension.
        namespace: The CloudWatch namespace.
        write: Receives each line, without a line ending. The default prints to standard output.
        with_key: Whether to log the partition key of the most delayed record, as a property.

    Raises:
        SettingsError: A dimension or the namespace is empty or is not ASCII.

    Example:
        ``Subscription("orders", report_to=EmbeddedMetricStats("orders", "billing"))``
    """

    def __init__(
        self,
        stream: str,
        application: str,
        *,
        namespace: str = NAMESPACE,
        write: Callable[[str], None] | None = None,
        with_key: bool = False,
    ) -> None:
        names = {"stream": stream, "application": application, "namespace": namespace}
        for name, value in names.items():
            if not (isinstance(value, str) and value and value.isascii()):
                raise invalid(name, "non-empty ASCII text", value)
        self._namespace = namespace
        self._dimensions = {"StreamName": stream, "Application": application}
        self._write = print_line if write is None else write
        self._with_key = with_key
        self._previous_counters = Counters()

    def take(self, stats: Stats, now_ms: float) -> None:
        values, latest = (
            self._take_counter_increases(stats.counters) | _compute_gauges(stats),
            stats.latest,
        )
        properties: dict[str, Any] = {}
        if latest is not None:
            properties["LatestShard"] = latest.shard_id
            properties["OldestSequenceNumber"] = latest.oldest_sequence_number
            if self._with_key:
                properties["LatestKey"] = latest.oldest_key
        self._write(
            embedded(
                self._dimensions, values, now_ms, _UNITS, namespace=self._namespace, **properties
            )
        )

    def _take_counter_increases(self, counters: Counters) -> dict[str, float]:
        now, before = asdict(counters), asdict(self._previous_counters)
        if any(now[name] < before[name] for name in now):
            before = asdict(Counters())  # A new run has reset the counters.
        self._previous_counters = counters
        return {metric: now[name] - before[name] for metric, name in _COUNTERS.items()}


def _compute_gauges(stats: Stats) -> dict[str, float]:
    shards = stats.shards
    gauges = {
        "Lag": round(stats.lag_ms, 1),
        "MillisBehindLatest": max((shard.behind_ms for shard in shards), default=0),
        "CheckpointAge": round(max((shard.checkpoint_age_ms for shard in shards), default=0.0), 1),
        "ChannelDepth": stats.channel_depth,
        "OwnedShards": len(shards),
        "UnsettledRecords": sum(shard.unsettled for shard in shards),
        "KeysHeldUp": len(stats.held),
        "StalledShards": sum(shard.stall_reason is not None for shard in shards),
    }
    if stats.has_failed:
        # Trigger an alarm for a worker that keeps exiting with an error. The `silent` alarm fires
        # if OwnedShards is missing, so omit that metric. A longer run may already have published
        # OwnedShards, so also set StalledShards, which triggers the `stalled` alarm.
        del gauges["OwnedShards"]
        gauges["StalledShards"] = max(gauges["StalledShards"], 1)
    if stats.parking is not None:
        gauges["ParkedKeys"] = stats.parking.parked_keys
        gauges["RestingKeys"] = stats.parking.resting_keys
        gauges["OldestParkedKeyAge"] = stats.parking.oldest_age_s
    return gauges
