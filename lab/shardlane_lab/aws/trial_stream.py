"""The stream of a test in virtual time."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.virtual_time import VirtualTimeLoop, suspended_loop, wall_ms

T = TypeVar("T")
STREAM = "orders"
MOST_AT_ONCE = 500


class _TrialLoop(VirtualTimeLoop):
    @contextmanager
    def shardlane_suspended(self) -> Iterator[None]:
        """Suspends this event loop, so that a handler or the processor can run its own loop.
        Virtual time does not advance in the meantime."""
        task = asyncio.current_task()
        assert task is not None  # Every invocation runs in a task.
        asyncio._leave_task(self, task)
        asyncio._set_running_loop(None)
        token = suspended_loop.set(self)
        try:
            yield
        finally:
            suspended_loop.reset(token)
            asyncio._set_running_loop(self)
            asyncio._enter_task(self, task)


class TrialStream:
    """The base of a trial: its event loop, and the methods that write to its stream."""

    def __init__(self, model: Kinesis) -> None:
        self.client = InProcessKinesis(model, wall_ms)
        self._runner = asyncio.Runner(loop_factory=_TrialLoop)
        self._last_put: dict[str, str] = {}
        """The newest sequence number of each shard."""

    def put(self, data: object, key: str = "key", *, hash_key: str | None = None) -> str:
        """Puts one record and returns its sequence number. ``data`` may be bytes, text, or
        anything that JSON can hold. ``hash_key`` chooses the shard (``ExplicitHashKey``)."""
        request: dict[str, Any] = {"Data": _encode_payload(data), "PartitionKey": key}
        if hash_key is not None:
            request["ExplicitHashKey"] = hash_key
        response = self.kinesis("PutRecord", **request)
        self._last_put[response["ShardId"]] = response["SequenceNumber"]
        return str(response["SequenceNumber"])

    def put_all(self, records: Sequence[tuple[object, str]]) -> list[str]:
        """Puts ``(data, key)`` pairs in order with ``PutRecords``, without advancing time. Raises
        ``RuntimeError`` if a record exceeds the stream's limits."""
        numbers: list[str] = []
        for start in range(0, len(records), MOST_AT_ONCE):
            entries = [
                {"Data": _encode_payload(data), "PartitionKey": key}
                for data, key in records[start : start + MOST_AT_ONCE]
            ]
            for entry in self.kinesis("PutRecords", Records=entries)["Records"]:
                if "ErrorCode" in entry:
                    raise RuntimeError(f"{entry['ErrorCode']}: {entry['ErrorMessage']}")
                self._last_put[entry["ShardId"]] = entry["SequenceNumber"]
                numbers.append(entry["SequenceNumber"])
        return numbers

    def kinesis(self, operation: str, **request: Any) -> dict[str, Any]:
        """Calls any operation on the stream, such as ``kinesis("SplitShard", ShardToSplit=…)``.
        Raises ``ServiceError``."""
        return self.do(self.client.call(operation, {"StreamName": STREAM, **request}))

    def do(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine, such as a call of ``client``, in the trial's virtual time."""
        # Use the loop directly, because Runner.run() sets and resets signal handlers, which would
        # take a third of a trial's time.
        return self._runner.get_loop().run_until_complete(work)

    @property
    def now_s(self) -> float:
        """The seconds since the start of the trial."""
        return self._runner.get_loop().time()


def _encode_payload(data: object) -> bytes:
    if isinstance(data, bytes):
        return data
    return data.encode() if isinstance(data, str) else json.dumps(data).encode()
