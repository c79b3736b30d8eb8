"""Short faults on a stream with many busy shards, whose invocations share one parking table."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from shardlane_lab.incidents.scenarios import BAD, GOOD, refuse_connection, reject

if TYPE_CHECKING:
    from shardlane_lab.incidents.environment import ExecutionEnvironment

RECORDS_PER_SHARD_AND_S = 100
KEYS_PER_SHARD = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class LargeIncident:
    """A fault on a large stream, where each shard gets a full batch of distinct keys per second."""

    title: str
    fault_s: int
    fail: Callable[[ExecutionEnvironment], None]
    one_in: int = 1
    """One key in this many fails."""
    shards: int = 8
    unique_keys: bool = False
    """Whether every record has a new key. Otherwise, each shard cycles through a fixed set of
    keys."""
    new_environments: bool = False
    """Whether the fault and its fix are deployments, which replace every environment."""

    def keys(self, shard: int, second: int) -> list[str]:
        """Return the partition keys that a shard receives in one second. Each is as long as a
        UUID."""
        first_number = second * RECORDS_PER_SHARD_AND_S
        first_number = first_number if self.unique_keys else first_number % KEYS_PER_SHARD
        bad_prefix, good_prefix = (f"{role}-{shard}-".ljust(28, "0") for role in (BAD, GOOD))
        return [
            (good_prefix if (number + shard) % self.one_in else bad_prefix) + str(number).zfill(8)
            for number in range(first_number, first_number + RECORDS_PER_SHARD_AND_S)
        ]


LARGE_INCIDENTS: Mapping[str, LargeIncident] = {
    "large-deployment": LargeIncident(title="Every record fails", fault_s=30, fail=reject),
    "large-tenant": LargeIncident(
        title="The endpoint of 1 key in 20 is down", fault_s=30, fail=refuse_connection, one_in=20
    ),
    "large-outage": LargeIncident(
        title="The database is down for all keys", fault_s=120, fail=refuse_connection
    ),
}
