"""The subscriber of the push benchmark. It reads many subscriptions in one process with minimal
overhead, so that the benchmark measures the server.

    python -m bench.push_subscriber PORT DELIVERIES < requests

Each line of standard input is a JSON request: ``[operation, body]``. The program prints ``ready``
once every subscription has its first frame. At the end, it prints a JSON list of each record's
delay in milliseconds, measured from the send time in its payload. Parsing starts only after the
last record has arrived, or after ten seconds without one.
"""

from __future__ import annotations

import base64
import json
import selectors
import socket
import sys
import time

import orjson

from bench.plain_client import framed

SILENCE_S = 10.0
_RECORD = b'"Data":"'


def subscribed(port: int, request: bytes) -> socket.socket:
    """Opens a subscription, and returns its socket once the first frame has arrived."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=60)
    connection.sendall(request)
    response = b""
    while b"initial-response" not in response:
        part = connection.recv(65536)
        if not part:
            raise RuntimeError(f"a subscription ended at once: {response[:300]!r}")
        response += part
    connection.setblocking(False)
    return connection


def read(sockets: list[socket.socket], deliveries: int) -> list[tuple[float, bytes]]:
    """Reads until ``deliveries`` records have arrived. Returns each chunk with its time of
    receipt."""
    selector, sockets_by_fd = selectors.DefaultSelector(), {sock.fileno(): sock for sock in sockets}
    for fd in sockets_by_fd:
        selector.register(fd, selectors.EVENT_READ)
    chunks: list[tuple[float, bytes]] = []
    record_count = 0
    while record_count < deliveries:
        ready = selector.select(SILENCE_S)
        if not ready:
            break
        for key, _ in ready:
            data = sockets_by_fd[key.fd].recv(65536)
            chunks.append((time.time(), data))
            record_count += data.count(_RECORD)
            if not data:
                selector.unregister(key.fd)
    selector.close()
    return chunks


def ages_ms(came: list[tuple[float, bytes]]) -> list[float]:
    """Returns each record's delay. It assumes that a frame is small enough to arrive in one
    chunk."""
    return [
        (received_s - float(base64.b64decode(part[: part.index(b'"')]))) * 1000
        for received_s, data in came
        for part in data.split(_RECORD)[1:]
    ]


def main() -> None:
    port, deliveries = int(sys.argv[1]), int(sys.argv[2])
    requests = [
        framed(operation, orjson.dumps(body)) for operation, body in map(json.loads, sys.stdin)
    ]
    sockets = [subscribed(port, request) for request in requests]
    print("ready", flush=True)
    print(json.dumps(ages_ms(read(sockets, deliveries))), flush=True)


if __name__ == "__main__":
    main()
