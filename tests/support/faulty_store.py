"""Wraps a parking store so that tests can observe its calls or make them fail."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from shardlane.errors import StoreUnavailable
from shardlane.parking.stores import MemoryParkingStore

CALLS = (
    "keys",
    "park_first",
    "park_behind",
    "acquire",
    "key",
    "parked",
    "lift",
    "extend",
    "remove",
    "note_failure",
    "release",
    "find_keys",
    "count_keys",
    "occupant",
    "overwrite",
    "reschedule",
    "count_attempt",
    "clear_attempts",
    "hints",
    "put_hint",
    "delete_hint",
    "sweep_state",
    "save_sweep_state",
    "read_note",
    "write_note",
    "delete_note",
)


def hooked(
    store: Any, before: Callable[[str], None], after: Callable[[str], None] = lambda name: None
) -> Any:
    """Wrap ``store`` so that ``before(name)`` and ``after(name)`` run around each of its calls.

    An error from either hook reaches the caller. If ``after`` raises, the call has taken effect.
    """

    class Hooked:
        blocking = False

        def __getattr__(self, name: str) -> Any:
            method = getattr(store, name)
            if name not in CALLS:
                return method

            def call(*args: Any, **kwargs: Any) -> Any:
                before(name)
                answer = method(*args, **kwargs)
                after(name)
                return answer

            return call

    return Hooked()


class FaultyStore:
    """Passes the calls of ``store`` to ``memory``. A subclass raises in ``fail`` to fail one."""

    def __init__(self, memory=None):
        self.memory = MemoryParkingStore() if memory is None else memory
        self.calls = []
        self.store = hooked(self.memory, self._before, lambda name: self.fail(name, late=True))

    def _before(self, name):
        self.calls.append(name)
        self.fail(name, late=False)

    def fail(self, name, *, late):
        """Called before each call, and with ``late`` after it has taken effect."""


class Outage(FaultyStore):
    """Makes a number of calls of each named method raise ``StoreUnavailable``.

    ``park_first=2`` fails two calls before they take effect, and ``late_park_first=1`` fails one
    after it has taken effect.
    """

    def __init__(self, **failures):
        super().__init__()
        self.left = failures

    def fail(self, name, *, late):
        name = f"late_{name}" if late else name
        if self.left.get(name, 0) > 0:
            self.left[name] -= 1
            raise StoreUnavailable(f"{name}: throttled")
