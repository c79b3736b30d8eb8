"""The redrive loop of a Lambda function, which runs on request or after a batch."""

from __future__ import annotations

import math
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
    from shardlane.batch.redrive.claim_events import ClaimResults
    from shardlane.handling.redrive import Redrive
    from shardlane.parking.keys import ParkedKey
    from shardlane.parking.redrive.scope import KeyScope
    from shardlane.telemetry import BatchMetrics

    Send = Callable[[list[Record], Redrive], ClaimResults]
    """A callable that passes a set of parked records to the Lambda function or its record
    handler."""

MAX_BATCH_SIZE = 10_000
"""The largest ``BatchSize`` of an event source mapping."""
DEFAULT_BATCH_SIZE = 800
"""The maximum number of Kinesis records in a redrive event if the mapping's batch size is unknown.
A larger ``bulk_size`` replaces this value. Release 0.3 sent events of up to this size."""
KEY_RETRY_DELAY_S = 30.0
"""The minimum time before a due key is redriven again after a batch. A key stays due if such a
redrive fails, so it would otherwise be retried after every batch."""
PAUSE_FACTOR = 20
"""The length of the pause after an unsuccessful redrive, as a multiple of the redrive's duration.
It applies to redrives that run after a batch. Redrives that handle no record therefore use at most
a twentieth of the time."""


class Redrives:
    """Runs redrives with one processor's settings. The parking code is imported on first use."""

    def __init__(self, runner: Runner, metrics: Callable[[], BatchMetrics | None]) -> None:
        self._runner = runner
        self._metrics = metrics
        self._tried_s: dict[str, float] = {}
        """For each key, the end time of the last redrive that followed a batch. For thread safety,
        the dictionary is replaced instead of changed."""
        self._paused_until_s = -math.inf
        """The end of the pause during which due keys are not redriven after a batch. The pause does
        not apply to a key whose last redrive was making progress."""
        self.batch_size = _read_batch_size(os.environ) or max(
            DEFAULT_BATCH_SIZE, runner.bulk_size or 0
        )
        """The maximum number of Kinesis records in one event."""

    def on_request(self, entries: list[RawRecord], context: Any, send: Send) -> dict[str, Any]:
        """Run the redrive that an event requests, and return the function's response."""
        from shardlane.batch.redrive.open import open_redrive

        return _run(open_redrive(entries, self._runner, context, self._metrics()), send)

    def pause_after_timeout(self, batch: Batch) -> None:
        """Pause the redrives that run after batches, if one of them may have caused a timeout.

        The pause affects only due keys. A timeout is assumed if Lambda has repeated this batch and
        a redrive has abandoned its hold on one of the batch's keys. Without the pause, each due key
        whose handler hangs would cause another timeout.
        """
        invocation, clock = batch.budget.invocation, self._runner.clock
        if not (batch.settlement.has_replays and invocation.in_lambda):
            return
        from shardlane.parking.redrive.eligibility import was_abandoned

        keys = batch.settlement.get_found_parked_keys(batch.records.keys)
        if any(was_abandoned(key, clock.wall_ms(), 1000 * invocation.timeout_s) for key in keys):
            self._paused_until_s = clock.monotonic_s() + PAUSE_FACTOR * invocation.timeout_s

    def after_batch(
        self,
        batch: Batch,
        context: Any,
        send: Send,
        started_s: float,
        *,
        has_entrypoint: bool = False,
    ) -> None:
        """Redrive the parked keys to which a settled batch has added records.

        This lets those keys drain faster than they fill. ``started_s`` is when the invocation
        began.

        Without ``entrypoint``, a key is redriven only if it belongs to this stream and its last
        redrive was making progress. The reason is that the function might not have written to its
        sink yet when this method returns, and cannot choose a handler for another stream.
        """
        if not batch.settlement.get_redrive_quotas():
            return
        from shardlane.parking.redrive.scope import KeyScope

        clock, stream = self._runner.clock, None
        now_s = clock.monotonic_s()
        include_due = has_entrypoint and self._may_try_due_keys(batch, now_s)
        if not (quotas := self._choose_keys(batch, now_s, include_due=include_due)):
            return
        if not has_entrypoint:
            with suppress(BadRecord):
                stream = batch.records.original(0).stream
        scope = KeyScope(quotas=quotas, stream=stream)
        has_handled = self._redrive_keys(scope, context, send, used_s=now_s - started_s)
        ended_s = clock.monotonic_s()
        self._tried_s = self._tried_s | {key.key: ended_s for key in quotas}
        if include_due and not has_handled:
            self._paused_until_s = now_s + PAUSE_FACTOR * (ended_s - now_s)

    def _may_try_due_keys(self, batch: Batch, now_s: float) -> bool:
        from shardlane.parking.redrive.eligibility import indicates_slow_redrive

        if self._runner.policies.drops_by_default:
            # Skip due keys. The policy drops failed records, so a broken handler could lose a few
            # records in each redrive.
            return False
        if batch.settlement.has_replays:
            # Skip due keys in a repeated batch. The redrive after the previous delivery may have
            # ended the process and caused the repeat.
            return False
        if now_s < self._paused_until_s:
            return False
        # ``_paused_until_s`` covers only this process. Also check the parked keys, which show
        # whether a redrive has delayed a batch in another execution environment.
        now_ms, timeout_ms = self._runner.clock.wall_ms(), 1000 * batch.budget.invocation.timeout_s
        return not any(
            indicates_slow_redrive(key, now_ms, timeout_ms) for key in batch.settlement.found_keys
        )

    def _choose_keys(
        self, batch: Batch, now_s: float, *, include_due: bool
    ) -> dict[ParkedKey, int]:
        """Return how many records of each key to redrive, and remove expired retry delays."""
        from shardlane.parking.redrive.eligibility import may_redrive_after_batch

        now_ms = self._runner.clock.wall_ms()
        tried_s = {
            key: at_s for key, at_s in self._tried_s.items() if now_s < at_s + KEY_RETRY_DELAY_S
        }
        self._tried_s = tried_s
        return {
            key: quota
            for key, quota in batch.settlement.get_redrive_quotas().items()
            if may_redrive_after_batch(
                key, now_ms, include_due=include_due and key.key not in tried_s
            )
        }

    def _redrive_keys(self, scope: KeyScope, context: Any, send: Send, *, used_s: float) -> bool:
        """Redrive the keys in ``scope``, and return whether any record was handled."""
        from shardlane.batch.redrive.open import open_redrive_after_batch

        runner = self._runner
        try:
            run = open_redrive_after_batch(scope, runner, context, self._metrics(), used_s=used_s)
            _run(run, send)
        except ParkingError as error:
            # The batch is settled, so this error must not make Lambda deliver it again.
            runner.logger.warning("Could not redrive parked keys after the batch: %s", error)
            return False
        return any(result.handled for result in run.redriven.values())


def _run(run: Redrive, send: Send) -> dict[str, Any]:
    """Run the redrive loop, and return its response.

    Records are deleted from the lot only after ``send`` has returned, because only then are the
    function's writes durable.
    """
    from shardlane.batch.redrive.claim_events import releasing

    while claimed := run.claim():
        with releasing(send(claimed, run)) as results:
            run.commit(results)
    return run.close()


def _read_batch_size(environ: Mapping[str, str]) -> int | None:
    text = environ.get("REDRIVE_BATCH_SIZE", "").strip()
    if not text:
        return None
    return check_integer(
        "REDRIVE_BATCH_SIZE", int(text) if text.isdecimal() else text, 1, MAX_BATCH_SIZE
    )
