"""``python -m shardlane_lab.aws.moto_server PORT``: a process of its own, so that moto's work
does not delay what the lab measures. It says its port in one line of JSON and ends when its
standard input does, which happens when the lab is gone, however it went."""

from __future__ import annotations

import io
import json
import re
import sys
import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from moto.moto_server.werkzeug_app import (
    DomainDispatcherApplication,
    MotoRequestHandler,
    create_backend_app,
)
from werkzeug.serving import BaseWSGIServer, make_server

from shardlane_lab.aws import moto_tables
from shardlane_lab.experiment.process import end_with_parent

if TYPE_CHECKING:
    from _typeshed.wsgi import StartResponse, WSGIApplication, WSGIEnvironment


SERVICES = {
    "dynamodb": "DynamoDB",
    "logs": "CloudWatch Logs",
    "monitoring": "CloudWatch",
    "s3": "S3",
    "sns": "SNS",
    "sqs": "SQS",
    "sts": "STS",
}
"""By the name that a request is signed with. moto has more, its own Kinesis among them; a client
that ended up there by a wrong endpoint would see another stream and no limits."""
_SIGNED_FOR = re.compile(r"Credential=[^/]+/[^/]*/[^/]*/([^/]+)/aws4_request")


class LockedApplication:
    """A WSGI application."""

    def __init__(self, application: WSGIApplication) -> None:
        self._application = application
        self._lock = threading.Lock()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        service = signed_for(environ)
        if service is not None and service not in SERVICES:
            return _refuse(
                start_response, f"{service!r} is not available locally; use one of {_NAMES}"
            )
        # Read before the lock: a client that sends slowly holds up nobody.
        length = -1 if environ.get("wsgi.input_terminated") else environ.get("CONTENT_LENGTH")
        body = environ["wsgi.input"].read(int(length or 0))
        environ["wsgi.input"] = io.BytesIO(body)
        environ["CONTENT_LENGTH"] = str(len(body))
        with self._lock:
            return [_whole(self._application(environ, start_response))]


_NAMES = ", ".join(sorted(SERVICES.values()))


def signed_for(environ: WSGIEnvironment) -> str | None:
    """The service in the signature; ``None`` without one (a presigned URL of S3, say)."""
    found = _SIGNED_FOR.search(environ.get("HTTP_AUTHORIZATION", ""))
    return found.group(1).lower() if found else None


def _whole(chunks: Iterable[bytes]) -> bytes:
    try:
        return b"".join(chunks)
    finally:
        close: Callable[[], Any] | None = getattr(chunks, "close", None)
        if close is not None:
            close()


def _refuse(start_response: StartResponse, message: str) -> list[bytes]:
    body = json.dumps({"__type": "UnknownOperationException", "message": message}).encode()
    headers = [("Content-Type", "application/x-amz-json-1.1"), ("Content-Length", str(len(body)))]
    start_response("400 Bad Request", headers)
    return [body]


HOST = "127.0.0.1"


class Handler(MotoRequestHandler):
    """Keeps connections open, and quiet."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    """Head and body leave in two writes; with the algorithm each answer would wait 40 ms."""

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Nothing: an answer's status is the client's business."""


def make(port: int) -> BaseWSGIServer:
    """Raises ``OSError`` if the port is taken."""
    moto_tables.install()
    application = LockedApplication(DomainDispatcherApplication(create_backend_app))
    return make_server(HOST, port, application, threaded=True, request_handler=Handler)


def main() -> None:
    try:
        server = make(int(sys.argv[1]))
    except (OSError, SystemExit) as error:
        _say({"error": str(error)})
        sys.exit(1)
    end_with_parent()
    _say({"port": server.port})
    server.serve_forever()


def _say(values: dict[str, object]) -> None:
    sys.stdout.write(json.dumps(values) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
