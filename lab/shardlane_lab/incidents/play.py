"""Plays one incident against one consumer and measures the result."""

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
"""A consumer has recovered when no recoverable key is parked and no older record is waiting."""
DELAYED_S = 3
"""A healthy record is delayed if it waits for longer."""
MAX_LAG_S = 5
"""A large stream has caught up once no shard is further behind, and stays so for ``_STEADY_S``."""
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
    """From the start of the incident until the first key was parked."""
    first_success_s: float | None
    """From the fix until the first affected record was handled."""
    recovery_s: float | None
    """From the fix until the consumer recovered, or None if it did not."""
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
    """From the fix until the stream caught up, or None if that took over ``MAX_CATCH_UP_S``."""
    delayed_share: float | None
    """Of the healthy records that arrived during the fault, or None if there were none."""
    max_parked_keys: int
    max_retries_used: int
    lost: int
    """Records that were not handled when the traffic had ended and the lot had drained."""
    duplicates: int
    out_of_order: int
    table_requests: int
    throttled_requests: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SinkResult:
    """The state when the traffic ends. Waits leave out the keys of a dead tenant."""

    records: int
    longest_wait_s: float
    """Includes the age of records that are still waiting."""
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
        failing = (HOPELESS, BAD) if environment.monotonic_s() < fixed_s else HOPELESS
        if record.key.startswith(failing):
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
                simulation.put([incident.key_of(second * rate + n) for n in range(rate)])
            simulation.run(1)
            if recovery_s is None and simulation.now_s >= fixed_s and backlog.within(CAUGHT_UP_S):
                recovery_s = simulation.now_s - fixed_s
            if recovery_s is not None and backlog.within(0):
                break
        return _result(simulation, fixed_s, recovery_s)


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
    living = [each for each in records if not each.key.startswith(HOPELESS)]
    return SinkResult(
        records=len(records),
        longest_wait_s=max((each.done_s or now_s) - each.arrival_s for each in living),
        overdue=sum(not each.done_s and now_s - each.arrival_s > OVERDUE_S for each in living),
        sent=sum(each.calls for each in records),
        discarded=sum(each.discarded and not each.done_s for each in records),
        duplicates=sum(max(0, each.effects - 1) for each in records),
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
        first_redrive_s=(fixed_s - 5) % REDRIVE_INTERVAL_S,  # The fix just misses a redrive.
    ) as simulation:
        catch_up_s = _send_until_caught_up(simulation, incident, fixed_s)
        _drain(simulation, fixed_s + MAX_RECOVERY_S)
        records = simulation.records
        during = (each for each in records if _LARGE_START_S <= each.arrival_s < fixed_s)
        return LargeResult(
            records=len(records),
            catch_up_s=catch_up_s,
            delayed_share=_delayed_share(_healthy_waits_s(during, simulation.now_s)),
            max_parked_keys=simulation.max_parked_keys,
            max_retries_used=simulation.max_retries_used,
            lost=sum(each.done_s is None for each in records),
            duplicates=sum(each.effects - 1 for each in records if each.effects > 1),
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
    """Let the mapping and then the schedule finish, so that an unhandled record is a lost one."""
    while simulation.lag_s and simulation.now_s < until_s:
        simulation.run(1)
    simulation.stop_mapping()
    while simulation.parked_keys and simulation.now_s < until_s:
        simulation.run(REDRIVE_INTERVAL_S)


def _healthy_waits_s(records: Iterable[SentRecord], now_s: float) -> list[float]:
    return [
        (each.done_s or now_s) - each.arrival_s
        for each in records
        if each.key.startswith(GOOD) and (each.done_s or not each.discarded)
    ]


def _delayed_share(waits_s: list[float]) -> float | None:
    return sum(each > DELAYED_S for each in waits_s) / len(waits_s) if waits_s else None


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


def _result(simulation: Simulation, fixed_s: float, recovery_s: float | None) -> IncidentResult:
    records, parked_s = simulation.records, sorted(simulation.table.parked_at_s)
    unhandled = [each for each in records if each.done_s is None]
    waits_s = _healthy_waits_s(records, simulation.now_s)
    successes_s = (each.done_s - fixed_s for each in records if each.done_s and BAD in each.key)
    per_hour = (bisect_left(parked_s, at_s + 3_600) - n for n, at_s in enumerate(parked_s))
    return IncidentResult(
        records=len(records),
        healthy_wait_s=max(waits_s, default=None),
        first_parked_s=parked_s[0] - START_S if parked_s else None,
        first_success_s=min(successes_s, default=None),
        recovery_s=recovery_s,
        unhandled=sum(not each.key.startswith(HOPELESS) for each in unhandled),
        discarded=sum(each.discarded for each in unhandled),
        duplicates=sum(max(0, each.effects - 1) for each in records),
        out_of_order=simulation.inversions,
        max_parked_keys=simulation.max_parked_keys,
        max_parked_per_hour=max(per_hour, default=0),
        table_requests=simulation.table.requests,
        throttled_requests=simulation.table.throttled,
        delayed_share=_delayed_share(waits_s),
        max_retries_used=simulation.max_retries_used,
    )
