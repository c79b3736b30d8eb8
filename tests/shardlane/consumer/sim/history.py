"""Generates histories from seeds. A history is a fleet's settings and a list of timed events."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from itertools import count, islice
from random import Random
from typing import Literal
from zlib import crc32

MACHINES = ("m1", "m2", "m3")
Kind = Literal[
    "start", "stop", "crash", "freeze", "cut", "storm", "split", "merge", "seek", "burst", "cancel",
    "speed", "hot", "revoke", "false_end",
]  # fmt: skip
_KINDS: tuple[Kind, ...] = (
    *("crash", "freeze", "freeze", "cut", "storm", "split", "split", "merge"),
    *("seek", "stop", "burst", "start", "start"),
)
Plan = Literal["loop", "keyed", "pool", "batches"]
Start = Literal["horizon", "latest", "timestamp"]


@dataclass(frozen=True, slots=True)
class Event:
    """An event that begins at ``at_s`` and lasts for ``for_s``.

    After a ``speed`` event, every call takes at least ``for_s``. ``hot`` is a burst of one key.
    ``revoke`` denies every request of the machine's current process. During ``false_end``, every
    read reports the end of its shard without child shards.
    """

    at_s: float
    kind: Kind
    machine: str = ""
    for_s: float = 0.0
    number: int = 0
    """The shard index of a split or merge, the record count of a burst, or a key of ``STORMS``."""
    size_bytes: int = 0
    """The size to which the records of a burst are padded."""

    def __str__(self) -> str:
        parts = [f"{self.at_s:6.2f} s  {self.kind}", self.machine]
        if self.for_s:
            parts.append(f"for {self.for_s:.1f} s")
        if self.number:
            parts.append(f"#{self.number}")
        if self.size_bytes:
            parts.append(f"of {self.size_bytes} bytes")
        return " ".join(part for part in parts if part)


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """The configuration of the stream, the workers and their handler."""

    machines: tuple[str, ...] = MACHINES
    shards: int = 2
    keys: int = 6
    key_names: tuple[str, ...] = ()
    """Replaces the numbered keys, whose shards and lanes are the same in every history."""
    records: int = 60
    fan_out: bool = False
    interval_s: float = 0.5
    plan: Plan = "keyed"
    workers: int = 3
    start: Start = "horizon"
    batch_workers: int = 1
    batch_size: int = 7
    channel_records: int | None = 64
    """The channel's capacity. None selects the default channel, which grows."""
    unsettled_records: int = 10_000
    failing: float = 0.08
    """The share of records whose handler fails a few times."""
    slow: float = 0.03
    """The share of records whose handler takes seconds. Some of these calls outlast a lease."""
    aggregated: float = 0.1
    """The share of puts that are aggregates of three records of one key."""
    parks: bool = False
    """Whether a record is parked after two failures. Otherwise it is retried until it succeeds."""
    conflicts: bool = False
    """Whether parking transactions take time, and conflict with other requests to their lease."""
    partial: bool = False
    """Whether a batch handler names its failed records with ``PartialFailure``."""
    unique_keys: bool = False
    handler_timeout_s: float | None = None
    """If a call exceeds this timeout, the run ends but the call continues."""
    fails_late_s: float | None = None
    """If set, a call that loses its lease runs for this much longer, and then raises ``Park``."""
    checks_liveness: bool = False
    """Whether ``Liveness`` watches each run. Its timers would change the ``basic`` histories."""
    is_large: bool = False
    """Whether writes have no quota, and the fleet must end with even loads."""
    has_large_events: bool = False
    """Whether fan-out events have the service's size of up to 7.5 MiB. Otherwise they have up to
    1 MiB, which some seeds need to expose the faults that they guard against."""
    skew_s: dict[str, float] = field(default_factory=dict)
    """The offset of each machine's wall clock."""


@dataclass(frozen=True, slots=True)
class History:
    seed: int
    setting: Setting
    events: tuple[Event, ...]
    active_s: float = 45.0
    """The time at which faults stop. The fleet must then finish the remaining records."""

    def __str__(self) -> str:
        lines = [f"seed {self.seed}", f"  {self.setting}", *(f"  {each}" for each in self.events)]
        return "\n".join(lines)


def basic(seed: int) -> History:
    """Return a history with crashes, freezes, network faults and resharding.

    Regression tests name these histories by seed, so new features belong in ``drawn``.
    """
    random = Random(f"{seed}/history")
    parks = Random(f"{seed}/parks").random() < 0.4
    setting = _setting(random, parks=parks)
    if parks and Random(f"{seed}/conflicts").random() < 0.5:
        setting = replace(setting, conflicts=True)
    events = [Event(random.uniform(0, 4), "start", machine) for machine in MACHINES]
    events += [_event(random) for _ in range(random.randint(3, 12))]
    if random.random() < 0.3:
        events += _rolling_restart(random)
    return History(seed, setting, tuple(sorted(events, key=lambda each: each.at_s)))


def drawn(seed: int) -> History:
    """Return a basic history that may add concurrent batches, timeouts and further faults."""
    history = basic(seed)
    setting, events = replace(history.setting, checks_liveness=True), list(history.events)
    options = Random(f"{seed}/options")
    if setting.plan == "batches":
        partial, unique_keys = options.random() < 0.6, options.random() < 0.5
        setting = replace(setting, partial=partial, unique_keys=unique_keys)
    if options.random() < 0.25:
        for machine in options.sample(MACHINES, 2):
            at_s = options.uniform(5, 40)
            events += [Event(at_s, "cancel", machine), Event(at_s + 4, "start", machine)]
    if options.random() < 0.2:
        setting = replace(setting, handler_timeout_s=3 if setting.plan == "batches" else 10)
    lanes = Random(f"{seed}/lanes")
    if setting.plan == "batches" and lanes.random() < 0.7:
        setting = replace(setting, batch_workers=setting.workers)
    if setting.channel_records == 64 and max(setting.batch_workers, setting.workers) > 2:
        setting = replace(setting, channel_records=None)
        if setting.plan == "keyed" or setting.batch_workers > 1:
            events.append(Event(lanes.uniform(3, 30), "burst", number=150))
    speeds = Random(f"{seed}/speeds")
    if speeds.random() < 0.3 and setting.handler_timeout_s is None:
        at_s = speeds.uniform(3, 25)
        events += [Event(at_s - 1, "burst", number=60), _slowdown(speeds, at_s)]
        events.append(Event(at_s + speeds.uniform(0, 3), "stop", speeds.choice(MACHINES)))
    events += _silent_stops(Random(f"{seed}/stops"), events)
    return History(seed, setting, tuple(sorted(events, key=lambda each: each.at_s)))


def regained(seed: int) -> History:
    """Return a history in which calls lose their lease, and may fail after it has returned."""
    random = Random(f"{seed}/regained")
    setting = replace(
        _setting(random, parks=True),
        conflicts=random.random() < 0.5,
        partial=random.random() < 0.5,
        unique_keys=random.random() < 0.5,
        fails_late_s=random.uniform(10, 30),
    )
    slow_s = random.uniform(4, 8)
    events = [
        Event(0, "start", "m1"),
        Event(slow_s, "speed", for_s=15),
        Event(slow_s + 3, "speed"),
        Event(slow_s + 3, random.choice(["cut", "freeze"]), "m1", for_s=random.uniform(13, 18)),
        Event(slow_s + 4, "start", "m2"),
        Event(slow_s + random.uniform(18, 24), "stop", "m2"),
        *(_event(random) for _ in range(random.randint(0, 3))),
    ]
    return History(seed, setting, tuple(sorted(events, key=lambda each: each.at_s)), active_s=60.0)


def busy(seed: int) -> History:
    """Return a history with a backlog of few keys, a changing handler speed and no faults."""
    random = Random(f"{seed}/busy")
    plan: Plan = random.choice(["keyed", "batches"] * 4 + ["pool", "loop"])
    workers = random.choice([3, 8, 8])
    setting = Setting(
        shards=random.randint(2, 3),
        key_names=_crowded_keys(random, workers),
        records=10,
        plan=plan,
        workers=workers,
        batch_workers=workers if plan == "batches" else 1,
        batch_size=random.choice([7, 100]),
        channel_records=None,
        failing=random.choice([0.0, 0.0, 0.03]),
        slow=0.0,
        parks=random.random() < 0.3,
        partial=random.random() < 0.3,
        unique_keys=random.random() < 0.3,
        checks_liveness=True,
    )
    slow_s = random.uniform(10, 16)
    tenant_s = slow_s + random.uniform(0.6, 1)
    events = [
        Event(0, "start", "m1"),
        Event(0, "speed", for_s=random.choice([0.01, 0.03])),
        Event(5, "burst", number=30 if setting.batch_size > 7 else 1_000),
        _slowdown(random, slow_s),
        Event(slow_s, "hot", number=1),
        Event(tenant_s, "hot", number=70),
        Event(tenant_s, "burst", number=30),
        Event(tenant_s + random.uniform(1, 6), *random.choice([("stop", "m1"), ("start", "m2")])),
    ]
    return History(seed, setting, tuple(events), active_s=55.0)


def large_fleet(seed: int, scale: int = 1) -> History:
    """Return a history in which workers join a fleet that has a backlog of large records.

    Some workers stop or crash, and then restart.
    """
    random = Random(f"{seed}/fleet")
    machines = tuple(f"m{number + 1}" for number in range(3 + scale))
    setting = Setting(
        machines=machines,
        shards=random.randint(10, 14) * scale,
        keys=100 * scale,
        records=20,
        fan_out=random.random() < 0.25,
        interval_s=2.0,
        plan=random.choice(["keyed", "keyed", "batches"]),
        workers=8,
        channel_records=None,
        failing=random.choice([0.0, 0.03]),
        slow=0.0,
        aggregated=0.0,
        parks=random.random() < 0.3,
        checks_liveness=True,
        is_large=True,
    )
    events = [
        Event(0, "speed", for_s=random.choice([0.1, 0.4, 1.0])),
        Event(0.5, "burst", number=30 * scale),
        Event(random.choice([0.6, 5]), "burst", number=250 * scale, size_bytes=400_000 // scale),
        Event(1, "start", machines[0]),
    ]
    first_s, interval_s = random.uniform(3, 10), random.choice([0, 1, 10 / scale])
    events += [Event(first_s + n * interval_s, "start", x) for n, x in enumerate(machines[1:])]
    for _ in range(random.randint(0, 1 + scale)):
        at_s, machine = random.uniform(10, 30), random.choice(machines)
        kind = random.choice(["stop", "stop", "crash", "split"])
        events += [Event(at_s, kind, machine), Event(at_s + 8, "start", machine)]
    return History(seed, setting, tuple(sorted(events, key=lambda each: each.at_s)), active_s=40.0)


def large_events(seed: int) -> History:
    """Return a ``large_fleet`` history whose backlog arrives in the largest fan-out events.

    A storm or a lost network can interrupt the events.
    """
    history, random = large_fleet(seed), Random(f"{seed}/events")
    setting = replace(history.setting, fan_out=True, has_large_events=True)
    at_s = random.uniform(1, 10)
    faults = [
        Event(at_s, "storm", for_s=10.0, number=random.randint(1, 3)),
        Event(at_s, "cut", random.choice(setting.machines), for_s=8.5),
    ]
    events = [*history.events, *random.sample(faults, random.randint(0, 2))]
    return replace(
        history, setting=setting, events=tuple(sorted(events, key=lambda each: each.at_s))
    )


def _crowded_keys(random: Random, lanes: int) -> tuple[str, ...]:
    """Return a few keys that share three lanes."""
    names = (f"key-{random.randrange(10**6)}" for _ in count())
    crowded = (name for name in names if crc32(name.encode()) % lanes < 3)
    return tuple(islice(crowded, random.randint(3, 6)))


def _slowdown(random: Random, at_s: float) -> Event:
    return Event(at_s, "speed", for_s=random.choice([0.7, 3.0, 5.0]))


def _silent_stops(random: Random, others: list[Event]) -> list[Event]:
    """Return faults that could stop a worker from reading while it looks healthy."""
    events = []
    if random.random() < 0.3:
        at_s = random.uniform(5, 44)
        events += [Event(at_s, "revoke", x) for x in random.sample(MACHINES, random.randint(1, 3))]
    if random.random() < 0.4:
        reshards_s = [each.at_s for each in others if each.kind in ("split", "merge")]
        at_s = random.choice([random.uniform(0, 44), *reshards_s]) + random.uniform(-1, 0.3)
        events.append(Event(max(0, at_s), "false_end", for_s=random.choice([0.5, 3.0, 20.0])))
    return events


def _setting(random: Random, *, parks: bool) -> Setting:
    small = random.random() < 0.5
    return Setting(
        shards=random.randint(1, 3),
        keys=random.choice([1, 4, 8]),
        records=random.choice([30, 60, 100]),
        fan_out=random.random() < 0.4,
        interval_s=random.choice([0.2, 0.5, 1.0]),
        plan=random.choice(["loop", "keyed", "keyed", "pool", "batches"]),
        workers=random.choice([2, 3, 8]),
        start=random.choice(["horizon", "horizon", "latest", "timestamp"]),
        channel_records=random.choice([2, 8]) if small else 64,
        unsettled_records=random.choice([6, 20]) if small else 10_000,
        failing=random.choice([0.0, 0.1, 0.3]),
        slow=random.choice([0.0, 0.03, 0.1]),
        parks=parks,
        skew_s={machine: random.choice([0, 3600, -3600]) for machine in MACHINES},
    )


def _event(random: Random) -> Event:
    at_s = random.uniform(3, 42)
    machine = random.choice(MACHINES)
    kind = random.choice(_KINDS)
    if kind in ("freeze", "cut"):
        return Event(at_s, kind, machine, for_s=random.choice([0.5, 3.0, 8.5, 15.0]))
    if kind == "storm":
        lasting_s = random.choice([3.0, 10.0, 30.0])
        return Event(at_s, kind, for_s=lasting_s, number=random.randint(1, 3))
    if kind == "burst":
        return Event(at_s, kind, number=random.choice([20, 60]))
    if kind in ("split", "merge"):
        return Event(at_s, kind, number=random.randint(0, 5))
    return Event(at_s, kind, machine)


def _rolling_restart(random: Random) -> list[Event]:
    at_s, events = random.uniform(8, 20), []
    for machine in MACHINES:
        events += [Event(at_s, "stop", machine), Event(at_s + 2.0, "start", machine)]
        at_s += 5.0
    return events
