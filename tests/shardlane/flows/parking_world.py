"""Simulates one shard with interleaved invocations and redrives, and checks the delivery contract.

Invocations can crash, or continue as zombies after the mapping has abandoned them. The clock can
jump past the expiry of holds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import Backoff, FailurePolicy, KeyedBatchProcessor, ParkingLot, Record
from shardlane.errors import StoreUnavailable
from shardlane.parking.keys import Tries
from shardlane.parking.operations import ReplaceResult, replace_first
from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import key_hash
from tests.shardlane.flows.turns import Actor, Killed, Turns
from tests.shardlane.parking.lots import parked, parked_key
from tests.shardlane.parking.released_code import released, released_processor, released_store
from tests.support.entries import FIRST, Context, entry
from tests.support.faulty_store import hooked
from tests.support.ledger import Ledger

CONSUMER = "billing"
TIMEOUT_MS = 1_000
HOLD_MS = 61_000
"""A redrive holds a key for the function's timeout plus a minute."""


@dataclass(frozen=True)
class Weather:
    """A fault profile, which gives the probability of each fault at each opportunity."""

    death: float = 0.0
    """An invocation or a redrive crashes."""
    abandonment: float = 0.0
    """The mapping abandons an invocation, which continues to run as a zombie."""
    throttle: float = 0.0
    """A store call fails, either before or after it takes effect."""
    jump: float = 0.0
    """The clock jumps past the expiry of every hold."""
    redriver_death: float = 0.0
    """A redrive crashes."""
    rest: float = 0.0
    """The clock jumps past the expiry of every hold while no redrive is running."""
    torn_page: float = 0.0
    """A read of parked records misses one that was written during the read."""
    failed_write: float = 0.0
    """The function's write after the batch fails. This applies only with ``entrypoint``."""
    killer: float = 0.0
    """A failing record kills its process instead of raising."""
    replacement: float = 0.0
    """An operator replaces a key's first record instead of redriving it."""
    idle_turns: int = 1
    """The number of turns that a redriver waits between runs. This is not a probability."""
    redrives: int = 2
    """The number of concurrent redrivers. This is not a probability."""


CALM = Weather()
STORM = Weather(
    death=0.01,
    abandonment=0.01,
    throttle=0.03,
    jump=0.02,
    torn_page=0.5,
    failed_write=0.1,
    killer=0.3,
    replacement=0.05,
)
CROWD = Weather(throttle=0.01, torn_page=0.5, failed_write=0.1, redrives=5)
"""Many redrivers compete.

No hold expires and there are no zombies, so a key's calls never overlap.
"""
SPARSE = Weather(
    death=0.002, throttle=0.01, torn_page=0.5, failed_write=0.1, idle_turns=80, redrives=1
)
"""Redrives are rare, so that batches drain their own keys."""
FIRE = Weather(throttle=0.01, redriver_death=0.02, rest=0.02, redrives=10)
"""Redrives crash repeatedly while their keys receive records.

Invocations do not crash, so every duplicate must come from an interrupted redrive.
"""


class WriteFailed(Exception):
    """The function could not write what its handler collected."""


@dataclass
class World:
    """One history.

    ``run`` starts with faults, and then continues without them until all is done.
    """

    random: Random
    store: Any
    weather: Weather
    records: int = 24
    keys: int = 2
    batch_size: int = 3
    max_turn_ms: float = 20
    """With long turns, redrives run out of time and batches drain their keys."""
    one_bad_in: int = 4
    """With few bad records, redrives catch up with the records that are being parked."""
    entrypoint: bool = False
    """Whether the function is decorated, and writes its effects after the batch."""
    other_keys: int = 0
    """The number of extra parked keys that are never due.

    A large number forces the use of lookups, hints and the sweep.
    """
    release: str | None = None
    """An earlier release that serves half of the invocations."""
    now_ms: float = 1_790_000_000_000.0
    steps: Counter[str] = field(default_factory=Counter)
    """How often each store call and each notable step happened."""
    checkpoint: int = 0
    events: list[tuple[str, int]] = field(default_factory=list)
    """The start (or "collect"), effect and end of each call, as (kind, position) in time order."""
    cut_short: Counter[int] = field(default_factory=Counter)
    """For each position, the redrives that ended after the effect without deleting the record."""

    def __post_init__(self) -> None:
        self.turns = Turns(self.random)
        self.key_of = [f"k{self.random.randrange(self.keys)}" for _ in range(self.records)]
        poison = self.random.sample(range(self.records), k=self.records // self.one_bad_in)
        self.failures = Counter({position: self.random.choice((1, 1, 3)) for position in poison})
        self._weather = self.weather
        self._redriving: dict[str, set[int]] = {}
        """Maps each actor that is in a redrive to the records that it has committed."""
        self._replaced: set[int] = set()
        """Replacements that no handler has seen yet."""
        self._replacements: set[str] = set()
        never = Tries(9, 10**14, 10**14)
        for key in map(str, range(self.other_keys)):
            self.store.park_first(parked_key(key, tries=never), parked(0, key))
        self.seen_by_actors = hooked(self.store, self._around, self._around)
        self.seen_by_actors.parked = self._read_torn
        lot = ParkingLot(consumer=CONSUMER, store=self.seen_by_actors)
        self._policy = FailurePolicy.park(lot, attempts=1, backoff=Backoff(0, 1, 0))

    # The clock that all actors share

    def monotonic_s(self) -> float:
        return self.now_ms / 1000

    def wall_ms(self) -> float:
        return self.now_ms

    def sleep_s(self, seconds: float) -> None:
        self.now_ms += seconds * 1000
        self.turns.pause()

    def run(self) -> None:
        self.turns.spawn("mapping", self._map)
        for number in range(self.weather.redrives):
            self.turns.spawn(f"redrive-{number}", self._redrive_in_a_storm)
        turns = 0
        while self.turns.step():
            turns += 1
            self._blow()
            if turns == 1_500:
                self._weather = CALM
            assert turns < 20_000, "the history does not end"
        self._weather = CALM
        for key in self._parked_keys():
            self.now_ms += 2 * HOLD_MS
            self._drain(key.key_hash)

    def _blow(self) -> None:
        weather, random = self._weather, self.random
        self.now_ms += random.uniform(0, self.max_turn_ms)
        if random.random() < weather.jump:
            self.now_ms += HOLD_MS * 1.2
        if random.random() < weather.rest and not self._redriving:
            self.now_ms += HOLD_MS * 1.2
        if random.random() < weather.death and self.turns.actors:
            actor = random.choice(self.turns.actors)
            if actor.name != "mapping":
                actor.kill()
        for actor in self.turns.actors:
            if random.random() < weather.redriver_death * self._danger(actor.name):
                actor.kill()

    def _danger(self, name: str) -> int:
        """Return the weight of the actor's crash probability.

        It is highest between a record's effect and its deletion, and zero outside a redrive.
        """
        if name not in self._redriving:
            return 0
        return 40 if any(map(self._is_parked, self._redriving[name])) else 1

    def _happens(self, chance: str) -> bool:
        happens = self.random.random() < getattr(self._weather, chance)
        self.steps[chance] += happens
        return happens

    def _around(self, name: str, unavailable: type[Exception] = StoreUnavailable) -> None:
        self.steps[name] += 1
        self.turns.pause()
        if self._happens("throttle"):
            raise unavailable(f"{name}: throttled")

    def _read_torn(self, consumer: str, hash_: str, most: int, *_: Any) -> list[Any]:
        before = {each.place for each in self.store.parked(consumer, hash_)}
        self._around("parked")
        for _ in range(self.random.choice((0, 12)) if self._weather.torn_page else 0):
            self.turns.pause()
        after = self.store.parked(consumer, hash_)
        page = [each for each in after if each.place in before or not self._happens("torn_page")]
        self._around("parked")
        return page[:most]

    def _parked_keys(self) -> list[Any]:
        hashes = [key_hash(f"k{number}") for number in range(self.keys)]
        return list(filter(None, self.store.find_keys(CONSUMER, hashes).values()))

    # The mapping

    def _map(self) -> None:
        size = self.batch_size
        while self.checkpoint < self.records:
            upto = min(self.checkpoint + size, self.records)
            answer: list[Any] = []
            invocation = self.turns.spawn("invocation", partial(self._invoke, upto, answer))
            if not self._wait_for(invocation) or not answer:
                size = max(1, size // 2)  # It timed out or failed, so the batch is bisected.
                continue
            size = self.batch_size
            for _ in range(self.random.choice((0, 20))):
                self.turns.pause()
            failures = answer[0]["batchItemFailures"]
            if failures:
                self.checkpoint = (int(failures[0]["itemIdentifier"]) - FIRST) // 7
            else:
                self.checkpoint = upto

    def _wait_for(self, invocation: Actor) -> bool:
        """Return whether the invocation ended before the mapping abandoned it."""
        while invocation.alive:
            if self.random.random() < self._weather.abandonment:
                return False
            self.turns.pause()
        return True

    def _invoke(self, upto: int, answer: list[Any]) -> None:
        event = {"Records": [self._entry(each) for each in range(self.checkpoint, upto)]}
        with suppress(WriteFailed):
            answer.append(self._processed(event, None))

    # The consumer function

    def _entry(self, position: int) -> dict[str, Any]:
        return entry(position, self.key_of[position])

    def _processed(self, event: dict[str, Any], context: Any) -> Any:
        settings = {"clock": self, "draw": self.random.random}
        if self.release and self.random.random() < 0.5:
            self.steps[self.release] += 1
            unavailable = released(self.release, "errors").StoreUnavailable
            around = partial(self._around, unavailable=unavailable)
            store = hooked(released_store(self.release, self.store), around, around)
            processor = released_processor(self.release, store, **settings)
        else:
            processor = KeyedBatchProcessor(on_failure=self._policy, **settings)
        processor.metrics = None  # Metrics would be printed to standard output.
        if self.entrypoint:
            return processor.entrypoint(partial(self._collecting, processor))(event, context)
        return process_partial_response(event, self._handle, processor, context)

    def _collecting(self, processor: Any, event: dict[str, Any], context: Any) -> Any:
        # A hold protects the order of a batch's late write, so it must not expire early.
        is_protected = not (self.weather.jump or self.weather.rest)
        rows = [] if is_protected or "shardlane" in event["Records"][0] else None
        handler = partial(self._handle, rows=rows)
        response = process_partial_response(event, handler, processor, context)
        for _ in range(self.random.choice((1, 1, 20))):
            self.turns.pause()
        if self._happens("failed_write"):
            raise WriteFailed
        for record in rows or ():
            self._affect(record)
        return response

    def _handle(self, record: Record, rows: list[Record] | None = None) -> None:
        position = _position(record)
        self.events.append(("start" if rows is None else "collect", position))
        self.steps["drained"] += self._actor == "invocation" and self._is_parked(position)
        try:
            for _ in range(self.random.choice((0, 0, 1, 20))):
                self.turns.pause()
            if self.failures[position] > 0:
                self.failures[position] -= 1
                raise Killed if self._happens("killer") else RuntimeError("boom")
            if rows is None:
                self._affect(record)
            else:
                rows.append(record)
            self.turns.pause()
        finally:
            self.events.append(("end", position))

    def _affect(self, record: Record) -> None:
        self.events.append(("effect", _position(record)))
        self._redriving.get(self._actor, set()).add(_position(record))
        if record.data == b"replaced":
            self._replaced.discard(_position(record))

    # Redrives

    def _redrive_in_a_storm(self) -> None:
        while self._weather is not CALM or self.checkpoint < self.records:
            for _ in range(self.weather.idle_turns):
                self.turns.pause()
            keys = self._parked_keys()
            if keys and self._happens("replacement"):
                self._replace(self.random.choice(keys).key_hash)
            elif keys:
                with self._noting_its_death():
                    self._redrive(self.random.choice([None, *(key.key_hash for key in keys)]))
            elif self.checkpoint == self.records:
                return

    def _replace(self, hash_: str) -> None:
        def note(call: str) -> None:
            if call == "overwrite" and (now := self.store.occupant(head)) and now.replaced_ms:
                if now.rev not in self._replacements:
                    self._replaced.add(_position(head))
                self._replacements.add(now.rev)
            self.turns.pause()

        for head in self.store.parked(CONSUMER, hash_, 1):
            if not head.replaced_ms:
                store = hooked(self.store, lambda call: self.turns.pause(), note)
                result = replace_first(store, head, b"replaced", clock=self)
                self.steps["replaced"] += result is ReplaceResult.REPLACED

    @property
    def _actor(self) -> str:
        actor: Actor = self.turns.here.actor
        return actor.name

    @contextmanager
    def _noting_its_death(self) -> Iterator[None]:
        """Count the records that a redrive commits but leaves in the lot. They will run again."""
        self._redriving[self._actor] = set()
        try:
            yield
        finally:
            self.cut_short.update(filter(self._is_parked, self._redriving.pop(self._actor)))

    def _is_parked(self, position: int) -> bool:
        lot = self.store.parked(CONSUMER, key_hash(self.key_of[position]))
        return any(_position(each) == position for each in lot)

    def _drain(self, hash_: str) -> None:
        def drain() -> None:
            while self.store.key(CONSUMER, hash_) is not None:
                self._redrive(hash_)

        self.turns.spawn("drain", drain)
        turns = 0
        while self.turns.step():
            turns += 1
            assert turns < 20_000, "a key is never redriven to its end"

    def _redrive(self, hash_: str | None) -> None:
        """Redrive one key, or run a scheduled redrive if ``hash_`` is None."""
        self._processed(redrive_event(hash_ and [hash_]), Context(TIMEOUT_MS))

    # The contract

    def broken_promises(self) -> Iterator[str]:
        """Yield a description of each violation of the delivery contract."""
        ledger = Ledger(self.key_of)
        for kind, position in self.events:
            if kind == "start":
                ledger.check_order(position)
            elif kind == "effect":
                ledger.commit(position)
        yield from ledger.breaches
        handled = ledger.effects
        if lost := ledger.missing():
            yield f"{lost} were never handled"
        if self._replaced:
            yield f"the replacements of {sorted(self._replaced)} were never handled"
        if self._parked_keys():
            yield "a key stayed quarantined"
        for key in set(self.key_of):
            if self.store.parked(CONSUMER, key_hash(key)):
                yield f"records stayed in the lot of {key}"
        if not (self.weather.jump or self.weather.abandonment):
            yield from self._overlapping()
        twice = sorted(position for position, count in handled.items() if count > 1)
        if self.weather is CALM and twice:
            yield f"{twice} were handled twice although nothing went wrong"
        if self.weather is FIRE:
            yield from self._not_exactly_as_often(handled)

    def _not_exactly_as_often(self, handled: Counter[int]) -> Iterator[str]:
        """Check that each record ran once, plus once per redrive that failed to delete it."""
        for position in range(self.records):
            if handled[position] != 1 + self.cut_short[position]:
                yield (
                    f"{position} had {handled[position]} effects; {self.cut_short[position]} "
                    "redrives died behind one"
                )

    def _overlapping(self) -> Iterator[str]:
        running: Counter[str] = Counter()
        for kind, position in self.events:
            running[self.key_of[position]] += {"start": 1, "collect": 1, "effect": 0, "end": -1}[
                kind
            ]
            if running[self.key_of[position]] > 1:
                yield f"{position} ran while another record of its key did"


def _position(record: Any) -> int:
    return (int(record.sequence_number) - FIRST) // 7


def varied(seed: int, store: Any, weather: Weather) -> World:
    """Return a world whose function and lot size also depend on the seed."""
    other_keys = 150 if seed % 4 >= 2 else 0
    traffic = {"keys": 1, "one_bad_in": 12, "max_turn_ms": 4} if seed % 8 >= 4 else {}
    return World(
        Random(seed), store, weather, entrypoint=seed % 2 == 1, other_keys=other_keys, **traffic
    )


@contextmanager
def played(world: World) -> Iterator[list[str]]:
    """Run a history, end all of its threads, and yield its violations."""
    try:
        world.run()
        broken = list(world.broken_promises())
    except AssertionError as endless:
        broken = [str(endless)]
    finally:
        world.turns.end()
    yield broken
