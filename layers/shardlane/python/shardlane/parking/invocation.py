"""Fits a redrive run into the remaining time of a function's invocation."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict, Unpack

from shardlane.clock import Clock
from shardlane.errors import RedriveRefused
from shardlane.parking.events import REDRIVE, SKIP_REV, parse_request
from shardlane.parking.keys import ParkedKey
from shardlane.parking.lot import ParkingLot
from shardlane.parking.redrive import Redrive
from shardlane.policy import Policies
from shardlane.record import OURS

if TYPE_CHECKING:
    from shardlane.telemetry import BatchMetrics, FailureLogger

DEFAULT_TIMEOUT_MS = 60_000.0
"""Applies when there is no Lambda context."""


class Invocation(TypedDict):
    """What a run needs from the processor and the Lambda context."""

    clock: Clock
    draw: Callable[[], float]
    remaining_ms: Callable[[], float | None]
    metrics: NotRequired[BatchMetrics | None]
    logger: NotRequired[FailureLogger | None]
    workers: NotRequired[int]


def open_redrive(
    entries: Sequence[Any], policies: Policies, **invocation: Unpack[Invocation]
) -> Redrive:
    """Start the run that an event requests.

    Raises:
        RedriveRefused: The request is malformed or meant for another function.
    """
    fields, settings = entries[0][OURS][REDRIVE], _run_settings(invocation)
    if isinstance(fields, dict) and fields.keys() == {"consumer", "key_hash", "holder"}:
        from shardlane.parking.compat import ExternalRedrive

        lot = _lot_of(policies, fields["consumer"])
        return ExternalRedrive(lot, policies, entry=entries[0], **settings)
    request = parse_request(fields)
    return Redrive(
        _lot_of(policies, request.consumer),
        policies,
        keys=request.keys,
        skip_first=request.skip_first,
        skip_rev=entries[0][OURS].get(SKIP_REV),
        time_ms=request.time_ms,
        **settings,
    )


def open_drain(
    quotas: Mapping[ParkedKey, int], policies: Policies, **invocation: Unpack[Invocation]
) -> Redrive:
    """Start the run in which a batch drains its flowing keys (``Settlement.drain_quotas``)."""
    return Redrive(_lot_of(policies, None), policies, quotas=quotas, **_run_settings(invocation))


def _lot_of(policies: Policies, consumer: str | None) -> ParkingLot:
    lot = policies.lot
    if lot is None:
        raise RedriveRefused("a redrive needs a parking lot, and this function has none")
    if consumer not in (None, lot.consumer):
        raise RedriveRefused(
            f"the redrive is for consumer {consumer!r}, but this function is {lot.consumer!r}"
        )
    return lot


def _run_settings(invocation: Invocation) -> dict[str, Any]:
    clock, remaining_ms = invocation["clock"], invocation["remaining_ms"]
    metrics = invocation.get("metrics")
    total_ms = remaining_ms() or DEFAULT_TIMEOUT_MS
    return {
        "clock": clock,
        "draw": invocation["draw"],
        "hold_ms": total_ms,
        # A handler that starts in the second half could be cut off by the timeout.
        "budget_s": total_ms / 2_000,
        "should_continue": lambda: (left := remaining_ms()) is None or left >= total_ms / 2,
        "until_s": clock.monotonic_s() + 0.98 * total_ms / 1000 if remaining_ms() else math.inf,
        "workers": invocation.get("workers", 1),
        "logger": invocation.get("logger"),
        "publish": metrics and (lambda values: metrics.write(values, clock.wall_ms())),
    }
