"""Builds raw HTTP responses of DynamoDB."""

from __future__ import annotations

import json
from typing import Any

from tests.shardlane.consumer.contract.http_peer import answer

ACTIVE = {"Table": {"TableStatus": "ACTIVE"}}
JSON = b"Content-Type: application/x-amz-json-1.0\r\n"


def said(told: Any, status: bytes = b"200 OK") -> bytes:
    """Return an HTTP response whose body is ``told`` as JSON."""
    return answer(json.dumps(told).encode(), b"HTTP/1.1 " + status + b"\r\n" + JSON)


def refusal(code: str, **more: Any) -> bytes:
    """Return an HTTP 400 response with a DynamoDB error code."""
    kind = f"com.amazonaws.dynamodb.v20120810#{code}"
    return said({"__type": kind, "message": "no", **more}, b"400 Bad Request")
