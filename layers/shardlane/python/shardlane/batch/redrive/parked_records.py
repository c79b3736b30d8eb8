"""Passes parked records to the record handler during a call of ``process``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from shardlane.batch.deadline.timeouts import OnTimeout, report_redrive
from shardlane.batch.events import order_keys
from shardlane.batch.events.records import EventRecords
from shardlane.batch.redrive.batch import RedriveBatch, RedriveFailures
from shardlane.batch.redrive.claim_events import ClaimResults, releasing, split_into_events
from shardlane.handling.limits.state import LimitState
from shardlane.telemetry import log_recovered

if TYPE_CHECKING:
    from shardlane.batch.events.source import SourceEvent
    from shardlane.batch.powertools import ProcessResult
    from shardlane.batch.redrive.replay import Replay
    from shardlane.batch.runner import Runner
    from shardlane.handling.redrive import Redrive
    from shardlane.outcome import BatchOutcome
    from shardlane.record import RawRecord, Record


@dataclass(frozen=True)
class ParkedRecords:
    """Processes parked records, and calls ``report`` to add their results to ``processed``."""

    runner: Runner
    processed: ProcessResult
    report: Callable[[ProcessResult, RedriveBatch, BatchOutcome], None]
    batch_size: int

    def process_replay(self, entries: list[RawRecord], replay: Replay, source: SourceEvent) -> None:
        """Process the parked records that ``entrypoint`` has sent through the function."""
        selected = replay.select(EventRecords(entries))
        attempted: ClaimResults = {}
        try:
            records = [record for _, record in selected]
            attempted = self._process(records, replay.run, source, replay.store_timeout)
        finally:
            # If ``_process`` raises and the user's function catches the error, the records count as
            # not started.
            with releasing(attempted):
                indexes = [index for index, _ in selected]
                replay.add_results(indexes, attempted, self.runner.policies)

    def process_claim(self, claimed: list[Record], run: Redrive) -> ClaimResults:
        """Pass parked records directly to the record handler. This is used without
        ``entrypoint``."""
        results: ClaimResults = {}
        for indexes in split_into_events(claimed, results, self.batch_size, run.may_start):
            records = [claimed[index] for index in indexes]
            with releasing(self._process(records, run, None, run.store_timeout)) as attempted:
                results |= {indexes[position]: error for position, error in attempted.items()}
        return results

    def _process(
        self,
        claimed: Sequence[Record],
        run: Redrive,
        source: SourceEvent | None,
        on_timeout: OnTimeout,
    ) -> ClaimResults:
        batch = self._run_batch(claimed, run, source, on_timeout)
        outcome = batch.outcome()
        log_recovered(self.runner.logger, outcome)
        if source is not None:
            self.processed.outcome = outcome._replace(first_unsettled=None)
        try:
            self.report(self.processed, batch, outcome)
            return batch.collect_results()
        finally:
            batch.forget_errors()

    def _run_batch(
        self,
        claimed: Sequence[Record],
        run: Redrive,
        source: SourceEvent | None,
        on_timeout: OnTimeout,
    ) -> RedriveBatch:
        """Pass parked records to the handler, as ``Runner.run_batch`` does for stream records."""
        runner = self.runner
        handler, context = self.processed.handler, self.processed.lambda_context
        records, strategy, keys = (
            EventRecords.of(claimed),
            runner.create_timeout_strategy(context),
            None,
        )
        is_first = strategy.is_first(records.sequence_numbers, redrive_event=source)
        budget = runner.create_time_budget(handler, strategy, is_first=is_first)
        if runner.key is not None:
            lot = runner.open_lot(budget.deadline)
            keys = order_keys.check_redriven(records, runner.key, runner.model, lot)
        batch = RedriveBatch(
            records,
            runner.create_settlement(None, LimitState(runner.clock.monotonic_s), budget),
            budget,
            run.may_start,
            runner.redrive_candidates,
            keys=keys,
            bulk=runner.create_bulk_calls(),
            source=source,
        )
        with strategy.watch_batch(partial(report_redrive, batch, on_timeout)):
            runner.call_handlers(RedriveFailures(batch, run), handler, context)
        return batch
