"""The decorator that stands between Lambda and the function, ``@processor.entrypoint``."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import TYPE_CHECKING, Any, NamedTuple

from shardlane.batch.event import is_redrive
from shardlane.batch.powertools import PerThread
from shardlane.batch.redrives import Redrives
from shardlane.batch.runner import Runner
from shardlane.batch.source_event import SourceEvent
from shardlane.batch.state import Batch
from shardlane.calls import is_async
from shardlane.validation import check_callable, invalid

if TYPE_CHECKING:
    from shardlane.batch.replay import Replay
    from shardlane.parking.redrive import Redrive


class FunctionCall(NamedTuple):
    """What ``entrypoint`` shares with ``process`` while the function runs."""

    source: SourceEvent
    context: Any
    replay: Replay | None
    batches: dict[Batch, float]
    """Each batch that was processed, with its duration in seconds."""


class Entrypoint:
    """Calls the functions of one processor."""

    def __init__(self, runner: Runner, redrives: Redrives, local: PerThread) -> None:
        self._runner = runner
        self._redrives = redrives
        self._local = local
        self.call: ContextVar[FunctionCall] = ContextVar("shardlane.function_call")

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        if is_async(check_callable("entrypoint", function)):
            raise invalid("entrypoint", "a synchronous Lambda function handler", function)

        @wraps(function)
        def lambda_handler(event: Any, context: Any = None, *args: Any, **kwargs: Any) -> Any:
            batches: dict[Batch, float] = {}

            def call(event: Any, replay: Replay | None = None) -> Any:
                token = self.call.set(FunctionCall(SourceEvent(event), context, replay, batches))
                try:
                    return function(event, context, *args, **kwargs)
                finally:
                    self.call.reset(token)

            if is_redrive(event):
                return self._replay(self._redrives.open(event["Records"], context), call)
            started_s = self._runner.clock.monotonic_s()
            response = call(event)
            own_s = self._runner.clock.monotonic_s() - started_s - sum(batches.values())
            invocation = self._local.invocation
            if not invocation.is_overruled_by(response):
                for batch in batches:
                    batch.release_holds()
                    self._redrives.drain(batch, context, lambda run: self._replay(run, call), own_s)
                self._local.invocation = invocation
            return response

        return lambda_handler

    def _replay(self, run: Redrive, call: Callable[[Any, Replay], Any]) -> dict[str, Any]:
        """Send each claim through the decorated function, and commit after it returns."""
        from shardlane.batch.replay import Delivery

        def invoke(replay: Replay) -> Any:
            return call(replay.event(), replay)

        while claimed := run.claim():
            run.commit(Delivery(claimed, invoke, self._runner.policies, run.may_start).run())
        return run.close()
