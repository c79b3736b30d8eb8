"""Presents results in the form that code written for Powertools' processors expects."""

from __future__ import annotations

import threading
from itertools import repeat
from typing import Any

from aws_lambda_powertools.utilities.batch import BasePartialBatchProcessor
from aws_lambda_powertools.utilities.batch.exceptions import BatchProcessingError

from shardlane.batch.state import Batch
from shardlane.outcome import BatchOutcome
from shardlane.record import RawRecord


class Processed:
    """The input and results of one call of ``process``. Only started records have a result."""

    def __init__(self) -> None:
        self.records: list[RawRecord] | None = None
        self.handler: Any = None
        self.lambda_context: Any = None
        self.outcome: BatchOutcome | None = None
        self.batch_response: Any = {"batchItemFailures": []}
        self.results: list[tuple[Any, ...]] = []
        self.success_messages: list[Any] = []
        self.fail_messages: list[Any] = []
        self.exceptions: list[Any] = []

    def is_overruled_by(self, response: Any) -> bool:
        """Whether the function reported failures of its own, such as a failed write."""
        reported = response.get("batchItemFailures") if isinstance(response, dict) else None
        first = self.outcome and self.outcome.first_unsettled
        return bool(reported) and reported != [{"itemIdentifier": first}]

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


class PerThread(threading.local):
    """The batch that each calling thread passed to the processor last."""

    def __init__(self) -> None:
        self.invocation = Processed()


def per_thread(name: str) -> Any:
    """An attribute of Powertools' processor, kept separately for each calling thread."""
    return property(
        lambda self: getattr(self._local.invocation, name),
        lambda self, value: setattr(self._local.invocation, name, value),
    )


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
