"""The lab's HTTP server, which accepts HTTP/1.1 and HTTP/2 on one local port.

``handle(request, reply)`` receives each complete request, and can respond immediately, later or in
parts. The first bytes of a connection select the parser: httptools for HTTP/1.1, or h2 for HTTP/2.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, cast

import httptools
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    RequestReceived,
    StreamEnded,
    StreamReset,
    WindowUpdated,
)
from h2.exceptions import ProtocolError

from shardlane_lab.errors import LabError

if TYPE_CHECKING:
    import ssl

    from hyperframe.frame import Frame, GoAwayFrame

HOST = "127.0.0.1"
"""The address to listen on. The server accepts connections only from this machine."""
BODY_BYTES = 32 * 1024 * 1024
"""The maximum size of a request body. A PutRecords request of 10 MiB is 14 MB as base64."""
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

_QUEUED_REQUESTS = 64
"""The number of pipelined requests after which the server stops reading from a client."""
_ONE_WRITE_BYTES = 64 * 1024
"""The largest body that is sent in the same write as its headers. For a larger body, copying costs
more than a second write, and the last packet is full anyway."""
_BUFFERED_BYTES = 256 * 1024
"""The amount of an HTTP/2 response that is buffered for flow control before its sender pauses."""
_RESET_AFTER_S = 0.1
"""The delay before a TCP reset. An immediate reset would discard data that the client has not read
yet."""


@dataclass(frozen=True, slots=True)
class Request:
    method: str
    path: str
    headers: Mapping[str, str]
    """The request headers, with their names in lowercase."""
    body: bytes


class Reply:
    """One response. Either ``send`` it whole, or call ``start``, ``push`` and ``finish``.

    Data that is sent after the client has disconnected is discarded.
    """

    def __init__(self, connection: _Http1 | _Http2, stream_id: int = 0) -> None:
        self.closed = False
        """Whether the response is complete or the client has disconnected."""
        self.full = False
        """Whether the sender should pause until the client has read more."""
        self.on_closed: Callable[[], None] | None = None
        """Called if the client disconnects before the response is complete."""
        self.on_room: Callable[[], None] | None = None
        """Called when the reply is no longer ``full``."""
        self.stream_id = stream_id
        self.waiting: deque[bytes] = deque()
        """Data that is waiting for the client's HTTP/2 flow control window."""
        self.ending = False
        self._connection = connection

    def send(self, status: int, headers: Mapping[str, str], body: bytes) -> None:
        if not self.closed:
            self._connection.send(self, status, headers, body)

    def start(self, status: int, headers: Mapping[str, str]) -> None:
        if not self.closed:
            self._connection.start(self, status, headers)

    def push(self, data: bytes) -> None:
        """Sends one part of the response in a single write."""
        if not self.closed:
            self._connection.push(self, data)

    def finish(self) -> None:
        """Completes a response that ``start`` began."""
        if not self.closed:
            self._connection.finish(self)

    def cut(self, reset: bool) -> None:
        """Breaks the connection with a TCP reset, or closes it before the response is complete."""
        if not self.closed:
            self.closed = True
            self._connection.cut(reset)

    def lost(self) -> None:
        """Records that the client has disconnected."""
        if not self.closed:
            self.closed = True
            if self.on_closed is not None:
                self.on_closed()

    def has_room(self, room: bool) -> None:
        was_full, self.full = self.full, not room
        if was_full and room and self.on_room is not None:
            self.on_room()


class HttpServer:
    """An HTTP server that calls ``handle`` for each request, on the running event loop."""

    def __init__(
        self, handle: Callable[[Request, Reply], None], tls: ssl.SSLContext | None = None
    ) -> None:
        self.handle = handle
        self.connections: set[_Connection] = set()
        self.stopped = False
        self._tls = tls
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self, port: int = 0) -> int:
        """Listens on 127.0.0.1 and returns the port. Port 0 selects a free port.

        Raises ``LabError`` if the port is unavailable.
        """
        loop = asyncio.get_running_loop()
        try:
            self._server = await loop.create_server(
                lambda: _Connection(self), HOST, port, ssl=self._tls, backlog=512
            )
        except OSError as error:
            reason = os.strerror(error.errno or 0)
            raise LabError(
                f"cannot listen on port {port} of {HOST}: {reason}. Use 0 for a free port"
            ) from error
        bound_port: int = self._server.sockets[0].getsockname()[1]
        return bound_port

    def run(self, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Runs a delayed response as a task, which is canceled when the server stops."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def stop(self) -> None:
        """Closes the listener, cancels pending responses and aborts all connections."""
        self.stopped = True
        if self._server is not None:
            # CPython 3.11 leaks a connection that is being accepted while the server closes. Stop
            # accepting first, and let the accepted connections finish their setup.
            for listener in self._server.sockets:
                asyncio.get_running_loop().remove_reader(listener.fileno())
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            self._server.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        connections = list(self.connections)
        for connection in connections:
            connection.transport.abort()
        await asyncio.gather(*[connection.ended.wait() for connection in connections])


class _Connection(asyncio.Protocol):
    """A connection whose first bytes have not yet identified the HTTP version."""

    transport: asyncio.Transport

    def __init__(self, server: HttpServer) -> None:
        self.server = server
        self.ended = asyncio.Event()
        self._first = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.server.connections.add(self)
        if self.server.stopped:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.server.connections.discard(self)
        self.ended.set()

    def data_received(self, data: bytes) -> None:
        self._first += data
        if self._first.startswith(HTTP2_PREFACE):
            self._switch_protocol(_Http2(self.server))
        elif not HTTP2_PREFACE.startswith(self._first):
            self._switch_protocol(_Http1(self.server))

    def _switch_protocol(self, protocol: _Connection) -> None:
        self.server.connections.discard(self)
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        protocol.data_received(self._first)

    def cut(self, reset: bool) -> None:
        if reset:
            asyncio.get_running_loop().call_later(_RESET_AFTER_S, self._reset)
        else:
            self.transport.close()

    def _reset(self) -> None:
        tcp_socket = self.transport.get_extra_info("socket")
        if tcp_socket is not None and not self.transport.is_closing():
            tcp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.transport.abort()


class _Http1(_Connection):
    """An HTTP/1.1 connection, which responds to its requests in order."""

    def __init__(self, server: HttpServer) -> None:
        super().__init__(server)
        self._parser = httptools.HttpRequestParser(self)
        self._queue: deque[tuple[Request, bool]] = deque()
        """The pending requests, each with its keep-alive flag."""
        self._current: Reply | None = None
        self._keep_alive = True
        self._paused = False
        self._refused = False
        self.on_message_begin()

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            self._refuse(400, "Upgrade is not supported. Use HTTP/1.1 or prior-knowledge HTTP/2.")
        except httptools.HttpParserError as error:
            self._refuse(400, f"Malformed HTTP request: {error}.")

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._queue.clear()
        if self._current is not None:
            self._current.lost()

    def pause_writing(self) -> None:
        self._paused = True
        if self._current is not None:
            self._current.has_room(False)

    def resume_writing(self) -> None:
        self._paused = False
        if self._current is not None:
            self._current.has_room(True)

    # --- parser callbacks -------------------------------------------------------------------

    def on_message_begin(self) -> None:
        self._url = b""
        self._headers: dict[str, str] = {}
        self._body = bytearray()

    def on_url(self, url: bytes) -> None:
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.decode("latin-1").lower()] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        if self._headers.get("expect", "").lower() == "100-continue":
            self.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def on_body(self, body: bytes) -> None:
        if len(self._body) + len(body) <= BODY_BYTES:
            self._body += body
        elif not self._refused:
            self._refuse(413, f"The request body must be at most {BODY_BYTES} bytes.")

    def on_message_complete(self) -> None:
        if not self._refused:
            method, url = self._parser.get_method().decode("latin-1"), self._url.decode("latin-1")
            request = Request(method, url, self._headers, bytes(self._body))
            self._queue.append((request, bool(self._parser.should_keep_alive())))
            if len(self._queue) > _QUEUED_REQUESTS:
                self.transport.pause_reading()
            self._handle_next()

    # --- responses --------------------------------------------------------------------------

    def _handle_next(self) -> None:
        while self._current is None and self._queue:
            request, self._keep_alive = self._queue.popleft()
            if not self._queue:
                self.transport.resume_reading()
            self._current = Reply(self)
            self._current.full = self._paused
            self.server.handle(request, self._current)

    def send(self, reply: Reply, status: int, headers: Mapping[str, str], body: bytes) -> None:
        """Writes the headers and a small body together. Two writes can take 40 ms because of the
        client's delayed acknowledgment."""
        head = self._encode_head(status, headers, f"content-length: {len(body)}")
        if len(body) > _ONE_WRITE_BYTES:
            self.transport.write(head)
            self.transport.write(body)
        else:
            self.transport.write(head + body)
        self._complete_reply(reply)

    def start(self, reply: Reply, status: int, headers: Mapping[str, str]) -> None:
        self.transport.write(self._encode_head(status, headers, "transfer-encoding: chunked"))

    def push(self, reply: Reply, data: bytes) -> None:
        self.transport.write(b"%x\r\n%b\r\n" % (len(data), data))

    def finish(self, reply: Reply) -> None:
        self.transport.write(b"0\r\n\r\n")
        self._complete_reply(reply)

    def _encode_head(self, status: int, headers: Mapping[str, str], framing: str) -> bytes:
        lines = [f"HTTP/1.1 {status} {HTTPStatus(status).phrase}"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        lines += [framing, f"connection: {'keep-alive' if self._keep_alive else 'close'}"]
        return ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")

    def _complete_reply(self, reply: Reply) -> None:
        reply.closed = True
        self._current = None
        if not self._keep_alive:
            self.transport.close()
        elif self._queue:
            asyncio.get_running_loop().call_soon(self._handle_next)

    def _refuse(self, status: int, message: str) -> None:
        """Responds to an invalid request and closes the connection."""
        self._refused, self._keep_alive = True, False
        body = message.encode()
        head = self._encode_head(
            status, {"content-type": "text/plain"}, f"content-length: {len(body)}"
        )
        self.transport.write(head + body)
        self.transport.close()


class _H2(H2Connection):
    """An HTTP/2 connection that keeps sending after the client's GOAWAY frame.

    The AWS SDK for JavaScript sends GOAWAY as soon as it has a response's headers, and continues to
    read. h2 would then refuse to send DATA, although GOAWAY only rules out new streams (RFC 9113,
    section 6.8).
    """

    def _receive_goaway_frame(self, frame: GoAwayFrame) -> tuple[list[Frame], list[Event]]:
        return [], [ConnectionTerminated()]


@dataclass(slots=True)
class _Incoming:
    """An HTTP/2 request that is still arriving."""

    headers: Mapping[str, str]
    body: bytearray = field(default_factory=bytearray)


class _Http2(_Connection):
    def __init__(self, server: HttpServer) -> None:
        super().__init__(server)
        self._http = _H2(H2Configuration(client_side=False, header_encoding="latin-1"))
        self._incoming: dict[int, _Incoming] = {}
        self._replies: dict[int, Reply] = {}
        self._paused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._http.initiate_connection()
        self._transmit()

    def data_received(self, data: bytes) -> None:
        try:
            events = self._http.receive_data(data)
        except ProtocolError:
            self._transmit()  # h2 has queued a GOAWAY frame that describes the error.
            self.transport.close()
            return
        for event in events:
            self._handle_event(event)
        self._transmit()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        for reply in list(self._replies.values()):
            reply.lost()

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self._flush(*self._replies.values())

    # --- h2 events --------------------------------------------------------------------------

    def _handle_event(self, event: Event) -> None:
        if isinstance(event, RequestReceived):
            headers = {str(name): str(value) for name, value in event.headers}
            self._incoming[event.stream_id] = _Incoming(headers)
        elif isinstance(event, DataReceived):
            self._receive_body(event)
        elif isinstance(event, StreamEnded):
            self._handle_request(event.stream_id)
        elif isinstance(event, StreamReset):
            self._incoming.pop(event.stream_id, None)
            if event.stream_id in self._replies:
                self._replies.pop(event.stream_id).lost()
        elif isinstance(event, WindowUpdated):
            self._flush(*self._replies.values())

    def _receive_body(self, event: DataReceived) -> None:
        self._http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        incoming = self._incoming.get(event.stream_id)
        if incoming is None:
            return
        incoming.body += event.data
        if len(incoming.body) > BODY_BYTES:
            del self._incoming[event.stream_id]
            self._http.reset_stream(event.stream_id, ErrorCodes.CANCEL)

    def _handle_request(self, stream_id: int) -> None:
        incoming = self._incoming.pop(stream_id, None)
        if incoming is not None:
            headers = incoming.headers
            method, path = headers.get(":method", ""), headers.get(":path", "")
            reply = self._replies[stream_id] = Reply(self, stream_id)
            self.server.handle(Request(method, path, headers, bytes(incoming.body)), reply)

    # --- responses --------------------------------------------------------------------------

    def send(self, reply: Reply, status: int, headers: Mapping[str, str], body: bytes) -> None:
        self.start(reply, status, {**headers, "content-length": str(len(body))})
        reply.waiting.append(body)
        self.finish(reply)

    def start(self, reply: Reply, status: int, headers: Mapping[str, str]) -> None:
        self._http.send_headers(reply.stream_id, [(":status", str(status)), *headers.items()])

    def push(self, reply: Reply, data: bytes) -> None:
        reply.waiting.append(data)
        self._flush(reply)

    def finish(self, reply: Reply) -> None:
        reply.ending = True
        self._flush(reply)

    def _flush(self, *replies: Reply) -> None:
        for reply in replies:
            self._send_waiting(reply)
        self._transmit()

    def _send_waiting(self, reply: Reply) -> None:
        """Sends as much buffered data as the client's flow control window allows."""
        while reply.waiting and not self._paused:
            data = reply.waiting.popleft()
            window = self._http.local_flow_control_window(reply.stream_id)
            size = max(0, min(window, self._http.max_outbound_frame_size, len(data)))
            if size < len(data):
                reply.waiting.appendleft(data[size:])
            if size > 0:
                self._http.send_data(reply.stream_id, data[:size])
            elif data:
                break
        if reply.ending and not reply.waiting:
            self._http.end_stream(reply.stream_id)
            self._replies.pop(reply.stream_id, None)
            reply.closed = True
        else:
            reply.has_room(sum(map(len, reply.waiting)) <= _BUFFERED_BYTES)

    def _transmit(self) -> None:
        data = self._http.data_to_send()
        if data:
            self.transport.write(data)
