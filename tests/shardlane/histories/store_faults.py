"""Injects throttling and crashes into the parking store calls that a history specifies."""

from shardlane.errors import StoreUnavailable
from tests.support.faulty_store import FaultyStore


class Crash(SystemExit):
    """The process ends at this point."""


class ScriptedFaults(FaultyStore):
    def __init__(self, memory, faults):
        super().__init__(memory)
        self.crashes = self.throttles = 0
        self._faults = {(each.number, each.late): each.kind for each in faults}

    def fail(self, name, *, late):
        kind = self._faults.pop((len(self.calls) - 1, late), None)
        if kind == "crash":
            self.crashes += 1
            raise Crash(1)
        if kind == "throttle":
            self.throttles += 1
            raise StoreUnavailable("throttled")
