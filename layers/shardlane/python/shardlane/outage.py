"""Distinguishes an unavailable dependency from a bad record."""

from __future__ import annotations

import sys

from shardlane.errors import is_passing


class Outage(Exception):
    """Something that the handler needs is away, and the record is not to blame.

    As a key of ``on_failure`` it stands for time-outs and broken connections as well (classes named
    as in ``_AWAY``, of Python or of any library), and for AWS's throttling and internal errors.
    """


_AWAY = {
    "ConnectionError",
    "ConnectionTimeout",
    "HTTPClientError",
    "NetworkError",
    "OperationalError",
    "RemoteProtocolError",
    "Timeout",
    "TimeoutError",
    "TimeoutException",
    "gaierror",
}
"""botocore, requests, httpx, redis, psycopg, SQLAlchemy and others call them so, and few of theirs
are Python's own. Not ``TransportError``: OpenSearch's is also the root of what it says of a bad
document."""


def is_outage(error: Exception) -> bool:
    if not _AWAY.isdisjoint(each.__name__ for each in type(error).__mro__):
        return True
    aws = sys.modules.get("botocore.exceptions")  # if nobody has imported it, it is none of theirs
    return aws is not None and isinstance(error, aws.ClientError) and is_passing(error.response)
