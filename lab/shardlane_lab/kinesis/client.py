"""An in-process client of the model, for a real event loop or virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import suppress
from typing import Any

from shardlane_lab.kinesis.fan_out import Subscription
from shardlane_lab.kinesis.faults import Fault, FaultKind
from shardlane_lab.kinesis.limits import Caller
from shardlane_lab.kinesis.model import SUBSCRIBE, Kinesis, shown

_SHORTEST_MS = 0.001
"""The minimum wait. A shorter one might not advance an epoch time in milliseconds, and the waiting
loop would then spin forever in virtual time."""


async def changed_within(changed: asyncio.Event, ms: float) -> None:
    """Waits until ``changed`` is set or ``ms`` milliseconds have passed, and then clears it."""
    with suppress(TimeoutError):
        async with asyncio.timeout(None if ms == float("inf") else max(ms, _SHORTEST_MS) / 1000):
            await changed.wait()
    changed.clear()


_CUT = "the connection was reset (injected fault)"


class InProcessKinesis:
    """Calls the model, and waits for the configured delays before and after each call.

    A fault that breaks the connection raises ``ConnectionResetError``. A fault that corrupts a
    frame raises ``ConnectionError``.
    """

    def __init__(
        self, model: Kinesis, wall_ms: Callable[[], float], caller: Caller = Caller.API
    ) -> None:
        self._model = model
        self._wall_ms = wall_ms
        self._caller = caller

    async def call(self, operation: str, request: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the response or raises ``ServiceError``. The delays apply in both cases."""
        before_ms, after_ms = self._model.timing(operation, request)
        if before_ms:
            await asyncio.sleep(before_ms / 1000)
        try:
            response = self._model.call(
                operation, request, self._wall_ms(), self._caller, before_ms + after_ms
            )
        finally:
            if after_ms:
                await asyncio.sleep(after_ms / 1000)
        if self._model.loses_answer(operation, request):
            raise ConnectionResetError(_CUT)
        return response

    def subscribe(self, request: Mapping[str, Any]) -> AsyncGenerator[dict[str, Any], None]:
        """Opens a subscription and returns its events. A rejected call raises ``ServiceError``
        immediately.

        The iteration ends with the subscription, and raises ``ServiceError`` for an exception
        event. To unsubscribe earlier, call the iterator's ``aclose``.
        """
        delay_ms, _ = self._model.timing(SUBSCRIBE, request)
        subscription = self._model.subscribe(request, self._wall_ms(), self._caller)
        return self._iter_events(subscription, delay_ms)

    async def _iter_events(
        self, subscription: Subscription, delay_ms: float
    ) -> AsyncGenerator[dict[str, Any], None]:
        change_event = asyncio.Event()
        subscription.on_change = change_event.set
        try:
            await asyncio.sleep(delay_ms / 1000)
            if subscription.first_fault is not None:
                raise subscription.first_fault.exception()
            while not subscription.ended:
                now_ms = self._wall_ms()
                event = subscription.next_event(now_ms)
                if event is None:
                    if not subscription.ended:
                        await changed_within(
                            change_event, subscription.next_due_ms(now_ms) - now_ms
                        )
                    continue
                fault = subscription.fault
                if fault is None or fault.kind is FaultKind.CUT_BETWEEN_FRAMES:
                    yield shown(event)
                if fault is not None:
                    await _simulate_fault(fault, subscription, change_event)
                    return
            if subscription.error is not None:
                raise subscription.error
        finally:
            subscription.close()


async def _simulate_fault(
    fault: Fault, subscription: Subscription, change_event: asyncio.Event
) -> None:
    """Reproduces a subscription fault as a client sees it: an error, a hang or a clean end."""
    if fault.kind is FaultKind.TRUNCATED_FRAME:
        return
    if fault.kind is FaultKind.SILENCE:
        # The client is not notified, even when the subscription ends.
        while not subscription.ended:
            await changed_within(change_event, float("inf"))
        await asyncio.Event().wait()
    if fault.kind is FaultKind.EXCEPTION_FRAME:
        raise fault.exception()
    if fault.kind is FaultKind.CORRUPT_CRC:
        raise ConnectionError("a frame's checksum is wrong (injected fault)")
    raise ConnectionResetError(_CUT)
