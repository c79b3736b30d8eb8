"""Lets the writes of several keys share one transaction and its check of the lease."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from shardlane.errors import StoreUnavailable

Write = tuple[str, Mapping[str, Any]]
"""An action of TransactWriteItems, such as ``Put``, with its request."""
Transact = Callable[[Sequence[Write]], list[bool]]
"""Applies all writes or none, and returns for each whether its condition was false."""
Result = tuple[bool, list[bool]]
"""Whether the lease was held, and for each of the caller's writes whether its condition failed."""


class TransactionCancelled(StoreUnavailable):
    """A conflict or throttling cancelled the transaction. Nothing was written."""

    def __init__(self, message: str, codes: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.codes = codes
        """DynamoDB's cancellation reason for each write."""


class SharedOwnerCheck(dict[str, Any]):
    """An ``OwnerCheck`` that a store may send itself, or share by passing its writes to ``write``.

    ``write`` blocks, and has the same effect as one transaction of the check and those writes.
    """

    def __init__(
        self, check: Mapping[str, Any], write: Callable[[Transact, Sequence[Write]], Result]
    ) -> None:
        super().__init__(check)
        self.write = write
