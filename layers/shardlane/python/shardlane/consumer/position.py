"""The position in a stream at which a subscription starts."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from shardlane.consumer.leases import (
    AT_TIMESTAMP,
    HORIZON,
    LATEST,
    TRIM_HORIZON,
    Checkpoint,
)
from shardlane.support.validation import check_choice, check_integer, invalid

_EXPECTED_FORMATS = "horizon, latest, timestamp:EPOCH_MS_OR_ISO or sequence:SHARD_ID:NUMBER"
_MAX_EPOCH_MS = 253_402_300_799_999
"""The maximum start time, which is the end of the year 9999. botocore cannot send a later time."""
_CHECKPOINT_BY_KIND = {"horizon": TRIM_HORIZON, "latest": LATEST, "timestamp": AT_TIMESTAMP}
_KIND_BY_CHECKPOINT = {checkpoint: kind for kind, checkpoint in _CHECKPOINT_BY_KIND.items()}


@dataclass(frozen=True, slots=True, init=False)
class Position:
    """A position in a stream from which to read.

    It is the starting point of shards that have no checkpoint, or the target of
    ``Subscription.seek``. Create one with ``horizon``, ``latest``, ``timestamp``, ``sequence`` or
    ``parse``.

    Raises:
        SettingsError: The timestamp or sequence number is invalid.

    Example:
        ``Subscription("orders", start=Position.parse("timestamp:2026-03-01T00:00:00Z"))``
    """

    checkpoint: str
    """The position as it is written in a lease, such as ``TRIM_HORIZON`` or a sequence number."""
    at_ms: int | None
    shard_id: str | None

    def __init__(
        self,
        checkpoint: str = TRIM_HORIZON,
        at_ms: int | None = None,
        shard_id: str | None = None,
        sequence_number: str | None = None,
        **aliases: str,
    ) -> None:
        # The first argument may also be a kind such as "horizon", passed by position or as kind=.
        kind = aliases.pop("kind", None)
        if aliases:
            raise TypeError(f"Position() got unexpected keyword arguments: {', '.join(aliases)}")
        if kind is not None:
            checkpoint = check_choice("kind", kind, (*_CHECKPOINT_BY_KIND, "sequence"))
        if checkpoint == "sequence" or sequence_number is not None:
            checkpoint = _check_sequence_number(sequence_number)
        if at_ms is not None and at_ms > _MAX_EPOCH_MS:
            expected = "epoch milliseconds (not microseconds or nanoseconds) before the year 10000"
            raise invalid("timestamp", expected, at_ms)
        object.__setattr__(self, "checkpoint", _CHECKPOINT_BY_KIND.get(checkpoint, checkpoint))
        object.__setattr__(self, "at_ms", at_ms)
        object.__setattr__(self, "shard_id", shard_id)

    @property
    def kind(self) -> str:
        """The type of position: ``"horizon"``, ``"latest"``, ``"timestamp"`` or ``"sequence"``."""
        return _KIND_BY_CHECKPOINT.get(self.checkpoint, "sequence")

    @property
    def sequence_number(self) -> str | None:
        """The sequence number of a ``sequence`` position, otherwise None."""
        return None if self.checkpoint in _KIND_BY_CHECKPOINT else self.checkpoint

    @staticmethod
    def horizon() -> Position:
        """Return the position of the oldest available record (TRIM_HORIZON)."""
        return Position()

    @staticmethod
    def latest() -> Position:
        """Return the position for records that arrive after ``run`` or ``seek`` is called (LATEST).

        The time is stored in the lease, so a restart before the first checkpoint loses nothing.
        Kinesis reports its time in whole seconds, so up to a second of older records is included.
        """
        return Position(LATEST)

    @staticmethod
    def timestamp(at_ms: int) -> Position:
        """Return the position of the first record at or after ``at_ms`` (epoch milliseconds).

        A time in seconds is read as a date in 1970, so reading starts at the oldest record. A time
        in microseconds or nanoseconds raises ``SettingsError``.
        """
        return Position(AT_TIMESTAMP, check_integer("timestamp (epoch milliseconds)", at_ms, 0))

    @staticmethod
    def sequence(shard_id: str, sequence_number: str) -> Position:
        """Return the position of one record in a shard.

        Other shards start at their oldest record. This includes the shard's parents, which can
        leave old values, because their records run while the shard's earlier ones are skipped.
        """
        return Position(_check_sequence_number(sequence_number), shard_id=shard_id)

    @staticmethod
    def parse(text: str) -> Position:
        """Parse ``horizon``, ``latest``, ``timestamp:EPOCH_MS_OR_ISO`` or ``sequence:SHARD:N``."""
        kind, _, rest = text.partition(":")
        if text in ("horizon", "latest"):
            return Position.horizon() if text == "horizon" else Position.latest()
        if kind == "timestamp" and rest:
            return Position.timestamp(_parse_epoch_ms(rest, text))
        shard_id, _, number = rest.rpartition(":")
        if kind == "sequence" and shard_id:
            return Position.sequence(shard_id, number)
        raise invalid("position", _EXPECTED_FORMATS, text)

    def checkpoint_for(self, shard_id: str) -> Checkpoint:
        """Return the initial checkpoint of a shard's lease."""
        if self.shard_id is None:
            return Checkpoint(self.checkpoint)
        return Checkpoint(self.checkpoint, sub=-1) if self.shard_id == shard_id else HORIZON

    def start_ms(self, service_ms: float) -> int | None:
        """Return the start time to store in the lease, given the service's current time."""
        return int(service_ms) if self.checkpoint == LATEST else self.at_ms


DEFAULT_START = Position.latest()
"""The default value of ``start``. It is compared by identity, to detect whether the user passed
``start`` explicitly."""


def _check_sequence_number(number: object) -> str:
    if not (isinstance(number, str) and number.isascii() and number.isdigit()):
        raise invalid("sequence number", "a string of decimal digits", number)
    return number


def _parse_epoch_ms(text: str, position_text: str) -> int:
    if text.isascii() and text.isdigit():
        return int(text)
    try:
        moment = datetime.fromisoformat(text)
    except ValueError as error:
        raise invalid("position", _EXPECTED_FORMATS, position_text) from error
    if moment.tzinfo is None:
        raise invalid("position", "a time with a UTC offset such as Z or +00:00", position_text)
    return int(moment.timestamp() * 1000)
