"""A Kinesis client with minimal overhead, which sends prepared bytes over a plain socket."""

from __future__ import annotations

import socket
from typing import Any

import orjson

ANSWER_BYTES = 32 * 1024 * 1024


class Client:
    """One keep-alive connection, which is reopened if the server closes it after a response."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._buffer = bytearray(ANSWER_BYTES)
        """The buffer that is reused for every response.

        Allocating a buffer per response would take as long as the call that is measured.
        """
        self._socket = self._connect()

    def _connect(self) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", self._port), timeout=60)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection

    def close(self) -> None:
        self._socket.close()

    def call(self, operation: str, request: dict[str, Any]) -> dict[str, Any]:
        """Calls a Kinesis operation and returns the parsed response.

        Raises ``RuntimeError`` with the response body if the call fails.
        """
        response = bytes(self.exchange(framed(operation, orjson.dumps(request))))
        return dict(orjson.loads(response)) if response else {}

    def exchange(self, request: bytes) -> memoryview:
        """Sends a request and returns the response body, which is valid until the next exchange."""
        self._socket.sendall(request)
        received_bytes = end = 0
        while end <= 0:
            received_bytes += self._receive(received_bytes)
            end = self._buffer.find(b"\r\n\r\n", 0, received_bytes)
        start = end + 4
        head = bytes(self._buffer[:start])
        length = content_length(head)
        while (
            received_bytes < start + length
            if length is not None
            else not self._has_ended(received_bytes)
        ):
            received_bytes += self._receive(received_bytes)
        if b"connection: close" in head.lower():
            self._socket.close()
            self._socket = self._connect()
        body = memoryview(self._buffer)[start:received_bytes]
        if b" 200 " not in head[:15]:
            raise RuntimeError(bytes(body[:300]).decode(errors="replace"))
        return body if length is not None else memoryview(_join_chunks(bytes(body)))

    def _receive(self, received_bytes: int) -> int:
        count = self._socket.recv_into(memoryview(self._buffer)[received_bytes:])
        if not count:
            raise ConnectionError("the server closed the connection")
        return count

    def _has_ended(self, received_bytes: int) -> bool:
        """Whether a chunked response is complete."""
        return self._buffer.endswith(b"0\r\n\r\n", 0, received_bytes)


def content_length(head: bytes) -> int | None:
    for line in head.lower().split(b"\r\n"):
        if line.startswith(b"content-length:"):
            return int(line.split(b":")[1])
    return None


def _join_chunks(body: bytes) -> bytes:
    data = b""
    while body:
        size, _, body = body.partition(b"\r\n")
        data, body = data + body[: int(size, 16)], body[int(size, 16) + 2 :]
    return data


def framed(operation: str, body: bytes) -> bytes:
    authorization = (
        "AWS4-HMAC-SHA256 Credential=local/20260101/us-east-1/kinesis/aws4_request, "
        "SignedHeaders=host, Signature=0"
    )
    head = (
        f"POST / HTTP/1.1\r\nhost: kinesis.us-east-1.amazonaws.com\r\n"
        f"x-amz-target: Kinesis_20131202.{operation}\r\nx-amz-date: 20260101T000000Z\r\n"
        f"authorization: {authorization}\r\ncontent-type: application/x-amz-json-1.1\r\n"
        f"content-length: {len(body)}\r\n\r\n"
    )
    return head.encode() + body
