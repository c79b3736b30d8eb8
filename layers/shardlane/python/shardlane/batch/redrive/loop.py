"""The redrive loop of a Lambda function, which runs on request or after a batch."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from shardlane.batch.runner import Runner
from shardlane.batch.state import Batch
from shardlane.errors import BadRecord, ParkingError
from shardlane.record import RawRecord, Record
from shardlane.support.validation import check_integer

if TYPE_CHECKING:
    from shardlane.batch.redrive.claim_events import Results
    from shardlane.parking.redrive.run import Redrive
    from shardlane.telemetry import BatchMetrics

    Send = Callable[[list[Record], Redrive], Results]
    """Passes the records of one claim to the function or its handler."""

MAX_BATCH_SIZE = 10_000
"""The largest ``BatchSize`` of an event source mapping."""
DEFAULT_BATCH_SIZE = 800
"""Applies if the mapping's size is unknown. Release 0.3 sent events of up to this size."""


class Redrives:
    """Runs redrives with one processor's settings. The parking code is imported on first use."""

    def __init__(self, runner: Runner, metrics: Callable[[], BatchMetrics | None]) -> None:
        self._runner = runner
        self._metrics = metrics
        self.batch_size = _batch_size(os.environ) or max(DEFAULT_BATCH_SIZE, runner.bulk_size or 0)
        """The maximum number of Kinesis records in one event."""

    def on_request(self, entries: list[RawRecord], context: Any, send: Send) -> dict[str, Any]:
        """Run the redrive that an event requests, and return the function's response."""
        from shardlane.batch.redrive.open import open_redrive

        return _run(open_redrive(entries, self._runner, context, self._metrics()), send)

    def after_batch(
        self,
        batch: Batch,
        context: Any,
        send: Send,
        started_s: float,
        *,
        has_entrypoint: bool = False,
    ) -> None:
        """Redrive busy keys after their settled batch, so that they drain faster than they fill.

        ``started_s`` is when the invocation began. Only under ``entrypoint`` can the function
        choose a handler for the records of another stream.
        """
        if not (quotas := batch.settlement.drain_quotas()):
            return
        from shardlane.batch.redrive.open import open_drain
        from shardlane.parking.redrive.scope import KeyScope

        runner, stream = self._runner, None
        if not has_entrypoint:
            with suppress(BadRecord):
                stream = batch.records.record(0).stream
        scope = KeyScope(quotas=quotas, stream=stream)
        used_s = runner.clock.monotonic_s() - started_s
        try:
            _run(open_drain(scope, runner, context, self._metrics(), used_s=used_s), send)
        except ParkingError as error:  # the batch is settled, and must not be delivered again
            runner.logger.warning("Could not redrive parked keys after the batch: %s", error)


def _run(run: Redrive, send: Send) -> dict[str, Any]:
    """Commit each claim after ``send`` has returned, which makes its effects durable."""
    while claimed := run.claim():
        run.commit(send(claimed, run))
    return run.close()


def _batch_size(environ: Mapping[str, str]) -> int | None:
    text = environ.get("REDRIVE_BATCH_SIZE", "").strip()
    if not text:
        return None
    return check_integer(
        "REDRIVE_BATCH_SIZE", int(text) if text.isdecimal() else text, 1, MAX_BATCH_SIZE
    )
