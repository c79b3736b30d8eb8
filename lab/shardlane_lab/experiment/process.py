"""Runs the producer and each reader in its own process, as the published measurement did, so that
they do not compete for the GIL.

``Process`` is the parent's side. The child is ``python -m shardlane_lab.experiment.process
SETTINGS``. It writes each event as a JSON line to standard output, and exits when the parent does.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any

from shardlane_lab.errors import ProcessError

if TYPE_CHECKING:
    from shardlane_lab.experiment.readers import Reader

LINE_LIMIT_BYTES = 16 * 1024 * 1024

_DROPPED = ("AWS_", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY")
"""The prefixes of variables that a child must not inherit. The user's credentials, profile and
endpoints could reach a real account, and a proxy would intercept loopback requests."""


def local_environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment for a process that must use only the local services. ``variables``
    has their addresses, from ``LocalStack.variables``."""
    inherited_variables = {
        name: value for name, value in os.environ.items() if not name.upper().startswith(_DROPPED)
    }
    return {
        **inherited_variables,
        **variables,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
    }


class Process:
    """A child process, named by ``settings["label"]``, whose role is ``settings["kind"]``.

    ``ready`` is set when the child sends a "ready" event. ``finished`` is set when the child sends
    a "finished" event or exits.
    """

    def __init__(self, settings: Mapping[str, Any], tell: Callable[..., object]) -> None:
        """``tell(event, **values)`` receives all events except ``ready`` and ``finished``."""
        self.name = str(settings["label"])
        self._settings = settings
        self._tell = tell
        self._process: asyncio.subprocess.Process | None = None
        self._readers: list[asyncio.Task[None]] = []
        self._last_lines: deque[str] = deque(maxlen=20)
        self.ready = asyncio.Event()
        self.finished = asyncio.Event()

    async def start(self, environment: Mapping[str, str], ready_within_s: float) -> None:
        """Starts the child process and waits until it is ready.

        Raises ``ProcessError`` if the process exits first or is not ready in time.
        """
        self._process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", __name__, json.dumps(self._settings)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env=dict(environment),
            limit=LINE_LIMIT_BYTES,
            # Only the parent receives Ctrl+C, so that it can stop its children in order.
            start_new_session=True,
        )
        self._readers = [
            asyncio.create_task(self._read_events(self._process)),
            asyncio.create_task(self._read_errors(self._process)),
        ]
        waiters = [asyncio.create_task(event.wait()) for event in (self.finished, self.ready)]
        try:
            await asyncio.wait(waiters, timeout=ready_within_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for waiter in waiters:
                waiter.cancel()
        if not self.ready.is_set():
            raise ProcessError(self.failure(f"was not ready within {ready_within_s:.0f} s"))

    def failure(self, what: str) -> str:
        status = self._process.returncode if self._process else None
        output = "\n  ".join(self._last_lines) or "(none)"
        return f"{self.name} {what} (exit status {status}); last output:\n  {output}"

    @property
    def died(self) -> bool:
        """Whether the process has exited with an error."""
        return self._process is not None and self._process.returncode not in (None, 0)

    async def stop(self) -> None:
        """Closes the process's standard input, and kills it if it has not exited after 2 s."""
        if self._process is None:
            return
        if self._process.stdin is not None:
            self._process.stdin.close()
        try:
            async with asyncio.timeout(2):
                await self._process.wait()
        except TimeoutError:
            self._process.kill()
            await self._process.wait()
        await asyncio.gather(*self._readers, return_exceptions=True)

    async def _read_events(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        async for line in process.stdout:
            event = json.loads(line)
            if event["event"] == "ready":
                self.ready.set()
            elif event["event"] == "finished":
                self.finished.set()
            else:
                self._tell(**event)
        await process.wait()
        self.finished.set()

    async def _read_errors(self, process: asyncio.subprocess.Process) -> None:
        assert process.stderr is not None
        async for line in process.stderr:
            self._last_lines.append(line.decode(errors="replace").rstrip())


# --- in the child process -----------------------------------------------------------------------


def emit(event: str, **values: Any) -> None:
    """Writes and flushes an event, because the parent can stop this process at any time."""
    sys.stdout.write(json.dumps({"event": event, **values}, separators=(",", ":")) + "\n")
    sys.stdout.flush()


def end_with_parent() -> None:
    """Makes this process exit when its standard input closes. The kernel closes that pipe even if
    the parent is killed, so no child process outlives a run."""

    def wait() -> None:
        sys.stdin.buffer.read()
        os._exit(0)

    threading.Thread(target=wait, name="end-with-parent", daemon=True).start()


def _get_now_ms() -> float:
    return time.time_ns() / 1e6


class Boto3Client:
    """An unmodified boto3 client whose calls run on threads. The parent sets its endpoint, Region
    and credentials in the environment."""

    def __init__(self, connections: int) -> None:
        import boto3
        from botocore.config import Config

        # Use the retry settings of the published measurement. max_attempts counts retries, so a
        # call has 4 attempts.
        retries = {"mode": "standard", "max_attempts": 3}
        config = Config(retries=retries, max_pool_connections=connections)
        self._client = boto3.client("kinesis", config=config)
        self._threads = ThreadPoolExecutor(connections)

    async def call(self, operation: str, request: Mapping[str, Any]) -> Mapping[str, Any]:
        from botocore import xform_name

        call = partial(getattr(self._client, xform_name(operation)), **request)
        response: Mapping[str, Any] = await self._run_on_thread(call)
        return response

    async def subscribe(self, request: Mapping[str, Any]) -> AsyncGenerator[dict[str, Any]]:
        return self._iter_events((await self.call("SubscribeToShard", request))["EventStream"])

    async def _iter_events(self, stream: Any) -> AsyncGenerator[dict[str, Any]]:
        events = iter(stream)
        while (event := await self._run_on_thread(partial(next, events, None))) is not None:
            try:
                yield event["SubscribeToShardEvent"]
            # Close the stream if the caller stops iterating. After a cancellation, it stays open
            # because a thread is still reading it.
            except GeneratorExit:
                stream.close()
                raise
        stream.close()

    async def _run_on_thread(self, call: Callable[[], Any]) -> Any:
        from botocore.eventstream import ParserError
        from botocore.exceptions import BotoCoreError, ClientError, EventStreamError
        from urllib3.exceptions import HTTPError

        from shardlane_lab.kinesis.errors import ServiceError

        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, call)
        except (EventStreamError, HTTPError, BotoCoreError, ParserError) as error:
            # botocore or urllib3 raises these when an event stream breaks.
            raise ConnectionError(repr(error)) from error
        except ClientError as error:
            details = error.response["Error"]
            raise ServiceError(details["Code"], details["Message"]) from error


async def _produce(settings: Mapping[str, Any]) -> None:
    from shardlane.measurement.load import MOST_SENDERS, load_plan
    from shardlane_lab.experiment.readers import produce

    client, plan = Boto3Client(MOST_SENDERS), load_plan(settings["load"])
    emit("ready")
    await produce(plan, client, settings["stream"], emit, _get_now_ms)
    emit("finished")


async def _read(settings: Mapping[str, Any]) -> None:
    """Runs a reader until it fails or the process is stopped."""
    from shardlane_lab.experiment.readers import LibraryConsumer

    reader = await _create_reader(settings)
    tasks = [asyncio.create_task(reader.run())]
    while not reader.is_reading:
        await asyncio.wait(tasks, timeout=0.05)
        if tasks[0].done():
            tasks[0].result()
    emit("ready")
    if isinstance(reader, LibraryConsumer):
        tasks.append(asyncio.create_task(reader.tell_gauges()))
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in done:
        task.result()  # Raises the task's exception.


async def _create_reader(settings: Mapping[str, Any]) -> Reader:
    from shardlane.consumer import Boto3Kinesis, Source
    from shardlane_lab.experiment import readers

    receiver = readers.Receiver(settings["label"], emit, _get_now_ms)
    stream, interval_s = settings["stream"], settings["interval_ms"] / 1000
    consumer: str | None = settings["consumer"]
    if settings["kind"].startswith("shardlane-"):
        source = Source.fan_out(consumer) if consumer else Source.polling(interval_s)
        return readers.LibraryConsumer(
            receiver, Boto3Kinesis(), stream, source, settings["workers"]
        )
    client = Boto3Client(connections=100)
    if consumer is None:
        return readers.GetRecordsLoop(receiver, client, stream, interval_s)
    arn = await readers.consumer_arn(client, stream, consumer)
    return readers.SubscribeLoop(receiver, client, stream, arn)


def main() -> None:
    settings = json.loads(sys.argv[1])
    end_with_parent()
    try:
        asyncio.run(_produce(settings) if settings["kind"] == "producer" else _read(settings))
    except Exception:
        traceback.print_exc()
        os._exit(1)  # Do not wait for threads that are reading a stream.


if __name__ == "__main__":
    main()
