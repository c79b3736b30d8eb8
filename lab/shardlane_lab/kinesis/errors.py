"""What the service answers when it refuses.

::

    Exception
    └── ServiceError          every refusal, with the service's code, message and HTTP status

One class and not one per code: shells need the code only to write ``__type``, and a client sees
what botocore makes of it. What is below is the refusals in the service's own words.
"""

from __future__ import annotations

from functools import partial


class ServiceError(Exception):
    """A refusal of Amazon Kinesis.

    ``code`` is the name on the wire (``__type``), e.g.
    ``ProvisionedThroughputExceededException``; ``status`` is 400 for the caller's fault and 500
    for the service's.
    """

    def __init__(self, code: str, message: str, status: int = 400) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message
        self.status = status

    def __reduce__(self) -> tuple[type[ServiceError], tuple[str, str, int]]:
        return type(self), (self.code, self.message, self.status)


invalid_argument = partial(ServiceError, "InvalidArgumentException")
validation = partial(ServiceError, "ValidationException")
serialization = partial(ServiceError, "SerializationException")
"""The body is not what the protocol says (not JSON, a string where a number belongs)."""
unknown_operation = partial(ServiceError, "UnknownOperationException")
not_found = partial(ServiceError, "ResourceNotFoundException")
in_use = partial(ServiceError, "ResourceInUseException")
limit_exceeded = partial(ServiceError, "LimitExceededException")
throughput_exceeded = partial(ServiceError, "ProvisionedThroughputExceededException")
expired_iterator = partial(ServiceError, "ExpiredIteratorException")
expired_token = partial(ServiceError, "ExpiredNextTokenException")
internal_failure = partial(ServiceError, "InternalFailureException", status=500)


def dry_run() -> ServiceError:
    """The caller asked only whether the call would succeed, and it would."""
    return ServiceError(
        "DryRunOperationException", "The request would have succeeded, but DryRun was set."
    )


def memory_full(held_bytes: int, cap_bytes: int) -> ServiceError:
    """Ours alone: the service has disks. Named so that nobody takes it for a service limit."""
    return ServiceError(
        "LocalKinesisMemoryFull",
        f"The local Kinesis holds {held_bytes} bytes of records, and the limit is {cap_bytes}: "
        "shorten the retention, delete a stream, or raise the memory cap.",
    )
