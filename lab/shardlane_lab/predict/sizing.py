"""How many shards a workload needs, and the load on the busiest one."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from shardlane_lab.errors import LabError
from shardlane_lab.kinesis.shard import SPACE, hash_key
from shardlane_lab.predict.question import Question

MIB = 1024.0 * 1024.0
WRITE_RECORDS_PER_S, WRITE_BYTES_PER_S = 1000.0, MIB
MAX_WRITE_UTILIZATION = 0.8
"""The fraction of a shard's write limit to plan for. A shard at its limit throttles every burst."""
MAX_HANDLER_UTILIZATION = 0.7
"""The highest fraction of time that a handler should be busy. Queueing delay grows without limit as
utilization approaches 1."""
MAX_LANES = 10
"""The highest ParallelizationFactor."""
MAX_HASHED_KEYS = 20_000
"""The maximum number of keys that are hashed to find the busiest shard. With more keys, all shards
are assumed to receive the same load."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizing:
    """A stream's shard count and the load on its busiest shard."""

    shards: int
    busiest_share: float
    busiest_keys: int
    rate_per_s: float
    bytes_per_s: float
    write_utilisation: float


def size(question: Question) -> Sizing:
    """Sizes the stream with the requested shard count, or else with the lowest count that leaves
    headroom for writes and handlers.

    Raises ``LabError`` if a single key exceeds the write limit of a shard.
    """
    if question.shards:
        return with_shards(question, question.shards)
    demand = write_demand(question)
    if demand / question.keys > 1:
        rate_per_s = question.rate_per_s / question.keys
        raise LabError(
            f"with --keys {question.keys}, each key receives {rate_per_s:,g} records/s "
            f"({rate_per_s * question.record_bytes / MIB:.2f} MiB/s), but its shard accepts only "
            "1,000 records/s and 1 MiB/s; spread the load over more keys"
        )
    handlers = question.rate_per_s * question.handler_ms / 1000.0
    needed_shards = max(
        demand / MAX_WRITE_UTILIZATION, handlers / MAX_HANDLER_UTILIZATION / MAX_LANES
    )
    min_shards = max(1, math.ceil(needed_shards))
    # Add shards until the busiest one has headroom. Skip the search if a single key uses up a
    # shard's headroom, because more shards would not help.
    if needed_shards <= question.keys:
        for shards in range(min_shards, 2 * min_shards + 100):
            if needed_shards * _compute_busiest_share(question.keys, shards) <= 1 + 1e-12:
                return with_shards(question, shards)
    return with_shards(question, min_shards)


def with_shards(question: Question, shards: int) -> Sizing:
    share = _compute_busiest_share(question.keys, shards)
    return Sizing(
        shards=shards,
        busiest_share=share,
        busiest_keys=max(1, round(question.keys * share)),
        rate_per_s=question.rate_per_s * share,
        bytes_per_s=question.rate_per_s * share * question.record_bytes,
        write_utilisation=write_demand(question) * share,
    )


def write_demand(question: Question) -> float:
    """The write load in units of one shard's limit."""
    demand_per_record = max(1 / WRITE_RECORDS_PER_S, question.record_bytes / WRITE_BYTES_PER_S)
    return question.rate_per_s * demand_per_record


def _compute_busiest_share(keys: int, shards: int) -> float:
    if keys > MAX_HASHED_KEYS:
        return 1 / shards
    _, counts = np.unique(np.floor(_hash_keys(keys) * shards), return_counts=True)
    return int(counts.max()) / keys


@lru_cache(maxsize=1)
def _hash_keys(keys: int) -> NDArray[np.float64]:
    """The hash keys of ``key-0``, ``key-1`` and so on, as fractions of the hash key range."""
    return np.array([hash_key(f"key-{number}") / SPACE for number in range(keys)])
