"""Runs a batch on the caller's event loop, for the lab's experiments in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from shardlane.batch.calls.dispatch import Dispatcher
from shardlane.batch.calls.executors import run_on_loop
from shardlane.batch.calls.failures import BatchFailures
from shardlane.batch.deadline.budget import TimeBudget
from shardlane.batch.deadline.strategies import Interrupt
from shardlane.batch.events.records import EventRecords
from shardlane.batch.invocation import HandlerState, Invocation
from shardlane.batch.parking.batch import BatchParking
from shardlane.batch.state import Batch
from shardlane.clock import Clock, deadline_of
from shardlane.handling.calls import Call
from shardlane.handling.limits.max_wait import BlockedDeliveries
from shardlane.handling.limits.state import LimitState
from shardlane.handling.rules import DropLimit
from shardlane.handling.settlement import Settlement
from shardlane.outcome import BatchOutcome
from shardlane.policy import FailurePolicy, Policies
from shardlane.record import RawRecord


async def process_on_running_loop(
    entries: Sequence[RawRecord],
    handler: Call,
    context: Any,
    *,
    workers: int,
    clock: Clock,
    draw: Callable[[], float],
) -> BatchOutcome:
    """Process an event's records with an async handler and the default failure policy.

    Calls are cancelled at the deadline, and nothing is remembered for the next delivery.
    """
    policies, limit_state = Policies(FailurePolicy.stop()), LimitState(clock.monotonic_s)
    strategy = Interrupt(clock, deadline_of(context, None, clock.monotonic_s()), Invocation())
    budget = TimeBudget(
        strategy,
        HandlerState(
            DropLimit(policies, limit_state), BlockedDeliveries(limit_state.blocked_times)
        ),
    )
    settlement = Settlement(policies, None, draw=draw, limit_state=limit_state)
    batch = Batch(EventRecords(entries), settlement, budget)
    await run_on_loop(Dispatcher(batch, BatchFailures(BatchParking(batch))), handler, workers)
    return batch.outcome()
