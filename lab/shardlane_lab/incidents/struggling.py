"""Incidents that send steady traffic to a sink that throttles or fails intermittently, to measure
how long records wait."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import count
from random import Random

from shardlane_lab.incidents import sinks
from shardlane_lab.incidents.scenarios import BAD, GOOD, HOPELESS, START_S

OVERDUE_S = 300
BURST_S = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class SinkIncident:
    """A sink and its traffic. A burst and a broken key both begin at ``START_S``."""

    title: str
    sink: sinks.SinkFactory
    records_per_s: int
    keys: int | None
    """The number of distinct keys. None gives every record a key of its own."""
    traffic_s: int = 1_200
    burst: int = 0
    """Additional records, which arrive within ``BURST_S``."""
    broken_s: int = 0
    """How many seconds the handler rejects one busy key. That key receives half of the records, or
    all of them if ``keys`` is 1."""
    dead_one_in: int = 0
    """The sink always answers 503 for one key in this many."""
    shards: int = 1
    """The traffic is spread over this many shards, which share the sink."""

    def traffic(self, seed: int) -> Iterator[list[str]]:
        """Yield the partition keys of each second."""
        random, numbers = Random(f"{seed}/keys"), count()
        for second in range(self.traffic_s):
            burst_count = self.burst // BURST_S if 0 <= second - START_S < BURST_S else 0
            yield [
                self._choose_key(next(numbers), random)
                for _ in range(self.records_per_s + burst_count)
            ]

    def check(self, key: str, now_s: float) -> None:
        """Raise an error if the key is broken at ``now_s``, or if the sink always rejects it."""
        if key == BAD and 0 <= now_s - START_S < self.broken_s:
            raise ValueError("unknown schema version")
        if key.startswith(HOPELESS):
            raise sinks.Unavailable

    def _choose_key(self, number: int, random: Random) -> str:
        if self.broken_s and (self.keys == 1 or random.random() < 0.5):
            return BAD
        key_number = number if self.keys is None else random.randrange(self.keys)
        is_dead = self.dead_one_in and key_number % self.dead_one_in == self.dead_one_in - 1
        return f"{HOPELESS if is_dead else GOOD}-{key_number}"


_RATE_LIMIT = SinkIncident(
    title="A token bucket allows 20 records/s; 20 keys and a burst of 1,000 records",
    sink=sinks.token_bucket(20),
    records_per_s=14,
    keys=20,
    burst=1_000,
)
_FLAPPING = SinkIncident(
    title="The sink is down for 5 s in every 47 s; 20 keys",
    sink=sinks.flapping(5, 47),
    records_per_s=10,
    keys=20,
)
SINK_INCIDENTS: Mapping[str, SinkIncident] = {
    "rate-limit": _RATE_LIMIT,
    "rate-limit-unique": replace(
        _RATE_LIMIT, title="The same limit and burst, with unique keys", keys=None
    ),
    "rate-windows": SinkIncident(
        title="Each second allows 20 records; a busy key fails for 2 min",
        sink=sinks.fixed_windows(20),
        records_per_s=14,
        keys=20,
        broken_s=120,
    ),
    "random-errors": SinkIncident(
        title="5% of the records get a 503; a busy key fails for 2 min",
        sink=sinks.random_errors(0.05),
        records_per_s=10,
        keys=20,
        broken_s=120,
    ),
    "slow-sink": SinkIncident(
        title="2% of the records take 3 s; a busy key fails for 2 min",
        sink=sinks.slow_responses(0.02, 3),
        records_per_s=10,
        keys=20,
        broken_s=120,
    ),
    "flapping": _FLAPPING,
    "down-at-redrives": replace(
        _FLAPPING,
        title="The sink is down for 5 s whenever the schedule fires; 20 keys",
        sink=sinks.down_every_minute(5),
    ),
    "shared-rate-limit": replace(
        _RATE_LIMIT,
        title="All shards share a limit of 20 records in each second; 200 keys and the same burst",
        sink=sinks.fixed_windows(20),
        keys=200,
        shards=8,
    ),
    "dead-tenant": SinkIncident(
        title="1 in 20 unique keys always gets a 503 from a healthy sink",
        sink=sinks.healthy(),
        records_per_s=10,
        keys=None,
        dead_one_in=20,
    ),
    "dead-tenant-rate-limit": replace(
        _RATE_LIMIT,
        title="As rate-limit-unique, and 1 in 20 keys always gets a 503",
        keys=None,
        dead_one_in=20,
    ),
    "dead-tenant-flapping": replace(
        _FLAPPING, title="As flapping, and 1 of the keys always gets a 503", dead_one_in=20
    ),
}
