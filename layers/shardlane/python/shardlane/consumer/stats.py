"""How a subscription is doing, and where that is told."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Protocol

from shardlane.errors import SettingsError
from shardlane.telemetry import embedded, print_line


@dataclass(slots=True)
class Counters:
    """Since the start of the run."""

    handled: int = 0
    dropped: int = 0
    parked: int = 0
    redriven: int = 0
    """Parked records that were handled after all, by this process; not among ``handled``."""
    retries: int = 0
    failures: int = 0
    """Failed handler calls, those that were tried again among them."""
    reads: int = 0
    """Answers: of GetRecords, or events of a subscription."""
    records_read: int = 0
    bytes_read: int = 0
    throttles: int = 0
    read_errors: int = 0
    """Reads without a usable answer, throttles not among them."""
    subscribes: int = 0
    leases_taken: int = 0
    leases_lost: int = 0
    leases_handed_over: int = 0
    checkpoints: int = 0
    shards_ended: int = 0
    outside_range: int = 0
    """Records of aggregates that were written for another shard before a split, and there again."""
    gaps: int = 0
    """Times that a checkpoint was older than what retention had left."""


@dataclass(frozen=True, slots=True)
class Held:
    """A key that ``STOP`` holds up."""

    shard_id: str
    sequence_number: str
    failures: int
    since_s: float
    reason: str


@dataclass(frozen=True, slots=True)
class Undrained:
    """A shard that was given up while handlers still ran: their records come again."""

    shard_id: str
    running: int


@dataclass(frozen=True, slots=True)
class RunResult:
    """What ``Subscription.run`` returns once it was stopped."""

    counters: Counters
    undrained: tuple[Undrained, ...]

    @property
    def is_clean(self) -> bool:
        """Whether everything that had started was finished."""
        return not self.undrained


@dataclass(frozen=True, slots=True)
class ShardStats:
    """One held shard. Ages and lags in milliseconds."""

    shard_id: str
    lag_ms: float
    """How late the shard is: the age of its oldest unsettled record, or how far its reader is
    behind if that is more. It keeps growing while reads fail."""
    behind_ms: int
    """``MillisBehindLatest`` of the last answer."""
    oldest_sequence_number: str | None
    """Of the oldest unsettled record, with its key."""
    oldest_key: str | None
    unsettled: int
    """Records that arrived and that the checkpoint may not pass yet."""
    running: int
    waiting: int
    """In the channel, not started."""
    checkpoint: str
    checkpoint_age_ms: float
    """How long ago the checkpoint was written; 0 while nothing has arrived after it."""
    renewed_ms: float
    """How long ago the lease was last written."""
    stall_reason: str | None = None
    """Why the shard has had no successful read for a minute, or None if it is not stalled."""


@dataclass(frozen=True, slots=True)
class Stats:
    """A subscription. ``counters`` are since the start of the run."""

    counters: Counters
    shards: tuple[ShardStats, ...]
    channel_depth: int
    keys_aside: int
    """Keys that wait for their next attempt."""
    held: tuple[Held, ...]
    """Keys that ``STOP`` holds up, longest first."""
    stalled_ms: float = 0.0
    """For how long shards cannot be taken, because the lease table does not answer in time."""

    @property
    def lag_ms(self) -> float:
        """Of the latest shard, or for how long none can be taken if that is more; else 0."""
        return max((self.stalled_ms, *(shard.lag_ms for shard in self.shards)))

    @property
    def latest(self) -> ShardStats | None:
        """The shard that is the latest, and in it the key."""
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
}
"""Since the line before, for ``Sum``; the other metrics are of the moment, for ``Maximum``."""
_UNITS = {
    "BytesRead": "Bytes",
    "Lag": "Milliseconds",
    "MillisBehindLatest": "Milliseconds",
    "CheckpointAge": "Milliseconds",
}
"""The others are counts."""


class StatsSink(Protocol):
    """Takes what ``Subscription(report_to=…)`` gives it. Must return soon: it is called on the
    event loop."""

    def take(self, stats: Stats, now_ms: float) -> None:
        """``now_ms``: epoch milliseconds."""


class EmbeddedMetricStats:
    """One line a report in CloudWatch's embedded metric format, on stdout by default: what a
    container logs there becomes metrics without a call."""

    def __init__(
        self,
        stream: str,
        application: str,
        *,
        write: Callable[[str], None] = print_line,
        with_key: bool = False,
    ) -> None:
        """``stream`` and ``application`` are the dimensions. ``with_key``: the lines also say
        which key is the latest, as a property, never as a dimension. ``write`` gets a line
        without its end."""
        for name, value in (("stream", stream), ("application", application)):
            if not value or not value.isascii():
                raise SettingsError(f"{name}={value!r}: allowed is ASCII text, as a dimension")
        self._dimensions = {"StreamName": stream, "Application": application}
        self._write = write
        self._with_key = with_key
        self._before = Counters()

    def take(self, stats: Stats, now_ms: float) -> None:
        values, latest = self._since_before(stats.counters) | _of_the_moment(stats), stats.latest
        place: dict[str, str | None] = {}
        if latest is not None:
            place["LatestShard"] = latest.shard_id
            place["OldestSequenceNumber"] = latest.oldest_sequence_number
            if self._with_key:
                place["LatestKey"] = latest.oldest_key
        self._write(embedded(self._dimensions, values, now_ms, _UNITS, **place))

    def _since_before(self, counters: Counters) -> dict[str, float]:
        now, before = asdict(counters), asdict(self._before)
        if any(now[name] < before[name] for name in now):
            before = asdict(Counters())  # another run of the subscription
        self._before = counters
        return {metric: now[name] - before[name] for metric, name in _COUNTERS.items()}


def _of_the_moment(stats: Stats) -> dict[str, float]:
    shards = stats.shards
    return {
        "Lag": round(stats.lag_ms, 1),
        "MillisBehindLatest": max((each.behind_ms for each in shards), default=0),
        "CheckpointAge": round(max((each.checkpoint_age_ms for each in shards), default=0.0), 1),
        "ChannelDepth": stats.channel_depth,
        "OwnedShards": len(shards),
        "UnsettledRecords": sum(each.unsettled for each in shards),
        "KeysHeldUp": len(stats.held),
        "StalledShards": sum(each.stall_reason is not None for each in shards),
    }
