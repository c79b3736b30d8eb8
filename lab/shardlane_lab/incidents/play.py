"""Simulates one incident for one consumer and measures the result."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from random import Random

from shardlane_lab.incidents.environment import ExecutionEnvironment
from shardlane_lab.incidents.large import LargeIncident
from shardlane_lab.incidents.scenarios import BAD, GOOD, HOPELESS, START_S, Incident
from shardlane_lab.incidents.simulation import (
    BISECTING_MAPPING,
    DEFAULT_MAPPING,
    REDRIVE_INTERVAL_S,
    Consumer,
    SentRecord,
    Simulation,
)
from shardlane_lab.incidents.struggling import OVERDUE_S, SinkIncident

RECOMMENDED = Consumer()
CONSUMERS: Mapping[str, Consumer] = {
    "shardlane": RECOMMENDED,
    "Powertools": Consumer(on_failure=None, mapping=DEFAULT_MAPPING),
    "Powertools + bisect": Consumer(on_failure=None, mapping=BISECTING_MAPPING),
}
SINK_CONSUMERS: Mapping[str, Consumer] = {
    "shardlane": RECOMMENDED,
    "shardlane, workers=16": Consumer(workers=16),
    "shardlane, bulk_size=100": Consumer(bulk_size=100),
    "Powertools": CONSUMERS["Powertools"],
}
LARGE_CONSUMERS = {label: CONSUMERS[label] for label in ("shardlane", "Powertools")}
MAX_RECOVERY_S = 7_200
"""A run ends this long after the fix, even if records are still waiting."""
CAUGHT_UP_S = 3
"""A consumer has recovered when no recoverable key is parked and no waiting record is older than
this many seconds."""
DELAYED_S = 3
"""A healthy key's record counts as delayed if it waits for more than this many seconds."""
MAX_LAG_S = 5
"""A large stream has caught up once every shard's lag stays within this many seconds for
``_STEADY_S``."""
MAX_CATCH_UP_S = 300
"""The traffic of a large stream ends this long after the fix, even if it has not caught up."""
_STEADY_S = 10
_LARGE_START_S = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class IncidentResult:
    records: int
    healthy_wait_s: float | None
    """The longest wait of a healthy key's record, or None if the incident has no healthy key."""
    first_parked_s: float | None
    """The seconds from the start of the incident until the first key was parked."""
    first_success_s: float | None
    """The seconds from the fix until the first affected record was handled."""
    recovery_s: float | None
    """The seconds from the fix until the consumer recovered, or None if it did not."""
    unhandled: int
    """Recoverable records that were never handled, including discarded ones."""
    discarded: int
    """Records that went to the on-failure destination without having been handled."""
    duplicates: int
    out_of_order: int
    max_parked_keys: int
    max_parked_per_hour: int
    table_requests: int = 0
    throttled_requests: int = 0
    delayed_share: float | None = None
    """The share of the healthy keys' records that waited for more than ``DELAYED_S``."""
    max_retries_used: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class LargeResult:
    records: int
    catch_up_s: float | None
    """The seconds from the fix until the stream caught up, or None if that took longer than
    ``MAX_CATCH_UP_S``."""
    delayed_share: float | None
    """The share of healthy records that were delayed, among those that arrived during the fault. It
    is None if there were none."""
    max_parked_keys: int
    max_retries_used: int
    lost: int
    """The number of records that were still unhandled after the traffic had ended and the parking
    lot had drained."""
    duplicates: int
    out_of_order: int
    table_requests: int
    throttled_requests: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SinkResult:
    """The result of a sink incident, measured when the traffic ends. The waiting times exclude keys
    that always fail."""

    records: int
    longest_wait_s: float
    """The longest wait of a record, including records that are still waiting."""
    overdue: int
    """Records that are still waiting after ``OVERDUE_S``."""
    sent: int
    """The records that the sink received, counting every attempt."""
    discarded: int
    duplicates: int
    out_of_order: int
    max_parked_keys: int


def play(incident: Incident, consumer: Consumer = RECOMMENDED, *, seed: int = 1) -> IncidentResult:
    fixed_s, rate = START_S + incident.fixed_s, incident.records_per_s

    def fault(record: SentRecord, environment: ExecutionEnvironment) -> None:
        failing_prefixes = (HOPELESS, BAD) if environment.monotonic_s() < fixed_s else HOPELESS
        if record.key.startswith(failing_prefixes):
            incident.fail(environment)

    with Simulation(
        consumer, fault, seed=seed, shards=incident.shards, environments=incident.environments
    ) as simulation:
        for _ in range(START_S):
            simulation.put(["warm-up"] * 10)
            simulation.run(1)
        backlog, recovery_s = _Backlog(simulation), None
        for second in range(round(incident.fixed_s) + MAX_RECOVERY_S):
            if second < incident.traffic_s and recovery_s is None:
                simulation.put([incident.key_of(second * rate + index) for index in range(rate)])
            simulation.run(1)
            if recovery_s is None and simulation.now_s >= fixed_s and backlog.within(CAUGHT_UP_S):
                recovery_s = simulation.now_s - fixed_s
            if recovery_s is not None and backlog.within(0):
                break
        return _build_result(simulation, fixed_s, recovery_s)


def play_sink(
    incident: SinkIncident, consumer: Consumer = RECOMMENDED, *, seed: int = 1
) -> SinkResult:
    sink = incident.sink(Random(f"{seed}/sink"))

    def fault(record: SentRecord, environment: ExecutionEnvironment) -> float:
        incident.check(record.key, environment.monotonic_s())
        return sink(environment.monotonic_s())

    with Simulation(consumer, fault, seed=seed, shards=incident.shards) as simulation:
        for keys in incident.traffic(seed):
            simulation.put(keys)
            simulation.run(1)
        now_s, records = simulation.now_s, simulation.records
    recoverable_records = [record for record in records if not record.key.startswith(HOPELESS)]
    return SinkResult(
        records=len(records),
        longest_wait_s=max(
            (record.done_s or now_s) - record.arrival_s for record in recoverable_records
        ),
        overdue=sum(
            not record.done_s and now_s - record.arrival_s > OVERDUE_S
            for record in recoverable_records
        ),
        sent=sum(record.calls for record in records),
        discarded=sum(record.discarded and not record.done_s for record in records),
        duplicates=sum(max(0, record.effects - 1) for record in records),
        out_of_order=simulation.inversions,
        max_parked_keys=simulation.max_parked_keys,
    )


def play_large(
    incident: LargeIncident, consumer: Consumer = RECOMMENDED, *, seed: int = 1
) -> LargeResult:
    fixed_s = _LARGE_START_S + incident.fault_s

    def fault(record: SentRecord, environment: ExecutionEnvironment) -> None:
        if _LARGE_START_S <= environment.monotonic_s() < fixed_s and record.key.startswith(BAD):
            incident.fail(environment)

    with Simulation(
        consumer,
        fault,
        seed=seed,
        shards=incident.shards,
        interleaved=True,
        # Schedule a redrive just before the fix, so that parked keys must wait almost a full
        # interval for the next redrive.
        first_redrive_s=(fixed_s - 5) % REDRIVE_INTERVAL_S,
    ) as simulation:
        catch_up_s = _send_until_caught_up(simulation, incident, fixed_s)
        _drain(simulation, fixed_s + MAX_RECOVERY_S)
        records = simulation.records
        fault_records = (
            record for record in records if _LARGE_START_S <= record.arrival_s < fixed_s
        )
        return LargeResult(
            records=len(records),
            catch_up_s=catch_up_s,
            delayed_share=_compute_delayed_share(
                _list_healthy_waits_s(fault_records, simulation.now_s)
            ),
            max_parked_keys=simulation.max_parked_keys,
            max_retries_used=simulation.max_retries_used,
            lost=sum(record.done_s is None for record in records),
            duplicates=sum(record.effects - 1 for record in records if record.effects > 1),
            out_of_order=simulation.inversions,
            table_requests=simulation.table.requests,
            throttled_requests=simulation.table.throttled,
        )


def _send_until_caught_up(
    simulation: Simulation, incident: LargeIncident, fixed_s: int
) -> int | None:
    """Return the seconds from the fix until the stream caught up."""
    simulation.run(1 - simulation.now_s)  # The mapping starts within the first second.
    caught_up_s, second = fixed_s, 1
    while second < caught_up_s + _STEADY_S:
        if caught_up_s > fixed_s + MAX_CATCH_UP_S:
            return None
        if incident.new_environments and second in (_LARGE_START_S, fixed_s):
            simulation.replace_environments()
        for shard in range(incident.shards):
            simulation.put(incident.keys(shard, second), shard)
        simulation.run(1)
        second += 1
        if second >= fixed_s and simulation.lag_s > MAX_LAG_S:
            caught_up_s = second + 1
    return caught_up_s - fixed_s


def _drain(simulation: Simulation, until_s: float) -> None:
    """Run until the mapping has read every record and scheduled redrives have emptied the parking
    lot, or until ``until_s``. A record that is still unhandled then counts as lost."""
    while simulation.lag_s and simulation.now_s < until_s:
        simulation.run(1)
    simulation.stop_mapping()
    while simulation.parked_keys and simulation.now_s < until_s:
        simulation.run(REDRIVE_INTERVAL_S)


def _list_healthy_waits_s(records: Iterable[SentRecord], now_s: float) -> list[float]:
    return [
        (record.done_s or now_s) - record.arrival_s
        for record in records
        if record.key.startswith(GOOD) and (record.done_s or not record.discarded)
    ]


def _compute_delayed_share(waits_s: list[float]) -> float | None:
    return sum(wait_s > DELAYED_S for wait_s in waits_s) / len(waits_s) if waits_s else None


class _Backlog:
    """Tracks the oldest record that can still be handled."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._oldest = 0
        self._hopeless: set[str] = set()

    def within(self, seconds: float) -> bool:
        simulation = self._simulation
        while self._oldest < len(simulation.records):
            record = simulation.records[self._oldest]
            if record.key.startswith(HOPELESS):
                self._hopeless.add(record.key)
            elif record.done_s is None and not record.discarded:
                if simulation.now_s - record.arrival_s > seconds:
                    return False
                break
            self._oldest += 1
        return simulation.parked_keys <= len(self._hopeless)


def _build_result(
    simulation: Simulation, fixed_s: float, recovery_s: float | None
) -> IncidentResult:
    records, park_times_s = simulation.records, sorted(simulation.table.parked_at_s)
    unhandled_records = [record for record in records if record.done_s is None]
    waits_s = _list_healthy_waits_s(records, simulation.now_s)
    successes_s = (
        record.done_s - fixed_s for record in records if record.done_s and BAD in record.key
    )
    hourly_counts = (
        bisect_left(park_times_s, time_s + 3_600) - index
        for index, time_s in enumerate(park_times_s)
    )
    return IncidentResult(
        records=len(records),
        healthy_wait_s=max(waits_s, default=None),
        first_parked_s=park_times_s[0] - START_S if park_times_s else None,
        first_success_s=min(successes_s, default=None),
        recovery_s=recovery_s,
        unhandled=sum(not record.key.startswith(HOPELESS) for record in unhandled_records),
        discarded=sum(record.discarded for record in unhandled_records),
        duplicates=sum(max(0, record.effects - 1) for record in records),
        out_of_order=simulation.inversions,
        max_parked_keys=simulation.max_parked_keys,
        max_parked_per_hour=max(hourly_counts, default=0),
        table_requests=simulation.table.requests,
        throttled_requests=simulation.table.throttled,
        delayed_share=_compute_delayed_share(waits_s),
        max_retries_used=simulation.max_retries_used,
    )
