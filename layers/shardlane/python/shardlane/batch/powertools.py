"""Presents results in the form that code written for Powertools' processors expects."""

from __future__ import annotations

from itertools import repeat
from typing import Any

from aws_lambda_powertools.utilities.batch import BasePartialBatchProcessor
from aws_lambda_powertools.utilities.batch.exceptions import BatchProcessingError

from shardlane.batch.state import Batch
from shardlane.outcome import BatchOutcome


class Processed:
    """The results of one call of ``process``. A record that was not started has none."""

    def __init__(self) -> None:
        self.results: list[tuple[Any, ...]] = []
        self.success_messages: list[Any] = []
        self.fail_messages: list[Any] = []
        self.exceptions: list[Any] = []

    def add(self, batch: Batch, processor: BasePartialBatchProcessor) -> None:
        """Add a finished batch, calling the hooks that a subclass of the processor overrides."""
        entries, has_hooks = batch.records.entries, _has_hooks(type(processor))
        with batch.lock:
            errors = dict(batch.errors)
            not_handled = batch.parked_behind.union(batch.schedule.unsettled())
        if not (errors or not_handled or has_hooks):
            self.results += zip(repeat("success"), batch.results, entries)
            self.success_messages += entries
            return
        hooks = processor if has_hooks else None
        for position, entry in enumerate(entries):
            if position in errors:
                self._add_failure(batch.records.record(position), errors[position], hooks)
            elif position not in not_handled:
                self._add_success(entry, batch.results[position], hooks)

    def raise_if_nothing_settled(self, outcome: BatchOutcome) -> None:
        if outcome.unsettled == outcome.received:
            # Child exceptions would be printed with their messages, which can contain payloads.
            reason = outcome.first_failures[0].reason
            raise BatchProcessingError(f"No record of the batch was processed: {reason}")

    def _add_success(
        self, entry: Any, result: Any, hooks: BasePartialBatchProcessor | None
    ) -> None:
        count = len(self.success_messages)
        returned = hooks and hooks.success_handler(entry, result)
        if len(self.success_messages) == count:  # the base class's hook was not called
            self.success_messages.append(entry)
        self.results.append(returned or ("success", result, entry))

    def _add_failure(
        self, record: Any, error: Exception, hooks: BasePartialBatchProcessor | None
    ) -> None:
        count, info = len(self.fail_messages), (type(error), error, error.__traceback__)
        returned = hooks and hooks.failure_handler(record, info)
        if len(self.fail_messages) == count:
            self.fail_messages.append(record)
            self.exceptions.append(info)
        self.results.append(returned or ("fail", _describe(error), record))


def _has_hooks(processor: type[BasePartialBatchProcessor]) -> bool:
    base = BasePartialBatchProcessor
    return (
        processor.success_handler is not base.success_handler
        or processor.failure_handler is not base.failure_handler
    )


def _describe(error: Exception) -> str:
    try:
        return f"{type(error)}:{error}"
    except Exception:  # a broken __str__ must not fail the whole batch
        return f"{type(error)}:"
