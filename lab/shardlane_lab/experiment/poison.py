"""Measures how one failing key affects the other keys of its shard under each failure policy."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain
from random import Random
from typing import Literal

from shardlane import FailurePolicy, ParkingLot
from shardlane_lab.incidents.environment import ExecutionEnvironment
from shardlane_lab.incidents.simulation import (
    BISECT_RETRIES,
    BISECTING_MAPPING,
    DEFAULT_MAPPING,
    Consumer,
    SentRecord,
    Simulation,
)
from shardlane_lab.metric import percentile

Policy = Literal["none", "park", "stop", "powertools", "remedy"]
"""The configurations that are compared. ``none`` is the ``park`` policy without a failing key.
``powertools`` is Powertools' ``BatchProcessor``. ``remedy`` is ``BatchProcessor`` with the commonly
recommended mapping settings: bisection, a few retries and an on-failure destination."""

REMEDY_RETRIES = BISECT_RETRIES


@dataclass(frozen=True, slots=True, kw_only=True)
class PoisonSetting:
    """The scenario on one busy shard. The mapping has AWS's defaults and partial batch
    responses."""

    keys: int = 1_000
    records_per_s: int = 200
    """The total rate of all keys. A shard accepts up to 1,000."""
    seconds: float = 120.0
    """How long the producer sends records."""
    poison_from_s: float = 20.0
    """The first record after this time is poison, and so are the later records of its key."""
    fixed_s: float = 80.0
    """When the handler is fixed. Parked records are then redriven automatically."""
    everything: bool = False
    """Whether to simulate an outage, in which every record fails until ``fixed_s``."""
    work_ms: float = 1.0
    """The duration of a handler call, whether it succeeds or fails."""
    attempts: int = 3
    """The attempts per record and invocation under ``park``."""
    batch_size: int = 100


@dataclass(frozen=True, slots=True)
class HandledRecord:
    """The outcome of one record. Times are seconds since the start of the run."""

    index: int
    """The record's position in the stream, starting at 0."""
    key: str
    arrival_s: float
    done_s: float | None
    """When its handler first succeeded, or None if the record was discarded."""
    calls: int
    """The number of handler calls, including failed and repeated ones."""
    effects: int
    """The number of successful handler calls. Any after the first are duplicates."""

    @property
    def delay_ms(self) -> float | None:
        """The time from arrival until the handler first succeeded."""
        return None if self.done_s is None else (self.done_s - self.arrival_s) * 1_000.0


@dataclass(frozen=True)
class PoisonRun:
    """The result of one policy, with the outcome of every record in stream order."""

    policy: Policy
    seed: int
    setting: PoisonSetting
    poison_key: str
    """The failing key. Under ``none``, it is the key that fails in the other runs."""
    records: tuple[HandledRecord, ...]
    inversions: int
    """How often a record started before an earlier record of its key had been handled."""
    most_parked: int
    """The largest number of keys that were parked at the same time."""

    @cached_property
    def delays_ms(self) -> Mapping[str, tuple[float, ...]]:
        """The delays of the handled records by key, in stream order."""
        by_key: dict[str, list[float]] = {}
        for record in self.records:
            if record.delay_ms is not None:
                by_key.setdefault(record.key, []).append(record.delay_ms)
        return {key: tuple(delays) for key, delays in by_key.items()}

    @property
    def others(self) -> list[HandledRecord]:
        """The records of all keys except the poison key."""
        return [record for record in self.records if record.key != self.poison_key]

    def others_delay_ms(self, percent: float) -> float:
        """Returns a nearest-rank percentile of the delays of all keys except the poison key."""
        delays_ms = (
            key_delays for key, key_delays in self.delays_ms.items() if key != self.poison_key
        )
        return percentile(sorted(chain.from_iterable(delays_ms)), percent)

    @property
    def duplicates(self) -> int:
        """The number of successful handler calls for records that had already succeeded."""
        return sum(max(0, record.effects - 1) for record in self.records)


STEP_S = 0.1
"""The interval at which records are put."""
SETTLES_WITHIN_S = 7_200
"""The time after the last record within which every record must be handled or discarded."""


def run_poison(policy: Policy, *, seed: int, setting: PoisonSetting | None = None) -> PoisonRun:
    """Run one policy in virtual time. A seed gives every policy the same records."""
    setting = setting or PoisonSetting()
    steps = _draw_keys_by_step(setting, seed)
    poison_index = sum(map(len, steps[: round(setting.poison_from_s / STEP_S)]))
    poison_key = list(chain.from_iterable(steps))[poison_index]

    def fault(record: SentRecord, environment: ExecutionEnvironment) -> None:
        is_affected = record.index >= poison_index and (
            setting.everything or record.key == poison_key
        )
        if policy != "none" and is_affected and environment.monotonic_s() < setting.fixed_s:
            raise ConnectionError if setting.everything else ValueError

    with Simulation(_build_consumer(policy, setting), fault, seed=seed) as simulation:
        for keys in steps:
            simulation.put(keys)
            simulation.run(STEP_S)
        while not all(record.effects or record.discarded for record in simulation.records):
            if simulation.now_s > setting.seconds + SETTLES_WITHIN_S:
                raise TimeoutError(f"records were still waiting after {SETTLES_WITHIN_S} s")
            simulation.run(1)
    return PoisonRun(
        policy=policy,
        seed=seed,
        setting=setting,
        poison_key=poison_key,
        records=tuple(
            HandledRecord(
                record.index,
                record.key,
                record.arrival_s,
                record.done_s,
                record.calls,
                record.effects,
            )
            for record in simulation.records
        ),
        inversions=simulation.inversions,
        most_parked=simulation.max_parked_keys,
    )


def _draw_keys_by_step(setting: PoisonSetting, seed: int) -> list[list[str]]:
    random, per_step = Random(f"{seed}/keys"), STEP_S * setting.records_per_s
    steps = range(round(setting.seconds / STEP_S))
    counts = (round((step + 1) * per_step) - round(step * per_step) for step in steps)
    return [[f"key-{random.randrange(setting.keys):04d}" for _ in range(count)] for count in counts]


def _build_consumer(policy: Policy, setting: PoisonSetting) -> Consumer:
    def on_failure(lot: ParkingLot) -> FailurePolicy:
        return (
            FailurePolicy.stop() if policy == "stop" else FailurePolicy.park(lot, setting.attempts)
        )

    mapping = BISECTING_MAPPING if policy == "remedy" else DEFAULT_MAPPING
    return Consumer(
        on_failure=None if policy in ("powertools", "remedy") else on_failure,
        mapping=replace(mapping, batch_size=setting.batch_size),
        work_s=setting.work_ms / 1_000,
    )
