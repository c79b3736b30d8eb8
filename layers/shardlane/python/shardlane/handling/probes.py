"""Decides whether a bulk call that failed like an outage waits or is searched for a cause.

Many sinks answer a bad row or an oversized call with the error of an outage. Halving every such
call would overload a sink that is down, and only waiting tells a rate limit from an oversized call.
A *probe* passes one record of the failed call alone.

1. A call is probed once it has been blocked for ``PROBE_AFTER_S``, or once all calls of its process
   have failed for that long and for ``MIN_FAILED_BATCHES``, because Lambda may deliver each
   repetition of a batch to another process.
2. If the probe succeeds, the rest of the call is halved. Each half that fails is probed at once.
3. If that finds a bad record or an oversized call, the calls of later batches are probed at once.
   When such a probe fails before any has succeeded, the call waits and no record is blamed.
4. Calls wait again after a failed call has succeeded unchanged, which shows that the sink was at
   fault. After a bad record, they also wait again after ``MAX_MISSES`` misses in a row. A miss is
   a batch that was searched in vain, or a suspected record that succeeds when it is retried.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from enum import Enum
from math import inf
from typing import Final

PROBE_AFTER_S: Final = 15.0
MIN_FAILED_BATCHES: Final = 5
MAX_MISSES: Final = 2


class Step(Enum):
    """What follows a call of several records that failed like an outage."""

    WAIT = "wait"
    """Pass the records together again after a backoff."""
    PROBE_SINK = "probe the sink"
    """Pass one record alone. If it fails like an outage, the call waits."""
    PROBE_RECORD = "probe a record"
    """Pass the first record alone. If it fails, its policy applies."""


class Suspicion:
    """What a consumer remembers between batches. A lost update only costs a wait or a probe."""

    def __init__(self) -> None:
        self.misses_left: float = 0
        """Calls are probed at once while this is positive. It is infinite for oversized calls."""
        self.failed_batches = 0
        """The number of batches in a row in which every call failed."""
        self.failing_since_s = inf


class Probes:
    """Applies the rules to the calls of one batch. The caller provides the lock.

    A call is given as its records, which can be any hashable values. The worker omits ``now_s``,
    because it makes every repetition of a call itself.
    """

    def __init__(self, suspicion: Suspicion, now_s: float = 0.0) -> None:
        self._suspicion, self._started_s = suspicion, now_s
        self._has_waited = (
            suspicion.failed_batches >= MIN_FAILED_BATCHES
            and now_s - suspicion.failing_since_s >= PROBE_AFTER_S
        )
        self._has_probed = self._has_searched = self._has_failed = False
        self._has_succeeded = False
        """Whether the last probe, or any call after it, has succeeded."""
        self._suspects: set[Hashable] = set()
        """The records that have failed alone, and have not succeeded since."""

    @property
    def next_step(self) -> Step:
        if self._has_probed and self._has_succeeded:
            return Step.PROBE_RECORD
        is_due = self._has_waited and not (self._has_probed or self._has_succeeded)
        return Step.PROBE_SINK if is_due or self._suspicion.misses_left else Step.WAIT

    def record_wait(self) -> None:
        """A call has been blocked for ``PROBE_AFTER_S``, and its probe follows."""
        self._has_waited = True

    def record_probe(self, record: Hashable, step: Step, *, has_succeeded: bool) -> None:
        self._has_probed, self._has_succeeded = True, has_succeeded
        if not has_succeeded and step is Step.PROBE_RECORD:
            self._suspects.add(record)

    def record_split(self) -> None:
        """A failed call was halved because its probe has succeeded."""
        self._has_searched = True

    def record_failure(self, call: Sequence[Hashable]) -> None:
        self._has_failed = True
        if len(call) == 1:
            self._suspects.add(call[0])

    def record_success(self, call: Sequence[Hashable], *, is_repeated: bool) -> None:
        """``is_repeated`` means that the same call had failed like an outage."""
        self._has_succeeded = True
        if not is_repeated:
            return
        suspicion = self._suspicion
        self._has_probed = self._has_waited = False
        self._has_failed = True
        self._suspects.discard(call[0])
        if len(call) == 1 and suspicion.misses_left < inf:
            suspicion.misses_left = max(0, suspicion.misses_left - 1)
        else:
            suspicion.misses_left, self._has_searched = 0, False

    def end_batch(self) -> None:
        suspicion = self._suspicion
        if self._has_succeeded or self._has_searched:
            suspicion.failed_batches, suspicion.failing_since_s = 0, inf
        elif self._has_failed:
            suspicion.failed_batches += 1
            suspicion.failing_since_s = min(suspicion.failing_since_s, self._started_s)
        if suspicion.misses_left == inf:
            return
        if not self._has_searched:
            if suspicion.misses_left and self._has_succeeded and not self._has_failed:
                suspicion.misses_left = MAX_MISSES
        elif self._suspects:
            suspicion.misses_left = MAX_MISSES
        else:
            suspicion.misses_left = inf if self._has_waited else max(0, suspicion.misses_left - 1)


def first_of_random_key(keys: Sequence[Hashable], draw: float) -> int:
    """Return the index for ``PROBE_SINK``. The call's first record may be the cause every time."""
    return keys.index(keys[int(draw * len(keys))])
