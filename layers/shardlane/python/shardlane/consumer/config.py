"""Settings of a subscription."""

from __future__ import annotations

import os
import socket
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from random import Random

from shardlane.clock import SystemClock
from shardlane.consumer.leases import OWNER_PREFIX, LeaseTimings
from shardlane.errors import SettingsError

MIB = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounds:
    """Back-pressure blocks at these; nothing is ever dropped because of one."""

    channel_records: int = 64
    """Records that have not started, of all shards together: enough to keep lanes busy, few enough
    that what a stop gives back is little."""
    unsettled_records: int = 10_000
    """Per shard: set aside, running, or settled beyond the watermark. Then its reader waits."""
    unsettled_bytes: int = 64 * MIB
    """Per shard: their payload."""
    read_ahead_records: int = 500
    """Per shard: a reader asks for more when fewer than these are left of what it has read, so
    that a read and the handlers overlap."""
    read_ahead_bytes: int = 64 * MIB
    """Of all shards together: payload that was read and is not in the channel yet, and what the
    reads under way may bring."""

    def __post_init__(self) -> None:
        for each in fields(self):
            if getattr(self, each.name) < 1:
                raise SettingsError(f"{each.name}={getattr(self, each.name)}: allowed is 1 or more")


def new_owner() -> str:
    """A name that no other run has or had, and that says where to look."""
    return f"{OWNER_PREFIX}{socket.gethostname()}/{os.getpid()}/{uuid.uuid4()}"


@dataclass(frozen=True, slots=True)
class Environment:
    """Monotonic time is the event loop's own."""

    owner: Callable[[], str] = new_owner
    """Names the holder of leases, anew for each run."""
    wall_ms: Callable[[], float] = SystemClock.wall_ms
    """Epoch milliseconds; only for saying how old a record is, never for leases."""
    random: Random = field(default_factory=Random)
    has_threads: bool = True
    """False in virtual time: plain handlers block the loop there."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """The defaults suit production; tests and simulations bring their own environment."""

    timings: LeaseTimings = field(default_factory=LeaseTimings)
    bounds: Bounds = field(default_factory=Bounds)
    environment: Environment = field(default_factory=Environment)
    report_s: float = 60.0
    """Between two reports of the stats: CloudWatch keeps a value a minute."""

    def __post_init__(self) -> None:
        if self.report_s <= 0:
            raise SettingsError(f"report_s={self.report_s!r}: allowed is more than 0 seconds")
