"""What becomes of a record whose handler failed: bounded attempts, then stop, park or drop."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

from shardlane.errors import SettingsError
from shardlane.outage import Outage, is_outage

if TYPE_CHECKING:
    from shardlane.parking.lot import ParkingLot


@dataclass(frozen=True, slots=True)
class Backoff:
    """Waits between attempts on one record, in milliseconds.

    Full jitter (AWS Architecture Blog, "Exponential Backoff And Jitter"): a wait is drawn evenly
    between 0 and the bound, so that retries of many sandboxes do not arrive together.
    """

    first_ms: float = 100.0
    """Bound of the first wait: a short hiccup of a dependency is over by then."""
    factor: float = 2.0
    most_ms: float = 5_000.0
    """Bound of every wait: a shard waits behind this record."""

    def __post_init__(self) -> None:
        if self.first_ms < 0 or self.most_ms < self.first_ms:
            raise SettingsError(
                f"Backoff(first_ms={self.first_ms}, most_ms={self.most_ms}): "
                "allowed is 0 <= first_ms <= most_ms"
            )
        if self.factor < 1:
            raise SettingsError(f"Backoff(factor={self.factor}): allowed is 1 or more")

    def bound_ms(self, failures: int) -> float:
        """The longest wait after ``failures`` failed attempts (1, 2, …)."""
        # The exponent is capped so that no number of attempts overflows a float.
        return min(self.most_ms, self.first_ms * self.factor ** min(failures - 1, 64))

    def wait_ms(self, failures: int, draw: float) -> float:
        """The wait after ``failures`` failed attempts; ``draw`` is random in [0, 1)."""
        return self.bound_ms(failures) * draw


class Outcome(Exception):
    """Raised by a handler to settle its record at once, without further attempts."""

    def __init__(self, reason: str) -> None:
        """``reason`` is stored and logged: it must hold neither payload nor key."""
        if not reason:
            raise ValueError(f"{type(self).__name__} needs a reason: say why, in a few words")
        super().__init__(reason)
        self.reason = reason


class Drop(Outcome):
    """The record is to be forgotten: counted and logged, never handled again."""


class Park(Outcome):
    """The record is to be parked now, and its key with it. Without a parking lot it fails."""


MOST_REASON_CHARACTERS = 300
"""A reason is for reading in a log line or a table; a stack of a thousand frames is not."""


class Action(Enum):
    """The end of a record that failed for good, and ``RETRY`` on the way there."""

    RETRY = "retry"
    STOP = "stop"
    PARK = "park"
    DROP = "drop"


class Verdict(NamedTuple):
    """What is to be done about one failed attempt."""

    action: Action
    reason: str
    wait_ms: float = 0.0
    """Before the next attempt, if the action is ``RETRY``."""
    too_many_fail: bool = False
    """Whether the record stays only because so many keys fail."""


@dataclass(frozen=True, slots=True)
class FailurePolicy:
    """Made by ``stop``, ``park`` or ``drop``. ``attempts`` counts the first one."""

    action: Action
    attempts: int
    backoff: Backoff
    lot: ParkingLot | None = None
    max_new_keys: int | None = None

    def __post_init__(self) -> None:
        if self.attempts < 1:
            raise SettingsError(f"attempts={self.attempts}: allowed is 1 or more")
        if self.max_new_keys is not None and self.max_new_keys < 0:
            raise SettingsError(f"max_new_keys={self.max_new_keys}: allowed is 0 or more")

    @classmethod
    def stop(cls, attempts: int = 1, backoff: Backoff = Backoff()) -> FailurePolicy:
        """Leave the record unfinished: Lambda delivers it and all later ones again."""
        return cls(Action.STOP, attempts, backoff)

    @classmethod
    def park(
        cls,
        lot: ParkingLot,
        attempts: int = 3,
        backoff: Backoff = Backoff(),
        max_new_keys: int | None = None,
    ) -> FailurePolicy:
        """Park the record in ``lot``, and its key with it, so that only this key waits.

        ``max_new_keys``: how many keys of one invocation may fail before it looks like an outage
        and the policy is ``stop``; default the larger of 5 and 30 % of its keys.
        """
        if not callable(getattr(lot, "open", None)):
            raise SettingsError(
                f"FailurePolicy.park({lot!r}): allowed is a ParkingLot(table=…, consumer=…)"
            )
        return cls(Action.PARK, attempts, backoff, lot, max_new_keys)

    @classmethod
    def drop(cls, attempts: int = 1, backoff: Backoff = Backoff()) -> FailurePolicy:
        """Forget the record, counted and logged."""
        return cls(Action.DROP, attempts, backoff)


OnFailure = FailurePolicy | Mapping[type[Exception], FailurePolicy]
"""One policy, or one for each exception class, of which ``Exception`` is the default."""


def park_unless_outage(lot: ParkingLot, attempts: int = 3) -> OnFailure:
    """In an outage everything waits until it is over."""
    return {Outage: FailurePolicy.stop(attempts), Exception: FailurePolicy.park(lot, attempts)}


_ALLOWED = (
    "FailurePolicy.stop(), .park(ParkingLot(…)) or .drop(), or a mapping from exception classes to "
    "these"
)


class Policies:
    """The policies of one processor, looked up by the nearest class of an exception."""

    def __init__(self, on_failure: OnFailure) -> None:
        if isinstance(on_failure, FailurePolicy):
            on_failure = {Exception: on_failure}
        if not isinstance(on_failure, Mapping) or not all(
            isinstance(each, FailurePolicy) for each in on_failure.values()
        ):
            raise SettingsError(f"on_failure={on_failure!r}: allowed is {_ALLOWED}")
        if Exception not in on_failure:
            raise SettingsError(
                "on_failure has no default: add an entry for Exception to the mapping"
            )
        self._by_class = dict(on_failure)
        parking = [each for each in self._by_class.values() if each.lot is not None]
        if len({id(each.lot) for each in parking}) > 1:
            raise SettingsError("on_failure parks in several lots: a processor has one")
        self.lot = parking[0].lot if parking else None
        self.gives_up = any(
            each.action in (Action.PARK, Action.DROP) for each in self._by_class.values()
        )
        """Whether a record may be settled without having been handled."""
        bounds = [each.max_new_keys for each in parking if each.max_new_keys is not None]
        self.max_new_keys = min(bounds, default=None)

    def of(self, error: Exception) -> FailurePolicy:
        nearest = next(each for each in type(error).__mro__ if each in self._by_class)
        if nearest is Exception and Outage in self._by_class and is_outage(error):
            nearest = Outage
        return self._by_class[nearest]

    def judge(self, error: Exception, failures: int, draw: float, *, last: bool = False) -> Verdict:
        """The verdict on the ``failures``-th failed attempt (1, 2, …) of a record; with ``last``
        there is no other one. ``draw`` is random in [0, 1), for the wait."""
        if isinstance(error, Drop):
            return Verdict(Action.DROP, _line(error.reason))
        if isinstance(error, Park):
            reason = _line(error.reason)
            if self.lot is None:
                return Verdict(Action.STOP, f"to be parked, but there is no lot: {reason}")
            return Verdict(Action.PARK, reason)
        policy, reason = self.of(error), reason_of(error)
        if failures < policy.attempts and not last:
            return Verdict(Action.RETRY, reason, policy.backoff.wait_ms(failures, draw))
        return Verdict(policy.action, reason)


def reason_of(error: BaseException) -> str:
    """One line about an error, short enough for a log."""
    text, name = _line(error), type(error).__name__
    return _line(f"{name}: {text}" if text else name)


def _line(said: object) -> str:
    """One short line, whatever was said: a reason that is no text, or too long for the lot's
    table, must not keep its record from being parked."""
    try:
        line = " ".join(str(said).split())
    except Exception as error:  # somebody else's __str__
        line = f"{type(error).__name__} when it was asked what it says"
    return line if len(line) <= MOST_REASON_CHARACTERS else line[: MOST_REASON_CHARACTERS - 1] + "…"
