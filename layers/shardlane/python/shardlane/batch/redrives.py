"""Starts the redrive runs of a Lambda function, on request or after a batch."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from shardlane.batch.runner import Runner
from shardlane.batch.state import Batch
from shardlane.clock import remaining_ms
from shardlane.errors import ParkingError
from shardlane.record import RawRecord

if TYPE_CHECKING:
    from shardlane.parking.redrive import Redrive
    from shardlane.telemetry import BatchMetrics, FailureLogger


class Redrives:
    """Opens runs with one processor's settings. The parking code is imported on first use."""

    def __init__(
        self, runner: Runner, logger: FailureLogger, metrics: Callable[[], BatchMetrics | None]
    ) -> None:
        self._runner = runner
        self._logger = logger
        self._metrics = metrics

    def drain(
        self, batch: Batch, context: Any, redrive: Callable[[Redrive], object], own_s: float = 0.0
    ) -> None:
        """Redrive busy keys after their batch, so that they drain faster than they fill.

        ``own_s`` is the time that the function takes outside the processor. It must fit into the
        second half of the remaining time, because a timeout would repeat the settled batch.
        """
        quotas = batch.settlement.drain_quotas()
        if not quotas or batch.schedule.unsettled():
            return
        if batch.clock.monotonic_s() + 2 * own_s >= batch.deadline.stop_s:
            return
        from shardlane.parking.invocation import open_drain

        try:
            redrive(open_drain(quotas, self._runner.policies, **self._settings(context)))
        except ParkingError as error:  # the batch is settled, and must not be delivered again
            self._logger.warning("Could not redrive parked keys after the batch: %s", error)

    def open(self, entries: list[RawRecord], context: Any) -> Redrive:
        from shardlane.parking.invocation import open_redrive

        return open_redrive(entries, self._runner.policies, **self._settings(context))

    def _settings(self, context: Any) -> dict[str, Any]:
        return {
            "clock": self._runner.clock,
            "draw": self._runner.draw,
            "workers": self._runner.workers,
            "remaining_ms": lambda: remaining_ms(context),
            "metrics": self._metrics(),
            "logger": self._logger,
        }
