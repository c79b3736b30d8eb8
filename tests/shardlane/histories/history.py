"""Generates histories from seeds. A history is a function's settings and a list of events."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from random import Random
from typing import Literal

from shardlane_lab.aws.mapping_config import INFINITE, Undocumented

Call = Literal[
    "value",
    "key",
    "os",
    "runtime",
    "refused",
    "drop",
    "park",
    "exit",
    "exit late",
    "slow",
    "slow late",
    "hang",
]
"""The behavior of one handler call.

The first seven values raise an exception, and only ``refused`` is an outage error. ``exit`` ends
the process and ``slow`` takes seconds, either before the record's effect or, with ``late``, after
it. ``hang`` exceeds the timeout.
"""
ERRORS: tuple[Call, ...] = ("value", "key", "os", "runtime")

Action = Literal["stop", "park", "drop"]


@dataclass(frozen=True, slots=True)
class Put:
    """A record, or an aggregate if it has several keys.

    ``calls`` lists the behavior of successive calls for one record. Later calls succeed.
    """

    at_s: float
    keys: tuple[str, ...]
    calls: tuple[Call, ...] = ()
    defect: tuple[int, Call] | None = None
    """The index of a record that fails until the mapping has caught up, and the way it fails."""
    share: float = 0.0
    """The share of the timeout that the calls for all of these records take together."""
    scripted: int = 0
    """The index of the record to which ``calls`` applies."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault in the ``number``-th call of the parking store, counted over the whole history."""

    number: int
    kind: Literal["crash", "throttle"]
    late: bool
    """Whether the fault occurs after the call has taken effect instead of before."""


@dataclass(frozen=True, slots=True)
class Deed:
    """An operator's action: a shard split, a restart of the mapping, or a redrive."""

    at_s: float
    kind: Literal["split", "restart", "redrive"]


@dataclass(frozen=True, slots=True)
class Policy:
    """The processor's failure policy. ``by_kind`` overrides ``action`` for some exceptions."""

    action: Action = "stop"
    attempts: int = 1
    max_new_keys: int | None = None
    by_kind: tuple[tuple[Call, Action], ...] = ()

    def of(self, kind: Call) -> Action:
        return dict(self.by_kind).get(kind, self.action)

    def does(self, action: Action) -> bool:
        """Return whether the policy applies ``action`` to any kind of failure."""
        return action in (self.action, *(each for _, each in self.by_kind))


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """The configuration of the stream, the mapping and the processor."""

    shards: int = 1
    source: Literal["standard", "efo"] = "standard"
    batch_size: int = 10
    window_s: int = 0
    factor: int = 1
    retries: int = INFINITE
    age_s: int = INFINITE
    bisect: bool = False
    concurrency: int | None = None
    undocumented: Undocumented = field(default_factory=Undocumented)
    timeout_s: float = 6.0
    policy: Policy = field(default_factory=Policy)
    handler: Literal["plain", "async", "threads"] = "plain"
    """``threads`` runs a synchronous handler on real threads, whose order the seed cannot fix."""
    entrypoint: bool = False
    workers: int = 1
    """The concurrency of ``async`` and ``threads`` handlers. A ``plain`` handler ignores it."""
    in_lambda: bool = False
    init_share: float = 0.0
    """The share of the timeout that a new process needs before the function is called."""
    moves: bool = False
    """Whether every delivery reaches a new execution environment, and there is always a table."""
    bulk_size: int | None = None
    bulk_share: float = 0.0
    """The share of the timeout that a bulk call takes, whatever its size."""
    names_failures: bool = False
    """Whether the bulk handler raises ``PartialFailure``."""
    must_progress: bool = False
    """Whether it is a breach if the mapping discards a record, or a healthy one is blamed."""


Event = Put | Fault | Deed


@dataclass(frozen=True, slots=True)
class History:
    seed: int
    setting: Setting
    events: tuple[Event, ...]

    def __str__(self) -> str:
        return "\n".join([f"seed {self.seed}", f"  {self.setting}", *map(_line, self.events)])

    def with_policy(self, policy: Policy) -> History:
        return replace(self, setting=replace(self.setting, policy=policy))


def drawn(seed: int) -> History:
    """Return a history that mixes handler failures, store faults and operator actions."""
    random = Random(f"{seed}/keyed batch")
    setting = _setting(random, seed)
    puts, deeds = _puts(random, setting), _deeds(random)
    if any(len(set(each.keys)) > 1 for each in puts):
        # Order across a split is not guaranteed for keys that share an aggregate.
        deeds = [each for each in deeds if each.kind != "split"]
    if setting.source == "efo" and any(len(put.keys) > 1 for put in puts):
        # The guarantees for aggregates that Lambda unpacks require the decorator.
        setting = replace(setting, entrypoint=True)
    timed: list[Put | Deed] = sorted([*puts, *deeds], key=lambda each: each.at_s)
    faults = _faults(random) if setting.policy.does("park") else []
    return History(seed, setting, (*timed, *faults))


def demanding(seed: int) -> History:
    """Return a history with slow calls and bad records in which the shard must still advance."""
    random = Random(f"{seed}/progress")
    action: Action = random.choice(["park", "drop"])
    bulk_size = random.choice([None, None, 64, 500])
    setting = Setting(
        batch_size=100,
        retries=10,
        # Bisecting can isolate a hanging record from all other keys, which prevents dropping it.
        bisect=action == "park" and random.random() < 0.5,
        timeout_s=30.0,
        policy=Policy(action, attempts=random.choice([1, 3, 30])),
        handler=random.choice(["plain", "async"]),
        entrypoint=random.random() < 0.7,
        workers=random.choice([1, 4]),
        in_lambda=True,
        init_share=random.choice([0.0, 0.02, 0.3]),
        moves=random.random() < 0.3,
        bulk_size=bulk_size,
        bulk_share=random.choice([0.0, 0.05, 0.2, 0.33, 0.45]) if bulk_size else 0.0,
        names_failures=random.random() < 0.3,
        must_progress=True,
    )
    if action == "drop" and setting.bulk_share > 0.2 and setting.policy.attempts > 3:
        # Many attempts of a slow bulk call can use up the retries, which is a documented limit.
        setting = replace(setting, policy=Policy(action, attempts=3))
    names = [f"k{number}" for number in range(random.choice([1, 3, 30]))]
    puts = []
    for _ in range(random.randint(3, 12)):
        keys = tuple(random.choices(names, k=random.choice([1, 1, 1, 4, 60])))
        kind: Call = random.choice(["value", "value", "drop", "hang"])
        if kind == "hang" and len(keys) > 1 and setting.bulk_share > 0.2:
            # Finding a hanging record in a slow bulk call costs one delivery per step, which is a
            # documented limit.
            kind = "value"
        defect = (random.randrange(len(keys)), kind) if random.random() < 0.25 else None
        share = 0.0 if bulk_size else random.choice([0.0, 0.0, 0.2, 0.35, 0.48])
        puts.append(Put(0.0, keys, defect=defect, share=share))
    return History(seed, setting, (*puts, *(Put(0.0, (f"last{n}",)) for n in range(8))))


def unpacked(seed: int) -> History:
    """Return a history in which a fan-out mapping splits aggregates over several batches."""
    random = Random(f"{seed}/unpacked")
    setting = replace(_setting(random, seed), source="efo", entrypoint=True, shards=1, factor=1)
    names = [f"k{number}" for number in range(random.choice([1, 2, 5]))]
    puts = []
    for number in range(random.randint(2, 5)):
        keys = tuple(random.choices(names, k=random.choice([1, 2, 7, 25])))
        calls = _calls(random) if random.random() < 0.7 else ()
        puts.append(Put(number / 2, keys, calls, scripted=random.randrange(len(keys))))
    deeds = [deed for deed in _deeds(random) if deed.kind != "split"]
    timed = sorted([*puts, *deeds], key=lambda event: event.at_s)
    faults = _faults(random) if setting.policy.does("park") else []
    return History(seed, setting, (*timed, *faults))


def bursts(seed: int) -> History:
    """Return a history in which so many keys fail at once that the processor tries canaries."""
    random = Random(f"{seed}/bursts")
    action, failure = random.choice([("park", "refused"), ("park", "refused"), ("drop", "value")])
    setting = replace(
        _setting(random, seed),
        shards=1,
        factor=1,
        batch_size=100,
        timeout_s=30.0,
        policy=Policy(action, attempts=random.choice([1, 1, 3])),
    )
    failing = [f"bad{number}" for number in range(random.randint(12, 24))]
    keys = failing + random.choices(failing, k=random.randint(0, 6))
    for _ in range(random.randint(0, 4)):
        keys.insert(random.randint(0, len(keys)), random.choice("ab"))
    keys += random.choices("abc", k=random.randint(0, 3))
    puts = [
        Put(0.0, (key,), (failure,) * random.choice([2, 6, 12]) if key in failing else ())
        for key in keys
    ]
    timed = sorted([*puts, *_deeds(random)], key=lambda event: event.at_s)
    faults = _faults(random) if action == "park" else []
    return History(seed, setting, (*timed, *faults))


def _line(event: Event) -> str:
    if isinstance(event, Fault):
        when = "after" if event.late else "before"
        return f"  {event.kind} {when} store call {event.number}"
    if isinstance(event, Deed):
        return f"  {event.at_s:6.2f} s  {event.kind}"
    calls = f": {', '.join(event.calls)}" if event.calls else ""
    if event.scripted:
        calls += f" (record {event.scripted})"
    if event.defect or event.share:
        calls += f" (defect {event.defect}, {event.share} of the timeout)"
    return f"  {event.at_s:6.2f} s  put {' + '.join(event.keys)}{calls}"


def _setting(random: Random, seed: int) -> Setting:
    return Setting(
        shards=random.choice([1, 1, 2]),
        source=random.choice(["standard", "standard", "efo"]),
        batch_size=random.choice([1, 3, 6, 6, 20]),
        window_s=random.choice([0, 0, 1, 3]),
        factor=random.choice([1, 1, 2, 3]),
        retries=random.choice([INFINITE, INFINITE, 0, 2, 25]),
        age_s=random.choice([INFINITE, INFINITE, INFINITE, 60]),
        bisect=random.random() < 0.5,
        concurrency=random.choice([None, None, 1]),
        undocumented=Undocumented(
            first_reported_is_halved=Random(f"{seed}/halved").random() < 0.5,
            unknown_identifier=Random(f"{seed}/unknown").choice(["fail-batch", "ignore"]),
            progress_restarts_retries=Random(f"{seed}/progress").random() < 0.8,
            partial_split_is_free=Random(f"{seed}/split").random() < 0.5,
            age_takes_whole_batch=Random(f"{seed}/age").random() < 0.2,
        ),
        # Four of the five draws are unused. They keep each seed's history unchanged.
        timeout_s=[random.choice([3.0, 6.0]) for _ in range(5)][-1],
        policy=_policy(random),
        handler=random.choice(["plain", "async"]),
        entrypoint=Random(f"{seed}/entrypoint").random() < 0.5,
        workers=random.choice([1, 2, 4]),
        in_lambda=Random(f"{seed}/runtime").random() < 0.6,
        bulk_size=Random(f"{seed}/bulk").choice([None, None, None, 4]),
        names_failures=Random(f"{seed}/named").random() < 0.5,
    )


def _policy(random: Random) -> Policy:
    action: Action = random.choice(["stop", "park", "park", "park", "drop"])
    others: list[tuple[Call, Action]] = []
    if random.random() < 0.3:
        others = [(kind, random.choice(["stop", "park", "drop"])) for kind in ("value", "key")]
    return Policy(
        action,
        attempts=random.choice([1, 1, 2, 3]),
        max_new_keys=random.choice([None, None, None, 1]) if action == "park" else None,
        by_kind=tuple(others),
    )


def _puts(random: Random, setting: Setting) -> list[Put]:
    names = [f"k{number}" for number in range(random.choice([1, 2, 3, 6]))]
    failing = random.choice([0.1, 0.25, 0.5])
    packed = random.choice([0.0, 0.15, 0.3])
    burst_s = random.choice([0.0, 0.0, 0.5, 2.0])
    at_s, puts = 0.0, []
    for _ in range(random.randint(6, 24)):
        at_s += random.uniform(0.0, burst_s)
        keys: tuple[str, ...] = (random.choice(names),)
        if random.random() < packed:
            # An aggregate mixes keys only if the mapping delivers all keys in a single sequence.
            mixed = setting.factor == 1 and setting.shards == 1
            keys = tuple(random.choice(names) if mixed else keys[0] for _ in range(3))
        calls = _calls(random) if random.random() < failing else ()
        puts.append(Put(round(at_s, 2), keys, calls))
    return puts


def _calls(random: Random) -> tuple[Call, ...]:
    once: Call = random.choice(
        ["drop", "park", "exit", "exit late", "slow", "slow", "slow late", "hang", "hang"]
    )
    errors = random.choices(ERRORS, k=random.choice([1, 1, 2, 4, 7]))
    return random.choice([(once,), tuple(errors), tuple(errors), (*errors, once)])


def _deeds(random: Random) -> list[Deed]:
    deeds = []
    for _ in range(random.randint(0, 4)):
        kind: Literal["split", "restart", "redrive"] = random.choice(
            ["split", "restart", "redrive", "redrive", "redrive"]
        )
        deeds.append(Deed(round(random.uniform(0.5, 40.0), 2), kind))
    return deeds


def _faults(random: Random) -> list[Fault]:
    faults = [
        Fault(random.randrange(40), "crash", random.random() < 0.5)
        for _ in range(random.choice([0, 1, 2, 4]))
    ]
    for _ in range(random.choice([0, 1, 2])):
        first, late = random.randrange(30), random.random() < 0.5
        length = random.choice([1, 2, 40])  # Forty throttles exhaust an invocation's retries.
        faults += [Fault(first + each, "throttle", late) for each in range(length)]
    return faults
