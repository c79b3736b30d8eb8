"""Serves the model on a local port, with the wire protocol that the AWS SDKs use."""

from __future__ import annotations

import asyncio
import gc
import logging
import signal
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from email.utils import formatdate
from functools import cache
from pathlib import Path
from struct import pack
from typing import Any
from uuid import uuid4
from zlib import crc32

import cbor2
import orjson

from shardlane_lab.kinesis.errors import (
    ServiceError,
    internal_failure,
    serialization,
    unknown_operation,
)
from shardlane_lab.kinesis.fan_out import Subscription
from shardlane_lab.kinesis.faults import Fault, FaultKind, FaultPlan, fault_plan
from shardlane_lab.kinesis.http import HttpServer, Reply, Request
from shardlane_lab.kinesis.model import SUBSCRIBE, Kinesis
from shardlane_lab.kinesis.shard import StoredRecord

FRAME_GAP_MS = 5.0
"""The minimum time between two frames of a subscription. lifion-kinesis loses frames that arrive
together."""
FAULTS_PATH = "/_shardlane/faults"
HEALTH_PATH = "/_shardlane/health"

_TARGET_PREFIX = "Kinesis_20131202."
_EVENT_STREAM = "application/vnd.amazon.eventstream"

_log = logging.getLogger(__name__)


# --- bodies -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Codec:
    """The encoding of request and response bodies: JSON 1.1, or CBOR 1.1 for the Java SDKs."""

    content_type: str
    encode: Callable[[Mapping[str, Any]], bytes]
    """Encodes a response, whose ``Records`` can be ``StoredRecord`` objects."""
    decode: Callable[[bytes], object]
    """Decodes a request for the model. Raises ``SerializationException``."""


def _encode_json(response: Mapping[str, Any]) -> bytes:
    """Encodes a response, copying its records only once because they can total 10 MB."""
    records = response.get("Records")
    if not records or not isinstance(records[0], StoredRecord):
        return orjson.dumps(response)
    other_fields = orjson.dumps(
        {name: value for name, value in response.items() if name != "Records"}
    )
    parts = [record.as_json() for record in records]
    parts[0] = b'{"Records":[' + parts[0]
    parts[-1] += b"]," + other_fields[1:]
    return b",".join(parts)


def _encode_cbor(response: Mapping[str, Any]) -> bytes:
    return cbor2.dumps(_tag_timestamps(response))


def _tag_timestamps(value: Any) -> Any:
    """Encodes timestamps as CBOR tag 1 in whole milliseconds, although RFC 8949 specifies
    seconds."""
    if isinstance(value, StoredRecord):
        value = value.as_dict()
    if isinstance(value, Mapping):
        return {
            name: cbor2.CBORTag(1, round(item * 1000))
            if name.endswith("Timestamp")
            else _tag_timestamps(item)
            for name, item in value.items()
        }
    return [_tag_timestamps(item) for item in value] if isinstance(value, (list, tuple)) else value


def _decode_cbor(body: bytes) -> object:
    def to_seconds(value: Any, _immutable: bool) -> float:
        if isinstance(value, bool) or not isinstance(value, (int, float)):
            raise ValueError("a timestamp is not a number")
        return value / 1000.0

    try:
        return cbor2.loads(body, semantic_decoders={1: to_seconds}) if body else {}
    except (ValueError, RecursionError, cbor2.CBORError) as error:
        raise serialization(f"The body is not CBOR: {error}") from None


JSON = Codec("application/x-amz-json-1.1", _encode_json, bytes)
"""The JSON codec. Requests are passed on as bytes, because the model parses JSON itself."""
CBOR = Codec("application/x-amz-cbor-1.1", _encode_cbor, _decode_cbor)


# --- event streams ----------------------------------------------------------------------------


def _encode_frame(message_type: str, kind: str, body: Mapping[str, Any], codec: Codec) -> bytes:
    """Encodes one frame, as defined in Smithy's "Amazon event stream specification".

    A frame contains its total length, the length of its headers, a CRC-32 of those 8 bytes, the
    headers, the payload, and a CRC-32 of everything before it.
    """
    headers = _encode_frame_headers(message_type, kind, codec.content_type)
    payload = codec.encode(body)
    prelude = pack(">II", 16 + len(headers) + len(payload), len(headers))
    message = prelude + pack(">I", crc32(prelude)) + headers + payload
    return message + pack(">I", crc32(message))


@cache
def _encode_frame_headers(message_type: str, kind: str, content_type: str) -> bytes:
    """Encodes each header as the name's length, the name, type 7 (string), the value's length in 2
    bytes, and the value."""
    headers = {
        ":message-type": message_type,
        f":{message_type}-type": kind,
        ":content-type": content_type,
    }
    return b"".join(
        bytes([len(name)]) + name.encode() + b"\x07" + pack(">H", len(value)) + value.encode()
        for name, value in headers.items()
    )


class _Push:
    """Sends a subscription's events as frames until either side ends it.

    It runs from callbacks instead of a task, because 200 subscriptions can send 20,000 frames per
    second.
    """

    def __init__(self, server: KinesisServer, subscription: Subscription, codec: Codec) -> None:
        self._server = server
        self._subscription = subscription
        self._codec = codec
        self._loop = asyncio.get_running_loop()
        self._next_frame_s = 0.0
        self._woken = False
        self._silent = False
        self._timer: asyncio.TimerHandle | None = None

    def start(self, reply: Reply, headers: Mapping[str, str]) -> None:
        self._reply = reply
        reply.start(200, {**headers, "content-type": _EVENT_STREAM})
        self._subscription.on_change = reply.on_room = self.wake
        reply.on_closed = self._subscription.close
        fault = self._subscription.first_fault
        if fault is None:
            self._write(_encode_frame("event", "initial-response", {}, self._codec))
        else:
            self._subscription.fail(fault.exception())
        self.wake()

    def wake(self) -> None:
        if not self._woken:
            self._woken = True
            self._loop.call_soon(self._run_step)

    def _run_step(self) -> None:
        self._woken = False
        if self._reply.closed or self._reply.full or self._silent:
            return
        try:
            wait_s = self._send_due()
        except Exception:  # After an internal error, the client sees a broken connection.
            _log.exception("a subscription failed")
            self._subscription.close()
            self._reply.cut(reset=True)
            return
        self._schedule_step(wait_s)

    def _schedule_step(self, wait_s: float) -> None:
        """Schedules the next step. An earlier timer is kept, because its step schedules another."""
        if wait_s == float("inf"):
            return
        wake_time_s = self._loop.time() + wait_s
        if self._timer is not None and not self._timer.cancelled():
            if self._loop.time() < self._timer.when() <= wake_time_s:
                return
            self._timer.cancel()
        self._timer = self._loop.call_at(wake_time_s, self.wake)

    def _send_due(self) -> float:
        """Sends the event that is due, if any, and returns the seconds until the next attempt."""
        gap_s = self._next_frame_s - self._loop.time()
        if gap_s > 0:
            return gap_s
        now_ms = self._server.wall_ms()
        event = self._subscription.next_event(now_ms)
        if event is not None:
            frame = _encode_frame("event", "SubscribeToShardEvent", event, self._codec)
            fault = self._subscription.fault
            if fault is None:
                self._write(frame)
            else:
                self._send_with_fault(frame, fault)
        elif self._subscription.ended:
            self._end()
            return float("inf")
        due_s = (self._subscription.next_due_ms(now_ms) - now_ms) / 1000
        # Wait at least 1 ms, so that a rounding error cannot cause a busy loop.
        return 0.001 if self._subscription.ended else max(due_s, 0.001)

    def _write(self, frame: bytes) -> None:
        self._reply.push(frame)
        self._next_frame_s = self._loop.time() + self._server.frame_gap_ms / 1000

    def _end(self) -> None:
        error = self._subscription.error
        if error is not None:
            body = {"__type": error.code, "message": error.message}
            self._write(_encode_frame("exception", error.code, body, self._codec))
        self._reply.finish()

    def _send_with_fault(self, frame: bytes, fault: Fault) -> None:
        """Sends a frame with the fault applied, which also ends the delivery of events."""
        if fault.kind is FaultKind.SILENCE:
            self._silent = True  # Send nothing more, even when the subscription expires.
        elif fault.kind is FaultKind.EXCEPTION_FRAME:
            self._subscription.fail(fault.exception())
        elif fault.kind is FaultKind.CORRUPT_CRC:
            self._write(frame[:-1] + bytes([frame[-1] ^ 0xFF]))
        elif fault.kind is FaultKind.TRUNCATED_FRAME:
            self._write(frame[: len(frame) // 2])
            self._subscription.close()
        else:
            is_whole_frame = fault.kind is FaultKind.CUT_BETWEEN_FRAMES
            self._write(frame if is_whole_frame else frame[: len(frame) // 2])
            self._subscription.close()
            self._reply.cut(fault.reset)


# --- the server -------------------------------------------------------------------------------


class KinesisServer:
    """An HTTP server for a Kinesis ``model``.

    ``wall_ms`` returns the time in epoch milliseconds.
    """

    def __init__(
        self,
        model: Kinesis,
        wall_ms: Callable[[], float],
        *,
        frame_gap_ms: float = FRAME_GAP_MS,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.wall_ms = wall_ms
        self.frame_gap_ms = frame_gap_ms
        self._model = model
        self._http = HttpServer(self._handle, tls)

    async def start(self, port: int = 0) -> int:
        """Listens on 127.0.0.1 and returns the port. Port 0 selects a free port.

        Raises ``LabError`` if the port is unavailable.
        """
        return await self._http.start(port)

    async def stop(self) -> None:
        """Closes the listener, all subscriptions and all connections."""
        await self._http.stop()

    def _handle(self, request: Request, reply: Reply) -> None:
        """Responds immediately, or starts a task if the call has a delay."""
        if request.path.startswith("/_shardlane/"):
            _handle_admin_request(self._model, request, reply)
            return
        codec = CBOR if "cbor" in request.headers.get("content-type", "") else JSON
        try:
            operation, values = _parse_operation(request), codec.decode(request.body)
        except ServiceError as error:
            self._refuse(error, codec, reply)
            return
        before_ms, after_ms = self._model.timing(operation, values)
        if before_ms == after_ms == 0:
            self._send(self._perform_call(operation, values, codec, 0.0), codec, reply)
        else:
            self._http.run(self._handle_later(operation, values, codec, reply, before_ms, after_ms))

    async def _handle_later(
        self,
        operation: str,
        values: object,
        codec: Codec,
        reply: Reply,
        before_ms: float,
        after_ms: float,
    ) -> None:
        await asyncio.sleep(before_ms / 1000)
        result = self._perform_call(operation, values, codec, before_ms + after_ms)
        await asyncio.sleep(after_ms / 1000)
        self._send(result, codec, reply)

    def _perform_call(
        self, operation: str, values: object, codec: Codec, took_ms: float
    ) -> bytes | ServiceError | Subscription | None:
        """Performs the call. Returns None if a fault breaks the connection before the response."""
        now_ms = self.wall_ms()
        try:
            if operation == SUBSCRIBE:
                return self._model.subscribe(values, now_ms)
            response = self._model.answer(operation, values, now_ms, took_ms=took_ms)
            if self._model.loses_answer(operation, values):
                return None
            return codec.encode(response) if response else b""
        except ServiceError as error:
            return error
        except Exception:  # An internal error must produce an error response, not a hang.
            _log.exception("%s failed", operation)
            return internal_failure("The local Kinesis failed: see its log.")

    def _send(
        self, result: bytes | ServiceError | Subscription | None, codec: Codec, reply: Reply
    ) -> None:
        if result is None:
            reply.cut(reset=True)
        elif isinstance(result, ServiceError):
            self._refuse(result, codec, reply)
        elif isinstance(result, bytes):
            reply.send(200, self._build_headers() | {"content-type": codec.content_type}, result)
        elif reply.closed:  # The client disconnected while the call was delayed.
            result.close()
        else:
            _Push(self, result, codec).start(reply, self._build_headers())

    def _refuse(self, error: ServiceError, codec: Codec, reply: Reply) -> None:
        headers = {"content-type": codec.content_type, "x-amzn-errortype": error.code}
        body = codec.encode({"__type": error.code, "message": error.message})
        reply.send(error.status, self._build_headers() | headers, body)

    def _build_headers(self) -> dict[str, str]:
        """Returns the headers of every response. Clients correct their clock skew from ``date``."""
        request_id = str(uuid4())
        return {
            "x-amzn-requestid": request_id,
            "x-amz-id-2": request_id,
            "date": formatdate(self.wall_ms() // 1000, usegmt=True),
        }


def _parse_operation(request: Request) -> str:
    """Returns the operation's name. Raises ``UnknownOperationException`` if this is not a Kinesis
    request."""
    target = request.headers.get("x-amz-target", "")
    if request.method != "POST" or not target.startswith(_TARGET_PREFIX):
        raise unknown_operation(
            f"Send POST with the header X-Amz-Target: {_TARGET_PREFIX}<Operation>; this was "
            f"{request.method} with {target!r}."
        )
    return target.removeprefix(_TARGET_PREFIX)


def _handle_admin_request(model: Kinesis, request: Request, reply: Reply) -> None:
    """Serves the health check and the fault plan. GET returns the plan, PUT replaces it with JSON
    in the file format, and DELETE clears it."""
    status, response = 200, {"status": "ok"}
    if request.path == FAULTS_PATH:
        try:
            if request.method == "PUT":
                model.faults = fault_plan(orjson.loads(request.body))
            elif request.method == "DELETE":
                model.faults = FaultPlan()
            response = model.faults.as_dict()
            if request.method not in ("GET", "PUT", "DELETE"):
                response = {"message": "GET shows the faults, PUT replaces, DELETE clears them."}
                status = 405
        except ValueError as error:  # This includes JSONDecodeError.
            status, response = 400, {"message": str(error)}
    elif request.path != HEALTH_PATH:
        status, response = 404, {"message": f"The path must be {HEALTH_PATH} or {FAULTS_PATH}."}
    body = orjson.dumps(response, option=orjson.OPT_INDENT_2 | orjson.OPT_APPEND_NEWLINE)
    reply.send(status, {"content-type": "application/json"}, body)


def system_wall_ms() -> float:
    """This machine's clock in epoch milliseconds."""
    return time.time() * 1000.0


def made_tls(certificate: Path) -> ssl.SSLContext:
    """Creates a self-signed certificate for localhost, and returns the ``tls`` context for
    ``serve``.

    The certificate, without its key, is written to ``certificate`` for clients to trust, for
    example through ``AWS_CA_BUNDLE``. Raises ``OSError`` if the file cannot be written or
    ``openssl`` is not installed.
    """
    certificate.touch()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(["h2", "http/1.1"])
    with tempfile.TemporaryDirectory() as folder:
        key = Path(folder) / "key.pem"
        base_command = (
            "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -days 30"
        )
        name_options = (
            "-subj",
            "/CN=localhost",
            "-addext",
            "subjectAltName=DNS:localhost,IP:127.0.0.1",
        )
        command = (
            *base_command.split(),
            *name_options,
            "-keyout",
            str(key),
            "-out",
            str(certificate),
        )
        subprocess.run(command, check=True, capture_output=True)
        context.load_cert_chain(certificate, key)
    return context


def stop_signal() -> asyncio.Event:
    """Returns an event that SIGINT or SIGTERM sets for as long as the loop runs."""
    stop_event = asyncio.Event()
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signal_number, stop_event.set)
    return stop_event


async def serve(
    model: Kinesis,
    port: int,
    *,
    tls: ssl.SSLContext | None = None,
    ready: Callable[[int], None] | None = None,
) -> None:
    """Serves on 127.0.0.1 until SIGINT, SIGTERM or cancellation. ``ready`` receives the port.

    Raises ``LabError`` if the port is unavailable.
    """
    # Records are long-lived and have no reference cycles. Running the garbage collector every few
    # hundred records would reduce the write rate by a third.
    gc.set_threshold(100_000, 50, 100)
    server = KinesisServer(model, system_wall_ms, tls=tls)
    stop_event = stop_signal()
    try:
        bound_port = await server.start(port)
        if ready is not None:
            ready(bound_port)
        await stop_event.wait()
    finally:
        await server.stop()
