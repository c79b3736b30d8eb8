"""The errors that the service returns.

All error codes share the class ``ServiceError``. The server needs the code only for ``__type``,
from which botocore creates the specific exception for the client.
"""

from __future__ import annotations

from functools import partial


class ServiceError(Exception):
    """An error response from Kinesis.

    ``code`` is the ``__type`` on the wire, such as ``ProvisionedThroughputExceededException``.
    ``status`` is 400 for a client error and 500 for a server error.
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
"""The body violates the protocol: for example, it is not JSON, or a number is a string."""
unknown_operation = partial(ServiceError, "UnknownOperationException")
not_found = partial(ServiceError, "ResourceNotFoundException")
in_use = partial(ServiceError, "ResourceInUseException")
limit_exceeded = partial(ServiceError, "LimitExceededException")
throughput_exceeded = partial(ServiceError, "ProvisionedThroughputExceededException")
expired_iterator = partial(ServiceError, "ExpiredIteratorException")
expired_token = partial(ServiceError, "ExpiredNextTokenException")
internal_failure = partial(ServiceError, "InternalFailureException", status=500)


def dry_run() -> ServiceError:
    """Returns the response to a dry run that would have succeeded."""
    return ServiceError(
        "DryRunOperationException", "The request would have succeeded, but DryRun was set."
    )


def memory_full(held_bytes: int, cap_bytes: int) -> ServiceError:
    """Returns the error for a write that would exceed the local memory cap. AWS has no such error,
    and its name shows that it is not a service quota."""
    return ServiceError(
        "LocalKinesisMemoryFull",
        f"The local Kinesis holds {held_bytes} bytes of records, and the limit is {cap_bytes}: "
        "shorten the retention, delete a stream, or raise the memory cap.",
    )
