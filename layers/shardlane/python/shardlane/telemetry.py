"""What an invocation says about itself: one log line about its failures, and metrics."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    from shardlane.outcome import BatchOutcome, Failure

    class FailureLogger(Protocol):
        """The part of a logger that is used; the standard library's and Powertools' have it."""

        def info(self, msg: Any, /, *args: Any, extra: Any = None) -> None: ...
        def warning(self, msg: Any, /, *args: Any, extra: Any = None) -> None: ...


def log_outcome(logger: FailureLogger, outcome: BatchOutcome, *, log_keys: bool) -> None:
    """A warning if records failed or none could be started, an information if the time ran out,
    else nothing.

    Never a payload, and keys only if ``log_keys``. The first few failures stand for all.
    """
    counts: dict[str, Any] = {name: getattr(outcome, name) for name in _COUNTS.split()}
    if outcome.blocked is not None:
        said = "none of %d records was started: %s"
        logger.warning(said, outcome.received, outcome.blocked, extra={"shardlane": counts})
    elif outcome.failed:
        first = [_described(failure, log_keys) for failure in outcome.first_failures]
        logger.warning(
            "%d of %d records failed%s%s; the first: %s",
            outcome.failed,
            outcome.received,
            f", {outcome.parked} parked" if outcome.parked else "",
            ", which looks like an outage" if outcome.too_many_fail else "",
            "; ".join(f"{each['sequence_number']} {each['reason']}" for each in first),
            extra={"shardlane": counts | {"failures": first}},
        )
    elif outcome.unsettled:
        said = "%d of %d records are left for the next invocation: the time ran out"
        logger.info(said, outcome.unsettled, outcome.received, extra={"shardlane": counts})


_COUNTS = "received handled failed dropped parked unsettled retries too_many_fail first_unsettled"


def _described(failure: Failure, log_keys: bool) -> dict[str, Any]:
    record = failure.record
    described: dict[str, Any] = {
        "sequence_number": record.sequence_number,
        "sub_sequence_number": record.sub_sequence_number,
        "action": failure.action.value,
        "reason": failure.reason,
        "attempts": failure.attempts,
    }
    return described | ({"key": record.partition_key} if log_keys else {})


NAMESPACE: Final = "Shardlane"
IDLE_S: Final = 30.0
"""An invocation in which nothing went wrong is told of at most so often by one sandbox: alarms
look at minutes, and a log line an invocation would cost more than the metrics."""


def print_line(line: str) -> None:
    # One write with its line end: the lines of several threads must not mix.
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


class BatchMetrics:
    """Tells of the outcomes of one consumer's invocations."""

    def __init__(self, consumer: str, *, write: Callable[[str], None] = print_line) -> None:
        """``consumer``: the dimension; its name in the parking lot if there is one."""
        self._consumer = consumer
        self._write = write
        self._told_s: float | None = None

    def tell(self, outcome: BatchOutcome, *, wall_ms: float, now_s: float) -> None:
        """``now_s`` is on a monotonic clock."""
        eventful = bool(outcome.failed or outcome.retries or outcome.parked or outcome.blocked)
        if not eventful and self._told_s is not None and now_s - self._told_s < IDLE_S:
            return
        self._told_s = now_s
        self.write(_values(outcome, wall_ms), wall_ms)

    def write(self, values: Mapping[str, float], wall_ms: float) -> None:
        """In Lambda the function's name is a dimension too: consumers of two stages may have the
        same name."""
        function = os.environ.get("AWS_LAMBDA_FUNCTION_NAME")
        where = {"consumer": self._consumer} | ({"function": function} if function else {})
        self._write(embedded(where, values, wall_ms, {"OldestParkedKeyAge": "Seconds"}))


def _values(outcome: BatchOutcome, wall_ms: float) -> dict[str, float]:
    values: dict[str, float] = {
        "FailedRecords": outcome.failed,
        "RetriedRecords": outcome.retries,
        "ParkedRecords": outcome.parked,
        "DroppedRecords": outcome.dropped,
    }
    if outcome.parked_keys is not None:
        since_ms = outcome.oldest_parked_ms
        age_s = 0.0 if since_ms is None else max(0.0, wall_ms - since_ms) / 1000
        values["ParkedKeys"] = outcome.parked_keys
        values["OldestParkedKeyAge"] = round(age_s, 3)
    return values


def embedded(
    dimensions: Mapping[str, str],
    values: Mapping[str, float],
    wall_ms: float,
    units: Mapping[str, str],
    **properties: str | None,
) -> str:
    """The line from which CloudWatch takes ``values`` by their names: counts, but for ``units``.

    Source: "Specification: Embedded metric format", Amazon CloudWatch User Guide.
    """
    directive = {
        "Namespace": NAMESPACE,
        "Dimensions": [list(dimensions)],
        "Metrics": [{"Name": name, "Unit": units.get(name, "Count")} for name in values],
    }
    told = {"Timestamp": int(wall_ms), "CloudWatchMetrics": [directive]}
    document = {"_aws": told, **dimensions, **values, **properties}
    return json.dumps(document, separators=(",", ":"))
