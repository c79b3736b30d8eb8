"""Sends the table requests of a redrive run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from shardlane.errors import StoreUnavailable
from shardlane.parking.lot import OpenLot
from shardlane.parking.retries import StoreRetries

T = TypeVar("T")

CALL_TIMEOUT_S = 10.0
"""How long one call to an unavailable store is retried."""


class RedriveLot(OpenLot):
    """Gives each call its own deadline, because a run may be long."""

    def call(self, method: Callable[..., T], *args: Any) -> T:
        if self.until_s is None:
            # The caller cannot wait, but one conflict on a busy key should not end its run.
            for _ in range(2):
                with suppress(StoreUnavailable):
                    return method(*args)
            return method(*args)
        until_s = min(self.until_s, self.clock.monotonic_s() + CALL_TIMEOUT_S)
        retries = StoreRetries(self.clock, self.draw, until_s)
        return retries(lambda: method(*args), blocking=self.blocking)
