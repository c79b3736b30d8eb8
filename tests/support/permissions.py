"""Checks the requests that a consumer sends to the local services against its IAM policy.

moto's own enforcement cannot authorize a transaction, and the local Kinesis has none. The requests
are read from the wire, because the worker sends some of them without botocore.
"""

import json
import re
import socket
import socketserver
import threading
from contextlib import ExitStack, contextmanager, suppress
from fnmatch import fnmatchcase
from http.client import parse_headers
from urllib.parse import urlsplit

HOST = "127.0.0.1"


def needed(service, operation, request):
    """Yields the action and the end of the ARN of each permission that a request needs."""
    if operation == "TransactWriteItems":  # DynamoDB authorizes each item by its type.
        for item in request["TransactItems"]:
            for kind, body in item.items():
                yield from needed(service, f"{kind}Item", body)
    elif service == "dynamodb":
        index = f"/index/{request['IndexName']}" if "IndexName" in request else ""
        for table in request.get("RequestItems") or [request.get("TableName", "")]:
            yield f"dynamodb:{operation}", f"table/{table}{index}"
    elif service == "kinesis":
        arn = request.get("ConsumerARN") or request.get("StreamARN")
        # An iterator or a page token belongs to a stream that an earlier request has named.
        resource = _end_of(arn) if arn else f"stream/{request.get('StreamName', '')}"
        if "ConsumerName" in request and operation == "DescribeStreamConsumer":
            resource += f"/consumer/{request['ConsumerName']}"
        yield f"kinesis:{operation}", resource
    else:
        yield f"{service}:{operation}", ""


def granted(assembly, statements):
    """Returns the actions of policy statements, each with the end of an ARN."""
    return {
        (action, _end_of(arn))
        for statement in assembly.resolved(statements)
        for action in _listed(statement["Action"])
        for arn in _listed(statement["Resource"])
    }


def denied(calls, permissions):
    return {call for call in calls if not any(_allows(each, call) for each in permissions)}


def _allows(permission, call):
    (action, pattern), (wanted, resource) = permission, call
    if resource == "stream/":
        return action == wanted and bool(re.fullmatch("stream/[^/]+", pattern))
    return action == wanted and fnmatchcase(resource, pattern)


def _listed(value):
    return [value] if isinstance(value, str) else value


def _end_of(arn):
    return arn.split(":", 5)[-1]


class Recorder:
    """Relays requests to the local services, and collects the permissions that they need."""

    def __init__(self, closing):
        self.calls = set()
        self._closing, self._relays = closing, {}

    def in_front_of(self, variables):
        """Returns the environment variables with a relay in place of each endpoint."""
        return variables | {
            name: self._relay(url)
            for name, url in variables.items()
            if name.startswith("AWS_ENDPOINT_URL")
        }

    def _relay(self, url):
        if url not in self._relays:
            assert urlsplit(url).hostname == HOST
            server = socketserver.ThreadingTCPServer((HOST, 0), _Relay, bind_and_activate=False)
            server.daemon_threads, server.request_queue_size = True, 128
            server.calls, server.upstream = self.calls, (HOST, urlsplit(url).port)
            self._closing.enter_context(server)
            server.server_bind()
            server.server_activate()
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            self._closing.callback(server.shutdown)
            self._relays[url] = f"http://{HOST}:{server.server_address[1]}"
        return self._relays[url]


@contextmanager
def recording():
    with ExitStack() as closing:
        yield Recorder(closing)


class _Relay(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        with suppress(OSError), socket.create_connection(self.server.upstream) as upstream:
            threading.Thread(target=self._return_responses, args=(upstream,), daemon=True).start()
            try:
                while line := self.rfile.readline():
                    upstream.sendall(line + self._read_request(line))
            finally:
                upstream.shutdown(socket.SHUT_RDWR)

    def _read_request(self, line):
        headers = parse_headers(self.rfile)
        body = self.rfile.read(int(headers.get("Content-Length", 0)))
        service = re.search(r"(\w+)/aws4_request", headers["Authorization"])[1]
        operation = headers.get("X-Amz-Target", "").rpartition(".")[2]
        request = json.loads(body) if operation else {}
        self.server.calls.update(needed(service, operation or line.decode().strip(), request))
        return "".join(f"{x}: {y}\r\n" for x, y in headers.items()).encode() + b"\r\n" + body

    def _return_responses(self, upstream):
        with suppress(OSError):
            while data := upstream.recv(65_536):
                self.connection.sendall(data)
            self.connection.shutdown(socket.SHUT_RDWR)
