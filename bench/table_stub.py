"""An empty DynamoDB table on loopback, so that benchmarks can use the real client."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing import get_context
from multiprocessing.connection import Connection
from typing import Any

_EMPTY_PAGE = b'{"Count":0,"Items":[],"ScannedCount":0}'


class _EmptyTable(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.send_header("Content-Length", str(len(_EMPTY_PAGE)))
        self.end_headers()
        self.wfile.write(_EMPTY_PAGE)

    def log_message(self, *args: Any, **kwargs: Any) -> None:
        """Keep the benchmark's output readable."""


def _serve(parent: Connection) -> None:
    server = ThreadingHTTPServer(("127.0.0.1", 0), _EmptyTable)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    parent.send(server.server_port)
    parent.poll(None)  # It returns when the parent closes the pipe.


@contextmanager
def empty_table() -> Iterator[dict[str, str]]:
    """Yield the AWS variables for the stub. Its CPU time is spent in a process of its own."""
    spawn = get_context("spawn")
    ours, theirs = spawn.Pipe()
    process = spawn.Process(target=_serve, args=(theirs,), daemon=True)
    with theirs:
        process.start()
    with ours:
        yield {
            "AWS_ENDPOINT_URL_DYNAMODB": f"http://127.0.0.1:{ours.recv()}",
            "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "false",
            "AWS_ACCESS_KEY_ID": "local",
            "AWS_SECRET_ACCESS_KEY": "local",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
    process.join()
