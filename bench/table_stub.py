"""A read-only DynamoDB table on loopback, so that benchmarks can use the real client."""

from __future__ import annotations

import json
import ssl
import tempfile
import threading
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

Item = dict[str, Any]
Partitions = Mapping[str, list[Item]]
"""The items of each ``pk``, sorted by ``sk``."""


class _Table(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def __init__(self, partitions: Partitions, closes: bool, *args: Any) -> None:
        self._partitions = partitions
        self._closes = closes
        super().__init__(*args)

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        response = self._batch_get(request) if "RequestItems" in request else self._query(request)
        body = json.dumps(response, separators=(",", ":")).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        if self._closes:
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def _query(self, request: Any) -> Any:
        values = request.get("ExpressionAttributeValues", {})
        items = self._partitions.get(values.get(":pk", {}).get("S"), [])
        start = bisect_right(items, values.get(":after", {}).get("S", ""), key=_get_sort_key)
        page = items[start : start + request.get("Limit", len(items))]
        return {"Count": len(page), "Items": page, "ScannedCount": len(page)}

    def _batch_get(self, request: Any) -> Any:
        ((table, table_request),) = request["RequestItems"].items()
        sort_keys = set(map(_get_sort_key, table_request["Keys"]))
        items = self._partitions.get(table_request["Keys"][0]["pk"]["S"], [])
        return {"Responses": {table: [item for item in items if _get_sort_key(item) in sort_keys]}}

    def log_message(self, *args: Any, **kwargs: Any) -> None:
        """Discard the request log, to keep the benchmark's output readable."""


def _get_sort_key(item: Item) -> str:
    return str(item["sk"]["S"])


def _create_tls_context(bundle: Path) -> ssl.SSLContext:
    """Return the stub's TLS context, and write a CA bundle for its clients to ``bundle``.

    The bundle contains the stub's certificate and botocore's default CA certificates.
    """
    from botocore.httpsession import DEFAULT_CA_BUNDLE

    from shardlane_lab.kinesis.server import made_tls

    context = made_tls(bundle)
    context.set_alpn_protocols(["http/1.1"])
    bundle.write_bytes(bundle.read_bytes() + Path(DEFAULT_CA_BUNDLE).read_bytes())
    return context


def _serve(parent: Connection, partitions: Partitions, bundle: Path | None, closes: bool) -> None:
    server = ThreadingHTTPServer(("127.0.0.1", 0), partial(_Table, partitions, closes))
    if bundle is not None:
        server.socket = _create_tls_context(bundle).wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    parent.send(server.server_port)
    # Wait until the parent process closes the pipe.
    parent.poll(None)


def empty_table() -> AbstractContextManager[dict[str, str]]:
    return table_of({})


@contextmanager
def empty_tls_table(*, closes: bool = False) -> Iterator[dict[str, str]]:
    """Serve an empty table over TLS, and yield the AWS environment variables for it.

    With ``closes``, every request needs a new connection.
    """
    with tempfile.TemporaryDirectory() as folder:
        bundle = Path(folder) / "bundle.pem"
        with table_of({}, bundle, closes=closes) as variables:
            yield variables | {"AWS_CA_BUNDLE": str(bundle)}


@contextmanager
def table_of(
    partitions: Partitions, bundle: Path | None = None, *, closes: bool = False
) -> Iterator[dict[str, str]]:
    """Start the stub and yield the AWS environment variables for it.

    It runs in a separate process, so that its CPU time is not measured.
    """
    spawn = get_context("spawn")
    parent_end, child_end = spawn.Pipe()
    process = spawn.Process(
        target=_serve, args=(child_end, partitions, bundle, closes), daemon=True
    )
    with child_end:
        process.start()
    scheme = "http" if bundle is None else "https"
    with parent_end:
        yield {
            "AWS_ENDPOINT_URL_DYNAMODB": f"{scheme}://127.0.0.1:{parent_end.recv()}",
            "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "false",
            "AWS_ACCESS_KEY_ID": "local",
            "AWS_SECRET_ACCESS_KEY": "local",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
    process.join()
