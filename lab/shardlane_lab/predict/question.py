"""The planner's input: a workload and its requirements."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from shardlane_lab.errors import LabError

MAX_CONSUMERS = 50
PACE_MS = 250.0
"""The default polling interval per poller on the shard: four pollers each wait four times this
long. At that pace, they are rarely throttled."""

RANGES = {
    "rate_per_s": ("--rate", 0.001, 1_000_000),
    "record_bytes": ("--size", 1, 10 * 1024 * 1024),
    "keys": ("--keys", 1, 10_000_000),
    "shards": ("--shards", 1, 20_000),
    "retention_hours": ("--retention-hours", 24, 8760),
    "consumers": ("--consumers", 1, MAX_CONSUMERS),
    "handler_ms": ("--handler-ms", 0, 900_000),
    "memory_mb": ("--memory-mb", 128, 10_240),
    "interval_ms": ("--interval-ms", 0, 60_000),
    "machine_usd": ("--machine-usd", 0, 1_000_000_000),
    "wanted_p99_ms": ("--p99-ms", 1, 86_400_000),
    "budget_usd": ("--budget", 0, 1_000_000_000),
    "outage_minutes": ("--outage-minutes", 0, 525_600),
    "seeds": ("--seeds", 1, 1000),
}
"""The flag, minimum and maximum of each numeric field."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Question:
    """A workload and its requirements. ``shardlane-lab plan --help`` describes the fields.

    Raises ``LabError`` for a value that is out of range.
    """

    rate_per_s: float
    record_bytes: int = 1024
    keys: int = 1000
    consumers: int = 1
    handler_ms: float = 0.0
    wanted_p99_ms: float | None = None
    any_order: bool = False
    memory_mb: int = 128
    shards: int | None = None
    region: str = "us-east-1"
    budget_usd: float | None = None
    outage_minutes: float = 10.0
    retention_hours: float = 24.0
    interval_ms: float | None = None
    architecture: Literal["x86_64", "arm64"] = "x86_64"
    machine_usd: float | None = None
    seeds: int = 5
    calibration: Literal["H0", "H1"] = "H0"

    def __post_init__(self) -> None:
        for name, (flag, minimum, maximum) in RANGES.items():
            value = getattr(self, name)
            if value is not None and not minimum <= value <= maximum:  # also rejects NaN
                raise LabError(f"{flag} must be from {minimum:,} to {maximum:,}, got {value:,}")

    @property
    def poll_interval_ms(self) -> float:
        return self.consumers * PACE_MS if self.interval_ms is None else self.interval_ms
