"""What a consumer raises, and what an error of the service means."""

from __future__ import annotations

from enum import Enum

from shardlane.errors import ShardlaneError
from shardlane.support.aws_errors import is_denial


class ConsumerError(ShardlaneError):
    """Base class of the errors that the long-running consumer raises."""


class StreamNotFound(ConsumerError):
    """The stream does not exist or is being deleted."""


class StreamConsumerError(ConsumerError):
    """The registered consumer cannot be found, registered or used."""


class ConsumerEvicted(StreamConsumerError):
    """Another process keeps taking over this one's subscriptions."""


class LeaseTableError(ConsumerError):
    """The lease table cannot be created, read or used for this stream."""


class KinesisRefused(ConsumerError):
    """Kinesis returned an error."""

    def __init__(self, code: str, message: str, operation: str) -> None:
        super().__init__(f"{operation}: {code}: {message}")
        self.code = code
        """As on the wire, e.g. ``ProvisionedThroughputExceededException``."""
        self.operation = operation


class KinesisUnreachable(ConsumerError):
    """Kinesis returned no usable response, for example after a timeout or a broken connection."""


class Refusal(Enum):
    """What to do about it."""

    THROTTLED = "throttled"
    """Wait, with backoff; what was asked for stays as it is."""
    EXPIRED = "expired"
    """Get a new iterator or pagination token."""
    INVALID = "invalid"
    """The position is not one of this shard (any more)."""
    IN_USE = "in use"
    """The last subscription is too fresh; wait a second."""
    NOT_FOUND = "not found"
    """The stream, the shard or the consumer is gone."""
    DENIED = "denied"
    """Nothing that waiting would cure."""
    PASSING = "passing"
    """Anything else, an internal failure for example: wait, with backoff."""


_MEANINGS = {
    "ProvisionedThroughputExceededException": Refusal.THROTTLED,
    "LimitExceededException": Refusal.THROTTLED,
    "KMSThrottlingException": Refusal.THROTTLED,
    "ThrottlingException": Refusal.THROTTLED,
    "Throttling": Refusal.THROTTLED,
    "ExpiredIteratorException": Refusal.EXPIRED,
    "ExpiredNextTokenException": Refusal.EXPIRED,
    "InvalidArgumentException": Refusal.INVALID,
    "ResourceInUseException": Refusal.IN_USE,
    "ResourceNotFoundException": Refusal.NOT_FOUND,
    "ValidationException": Refusal.DENIED,
    "KMSAccessDeniedException": Refusal.DENIED,
    "KMSDisabledException": Refusal.DENIED,
    "KMSInvalidStateException": Refusal.DENIED,
    "KMSNotFoundException": Refusal.DENIED,
    "KMSOptInRequired": Refusal.DENIED,
}
"""Source: the errors of GetRecords, GetShardIterator and SubscribeToShard, and "Common Errors", in
the Kinesis Data Streams API Reference."""


def meaning_of(error: KinesisRefused) -> Refusal:
    if is_denial(error.code, str(error)):
        return Refusal.DENIED
    return _MEANINGS.get(error.code, Refusal.PASSING)
