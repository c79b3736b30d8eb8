"""A parked key with its retry schedule."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from typing import NamedTuple

from shardlane.errors import HandlerTimeout, ProcessCrashed

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
SCHEDULE_TOLERANCE_MS = 15_000
"""The schedule fires once a minute, but not to the second."""
BUSY_KEY_RECORDS = 1_000
BUSY_KEY_WAIT_MS = MINUTE_MS
"""The longest wait for a key with a large backlog, which grows with every minute of delay."""
MAX_SPREAD_MS = 40_000
"""The first wait after an outage error is up to this much shorter than a minute."""
MAX_HINT_LEVEL = 6
MAX_BATCH_TRIES = 2
"""After this many failed redrives, batches leave a key to the schedule."""
DRAIN_FACTOR = 2
"""A batch redrives this many records of a flowing key for each one that it parks."""
SKEW_MS = 60_000
"""A hold outlasts its work by this margin, because another machine's clock evaluates it."""
BATCH_HOLDER = "batch#"
"""The prefix of ``holder`` if a Lambda batch holds the key. Other holders have hexadecimal IDs."""


def key_hash(key: str) -> str:
    """Return the key's SHA-256 in hexadecimal, which identifies it in the table and in logs."""
    return hashlib.sha256(key.encode("utf-8", "surrogatepass")).hexdigest()


def is_crash_or_hang(reason: str) -> bool:
    return reason.partition(":")[0] in (ProcessCrashed.__name__, HandlerTimeout.__name__)


class Tries(NamedTuple):
    """Consecutive redrives of a key that handled no record. Times use the redrive's clock."""

    times: int = 0
    first_ms: int = 0
    """When these redrives began. For a flowing key, when it last handled a record."""
    due_ms: int = 0
    """The time of the next attempt. A key that was never redriven is due immediately."""

    def is_due(self, now_ms: float) -> bool:
        return self.due_ms <= now_ms + SCHEDULE_TOLERANCE_MS

    @property
    def rests(self) -> bool:
        """Whether the key has failed for a day, after which it is retried only daily."""
        return self.due_ms - self.first_ms > DAY_MS

    @classmethod
    def after_delaying_batch(cls, now_ms: float) -> Tries:
        """Return the schedule after a batch has waited for a slow attempt that failed. Batches
        try the key no more, but it stays due for the next scheduled run."""
        return cls(MAX_BATCH_TRIES, round(now_ms), round(now_ms))

    @property
    def has_delayed_batch(self) -> bool:
        """Whether this is ``after_delaying_batch``. No other counted failure lacks a wait."""
        return self.times == MAX_BATCH_TRIES and self.due_ms == self.first_ms


UNTRIED = Tries()


class Hint(NamedTuple):
    """Lets a redrive find a recently parked key without a sweep. It may be stale or missing."""

    consumer: str
    level: int
    """0 for a key that was never redriven, then its number of failures."""
    time_ms: int
    """When the key was parked (level 0) or is due."""
    key_hash: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkedKey:
    """The item that exists for as long as a key is parked."""

    consumer: str
    key: str
    version: int
    """Increases with every write that adds records, so that a redrive cannot lift the key over
    a record that it has not seen."""
    holder: str | None = None
    """The redrive run, edit or batch that holds the key."""
    hold_until_ms: int | None = None
    count: int = 1
    """The number of records parked since the key was, including those redriven since."""
    since_ms: int
    reason: str
    tries: Tries = UNTRIED
    flowing: bool = False
    """Whether the key is making progress, but time or an outage error ended its last redrive."""
    derived: bool = field(default=False, compare=False)
    """Whether the name is known to come from ``key=``, so that it is not a partition key."""
    stream: str = field(default="", compare=False)
    """The stream of the record that parked the key; empty if an earlier release parked it."""

    @property
    def key_hash(self) -> str:
        return key_hash(self.key)

    @property
    def error_class(self) -> str:
        """The name of the exception that parked the key; empty for a free-text reason."""
        name = self.reason.partition(":")[0]
        return name if name.isidentifier() else ""

    @property
    def hint(self) -> Hint | None:
        """The hint that belongs to the key in this state, if any."""
        times, _, due_ms = self.tries
        if not due_ms:
            return Hint(self.consumer, 0, self.since_ms, self.key_hash)
        if times > MAX_HINT_LEVEL and self.count < BUSY_KEY_RECORDS:
            return None
        return Hint(self.consumer, min(max(times, 1), MAX_HINT_LEVEL), due_ms, self.key_hash)

    @property
    def is_suspect(self) -> bool:
        """For a key that is not held, whether a process died or hung while it worked on it."""
        return self.holder is not None or (is_crash_or_hang(self.reason) and not self.flowing)

    @property
    def has_batch_hold(self) -> bool:
        """Whether the holder is a Lambda batch, even if its hold has expired."""
        return self.holder is not None and self.holder.startswith(BATCH_HOLDER)

    def has_flowed_since(self, time_ms: float) -> bool:
        """Return whether the key is flowing and has handled a record after this time."""
        return self.flowing and self.tries.first_ms > time_ms

    def is_held(self, now_ms: float) -> bool:
        return self.holder is not None and (self.hold_until_ms or 0) >= now_ms

    def one_more(self, now_ms: float) -> Tries:
        """Return the schedule that applies if the process dies in an attempt that starts now.

        Only a suspect runs alone. Any other key may merely have shared a claim with the cause, so
        it is due again, as a suspect, when its hold expires.
        """
        tries = self.after_crash(now_ms)
        return tries if self.is_suspect else tries._replace(due_ms=round(now_ms) + MINUTE_MS)

    def after_crash(self, now_ms: float) -> Tries:
        """Return the schedule after an attempt in which this key ended the process."""
        times, first_ms = self.tries.times + 1, self.tries.first_ms or round(now_ms)
        wait_ms = DAY_MS if now_ms - first_ms >= DAY_MS else self._wait_ms(times)
        return Tries(times, first_ms, round(now_ms) + wait_ms)

    def after_failure(self, now_ms: float) -> Tries:
        """Return the schedule after an attempt that failed without killing its process."""
        tries = self.after_crash(now_ms)
        if self.count < BUSY_KEY_RECORDS or tries.rests:
            return tries
        return tries._replace(due_ms=min(tries.due_ms, round(now_ms) + BUSY_KEY_WAIT_MS))

    def spread(self, tries: Tries) -> Tries:
        """Shorten a wait by an amount that differs by key. Keys that a rate limit has rejected
        together would otherwise return together, and leave the sink idle in between."""
        early_ms = MAX_SPREAD_MS * int(self.key_hash[4:8], 16) // 0xFFFF
        return tries._replace(due_ms=tries.due_ms - early_ms)

    @property
    def tried_ms(self) -> int:
        """The time of the last attempt that changed the schedule. It is derived from the wait, so
        a change to ``_wait_ms`` also changes the meaning of stored keys."""
        times, first_ms, due_ms = self.tries
        return due_ms - (DAY_MS if due_ms - first_ms >= 2 * DAY_MS else self._wait_ms(times))

    def _wait_ms(self, times: int) -> int:
        """1, 2, 4, ... minutes, up to a limit of 30 to 60 minutes. The limit differs by key, so
        that one of many keys is due soon after an outage ends."""
        max_ms = HOUR_MS * (1 + int(self.key_hash[:4], 16) / 0xFFFF) / 2
        return round(min(MINUTE_MS << (times - 1), max_ms)) if times else 0
