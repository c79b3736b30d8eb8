"""A Python replacement for ``awslambdaric``'s native module, which is built only on Linux.

Source: "Using the Lambda runtime API for custom runtimes", Lambda Developer Guide.
"""

from __future__ import annotations

from http.client import HTTPConnection
from typing import Any


class RuntimeCalls:
    """The three requests that the runtime client delegates to its native module."""

    def __init__(self, address: str) -> None:
        self._connection = HTTPConnection(address, timeout=None)

    def next(self) -> tuple[bytes, dict[str, Any]]:
        """Wait for an invocation, and return its event and headers."""
        event, headers = self._request("GET", "next")
        deadline_header = "Lambda-Runtime-Deadline-Ms"
        return event, headers | {deadline_header: int(headers[deadline_header])}

    def post_invocation_result(self, request_id: str, result: bytes, *_headers: object) -> None:
        self._request("POST", f"{request_id}/response", result)

    def post_error(self, request_id: str, error: str, *_headers: object) -> None:
        self._request("POST", f"{request_id}/error", error.encode())

    def _request(
        self, method: str, path: str, body: bytes | None = None
    ) -> tuple[bytes, dict[str, Any]]:
        self._connection.request(method, f"/2018-06-01/runtime/invocation/{path}", body)
        response = self._connection.getresponse()
        content = response.read()
        if response.status >= 300:
            raise RuntimeError(f"The runtime API rejected {path} with status {response.status}")
        return content, {name.title(): value for name, value in response.getheaders()}
