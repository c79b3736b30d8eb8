"""Lambda functions on this machine: the template's handler in the real runtime client, or a handler
in this process."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import shutil
import sys
import tempfile
import traceback
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from shardlane_lab.aws.sandbox import (
    FunctionConfig,
    InvokeResult,
    Sandbox,
    ended,
    failure,
    function_arn,
    system_wall_ms,
)
from shardlane_lab.errors import InvocationRefused
from shardlane_lab.metric import Datum, Observer, dimensions

Fingerprint = frozenset[tuple[Path, int, int]]


def fingerprint(folder: Path) -> Fingerprint:
    """Path, time of change (ns) and size (bytes) of each file below ``folder``, without compiled
    ones."""
    found = set()
    for path in folder.rglob("*"):
        if "__pycache__" in path.parts or not path.is_file():
            continue
        try:
            status = path.stat()
        except FileNotFoundError:  # an editor's file that came and went
            continue
        found.add((path, status.st_mtime_ns, status.st_size))
    return frozenset(found)


def _tell(
    observer: Observer | None, name: str, at_ms: float, result: InvokeResult | None = None
) -> None:
    """What the service counts of an invocation, or, without a ``result``, of a throttled request,
    which is none (source: "Types of metrics for Lambda functions"). ``at_ms`` is when it began, as
    the service dates them."""
    if observer is None:
        return
    values = {"Throttles": 1.0}
    if result is not None:
        values = {"Invocations": 1.0, "Errors": float(result.failed), "Throttles": 0.0}
        values["Duration"] = result.duration_ms
    for metric, value in values.items():
        unit = "Milliseconds" if metric == "Duration" else "Count"
        where = dimensions(FunctionName=name)
        observer(Datum("AWS/Lambda", metric, where, value, at_ms, unit))


MAX_REQUEST_BYTES = 6 * 1024 * 1024
"""Of a synchronous invocation (Lambda quotas)."""
ACCOUNT_CONCURRENCY = 1000
"""The default quota of an account; bounds a function without a reservation."""

OnLog = Callable[[str, str], None]
"""Told of ``(function name, line)`` as it is read; must not block."""


class LocalFunction:
    """``invoke`` may be called concurrently; each call has a sandbox of its own."""

    def __init__(
        self,
        config: FunctionConfig,
        *,
        on_log: OnLog | None = None,
        observer: Observer | None = None,
        endpoints: Mapping[str, str] | None = None,
        watch: bool = False,
    ) -> None:
        """With ``watch`` an invocation that finds the code edited loads it anew."""
        self.config = config
        self._code = fingerprint(config.code_folder) if watch else None
        today = datetime.now(UTC).strftime("%Y/%m/%d")
        self.log_stream = f"{today}/[$LATEST]{uuid.uuid4().hex}"
        """One for all sandboxes; on AWS each has its own."""
        self._on_log = on_log
        self._observer = observer
        self._endpoints = dict(endpoints or {})
        self._idle: list[Sandbox] = []
        self._busy: set[Sandbox] = set()
        self._temp_folders: list[Path] = []
        """One for each execution environment."""

    async def start(self) -> None:
        """Warms one sandbox, so that the first invocation is no cold start. A handler that cannot
        be loaded shows in the first invocation, as it does on AWS."""
        sandbox = self._new_sandbox()
        self._busy.add(sandbox)
        try:
            await sandbox.start()
        finally:
            await self._put_back(sandbox)

    async def stop(self) -> None:
        """Kills every sandbox; an invocation under way comes back as failed."""
        sandboxes = [*self._idle, *self._busy]
        self._idle.clear()
        for sandbox in sandboxes:
            sandbox.stale = True
        await asyncio.gather(*(sandbox.stop() for sandbox in sandboxes))
        while self._temp_folders:
            shutil.rmtree(self._temp_folders.pop(), ignore_errors=True)

    async def invoke(self, event: Mapping[str, Any]) -> InvokeResult:
        """Runs the handler with ``event``, synchronously, as a mapping does.

        Raises ``InvocationRefused`` when the service would not have called the handler: more
        invocations at once than the concurrency allows, or an event over 6 MB.
        """
        body = _body(event)
        if self._code is not None:
            await self._reload_if_edited()
        begun_ms = system_wall_ms()
        self._check_concurrency(begun_ms)
        sandbox = await self._take()
        try:
            result = await sandbox.run(body)
        except BaseException:
            sandbox.stale = True
            raise
        finally:
            await self._put_back(sandbox)
        _tell(self._observer, self.config.name, begun_ms, result)
        return result

    async def _reload_if_edited(self) -> None:
        """Invocations under way end on the code that they have, and their sandboxes with them."""
        before, self._code = self._code, fingerprint(self.config.code_folder)
        if self._code != before:
            self._log("the code changed; reloading the function")
            for sandbox in (*self._busy, *self._idle):
                sandbox.stale = True

    def _check_concurrency(self, now_ms: float) -> None:
        reserved = self.config.reserved_concurrency
        if len(self._busy) < (ACCOUNT_CONCURRENCY if reserved is None else reserved):
            return
        _tell(self._observer, self.config.name, now_ms)
        raise InvocationRefused("TooManyRequestsException", "Rate Exceeded.")

    async def _take(self) -> Sandbox:
        """Prefer the execution environment that was used last."""
        while ended_while_idle := [each for each in self._idle if not each.usable]:
            self._idle.remove(ended_while_idle[0])
            await self._put_back(ended_while_idle[0])
        free = [index for index, each in enumerate(self._idle) if not each.overrunning]
        sandbox = self._idle.pop(free[-1]) if free else self._new_sandbox()
        self._busy.add(sandbox)
        return sandbox

    def _new_sandbox(self, replaces: Sandbox | None = None) -> Sandbox:
        if replaces is None and (self.config.enforce_timeout or not self._temp_folders):
            self._temp_folders.append(Path(tempfile.mkdtemp(prefix="lambda-")))
        return Sandbox(
            self.config,
            self._endpoints,
            self.log_stream,
            self._log,
            self._temp_folders[-1] if replaces is None else replaces.temp_folder,
            after_reset=replaces is not None,
        )

    async def _put_back(self, sandbox: Sandbox) -> None:
        """Keep the sandbox warm, or reset its execution environment after a timeout or crash."""
        if sandbox.usable:
            self._idle.append(sandbox)
        else:
            self._busy.add(sandbox)  # Stopping or reloading the function must still retire it.
            try:
                await sandbox.stop()
            finally:
                self._busy.discard(sandbox)
            if self.config.enforce_timeout and not sandbox.stale:
                self._idle.append(self._new_sandbox(replaces=sandbox))
        self._busy.discard(sandbox)

    def _log(self, line: str) -> None:
        if self._on_log is not None:
            self._on_log(self.config.name, line)


def _body(event: Mapping[str, Any]) -> bytes:
    body = json.dumps(event, separators=(",", ":")).encode()
    if len(body) > MAX_REQUEST_BYTES:
        raise InvocationRefused(
            "RequestEntityTooLargeException",
            f"the event has {len(body)} bytes; the maximum is {MAX_REQUEST_BYTES}",
        )
    return body


WallClock = Callable[[], float]
"""Epoch milliseconds."""
Handler = Callable[[Any, Any], Any]
DurationOf = Callable[[Mapping[str, Any]], float]


@dataclass(frozen=True, slots=True)
class Context:
    """The context object of the Python runtime (source: "Using the Lambda context object to
    retrieve Python function information")."""

    aws_request_id: str
    function_name: str
    memory_limit_in_mb: str
    invoked_function_arn: str
    _deadline_ms: float
    _wall_ms: WallClock
    function_version: str = "$LATEST"
    log_group_name: str = ""
    log_stream_name: str = ""
    identity: None = None
    client_context: None = None

    def get_remaining_time_in_millis(self) -> int:
        return max(0, int(self._deadline_ms - self._wall_ms()))


def leave_lambda_runtime() -> None:
    """Remove the variable that allows shardlane to end the process when a handler times out.

    It is not restored, because a handler's threads can outlive their invocation.
    """
    os.environ.pop("AWS_LAMBDA_RUNTIME_API", None)


@dataclass(kw_only=True)
class InProcessFunction:
    """``invoke`` is what a mapping calls."""

    handler: Handler
    wall_ms: WallClock
    name: str = "function"
    timeout_s: float = 3.0
    memory_mb: int = 128
    duration_s: float | DurationOf = 0.0
    """How long an invocation takes in the loop's time, besides what the handler sleeps itself."""
    concurrency: int | None = None
    """Invocations at once; further ones are throttled. ``None`` is no bound."""
    observer: Observer | None = None
    _running: int = field(default=0, init=False)

    async def invoke(self, event: Mapping[str, Any]) -> InvokeResult:
        """Raises ``InvocationRefused`` when throttled, or for an event over 6 MB."""
        body = _body(event)
        begun_ms = self.wall_ms()
        if self.concurrency is not None and self._running >= self.concurrency:
            _tell(self.observer, self.name, begun_ms)
            raise InvocationRefused("TooManyRequestsException", "Rate Exceeded.")
        self._running += 1
        try:
            result = await self._run(json.loads(body), begun_ms)
        finally:
            self._running -= 1
        _tell(self.observer, self.name, begun_ms, result)
        return result

    async def _run(self, event: dict[str, Any], begun_ms: float) -> InvokeResult:
        request_id = str(uuid.uuid4())
        context = self._context(request_id, begun_ms)
        try:
            async with asyncio.timeout(self.timeout_s) as deadline:
                returned = await self._call(event, context)
        except SystemExit as error:
            reason = f"Runtime exited with error: exit status {error.code or 0}"
            result = ended("Runtime.ExitError", reason, request_id)
        except Exception:
            # The function's own failure, whatever it is: it is the invocation's result.
            result = _raised(request_id)
            if deadline.expired():
                reason = f"Task timed out after {self.timeout_s:.2f} seconds"
                result = ended("Sandbox.Timedout", reason, request_id)
        else:
            result = _answered(returned)
        duration_ms = self.wall_ms() - begun_ms
        return replace(result, request_id=request_id, duration_ms=duration_ms)

    async def _call(self, event: dict[str, Any], context: Context) -> Any:
        leave_lambda_runtime()
        # The handler first: what it did stays done when the invocation then times out.
        returned = self.handler(event, context)
        if inspect.isawaitable(returned):
            returned = await returned
        duration_s = self.duration_s(event) if callable(self.duration_s) else self.duration_s
        if duration_s:
            await asyncio.sleep(duration_s)
        return returned

    def _context(self, request_id: str, begun_ms: float) -> Context:
        return Context(
            aws_request_id=request_id,
            function_name=self.name,
            memory_limit_in_mb=str(self.memory_mb),
            invoked_function_arn=function_arn(self.name),
            _deadline_ms=begun_ms + self.timeout_s * 1000.0,
            _wall_ms=self.wall_ms,
            log_group_name=f"/aws/lambda/{self.name}",
        )


def _answered(returned: Any) -> InvokeResult:
    try:
        return InvokeResult(payload=json.loads(json.dumps(returned)))
    except (TypeError, ValueError) as error:
        message = f"Unable to marshal response: {error}"
        return failure({"errorType": "Runtime.MarshalError", "errorMessage": message})


def _raised(request_id: str) -> InvokeResult:
    """Of the exception that is being handled."""
    kind, error, trace = sys.exc_info()
    assert kind is not None
    return failure(
        {
            "errorMessage": str(error),
            "errorType": kind.__name__,
            "requestId": request_id,
            "stackTrace": traceback.format_tb(trace),
        }
    )
