"""What becomes of a shard's records on their way through a function: pure decisions, with time as
an argument.

Sources: "How Lambda processes records from stream and queue-based event sources", "Configuring
partial batch response" and "Retain discarded records", Lambda Developer Guide; where the service's
recorded answers say something else, they are followed.
"""

from __future__ import annotations

import json
import uuid
from binascii import b2a_base64
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Literal

from shardlane_lab.aws.mapping_config import INFINITE, MappingConfig, MappingIdentity
from shardlane_lab.aws.sandbox import InvokeResult, function_arn, role_arn

MAX_EVENT_BYTES = 6 * 1024 * 1024
"""Of one batch as the function gets it (Lambda quotas: invocation payload)."""
ENVELOPE_BYTES = 564
"""Of one record in the event without its data: what the service reserves for it."""


@dataclass(slots=True)  # Not frozen, which would triple the time to create one.
class Record:
    """``index`` counts the records of one shard in the order they were read."""

    index: int
    sequence_number: str
    partition_key: str | None
    """``None`` for a record that was put without one."""
    data: bytes
    arrival_ms: float

    @property
    def event_bytes(self) -> int:
        """What it takes up in the function's event: base64 and the envelope."""
        return ENVELOPE_BYTES + 4 * -(-len(self.data) // 3)


def record_from(values: Mapping[str, Any], index: int) -> Record:
    """From a record of ``GetRecords`` or ``SubscribeToShardEvent`` in boto3's shape, with the
    arrival in seconds."""
    arrival_ms = round(values["ApproximateArrivalTimestamp"] * 1e6) / 1e3
    key = values.get("PartitionKey")
    return Record(index, values["SequenceNumber"], key, values["Data"], arrival_ms)


@dataclass(frozen=True, slots=True)
class Batch:
    """Records of one shard (or of one key-slice of it) on their way through the function."""

    records: tuple[Record, ...]
    retries: int = 0
    """Retries used up, against ``maximum_retry_attempts``."""
    invokes: int = 0
    """Invocations so far that these records were part of."""


class Gathering:
    """The records of one slice that no batch has taken yet.

    Source: "Batching behavior", Lambda Developer Guide: a batch goes when the window has passed,
    the batch size is reached, or the event has 6 MB; without a window, as soon as there is a
    record.
    """

    def __init__(self, config: MappingConfig) -> None:
        self._config = config
        self._records: deque[Record] = deque()
        self._bytes = 0
        self._opened_s = 0.0

    @property
    def first(self) -> Record | None:
        return self._records[0] if self._records else None

    @property
    def full(self) -> bool:
        return len(self._records) >= self._config.batch_size or self._bytes >= MAX_EVENT_BYTES

    def add(self, record: Record, now_s: float) -> None:
        if not self._records:
            self._opened_s = now_s
        self._records.append(record)
        self._bytes += record.event_bytes

    def due_s(self) -> float:
        """When the next batch goes, if nothing more comes."""
        if not self._records:
            return float("inf")
        return self._opened_s + (0 if self.full else self._config.maximum_batching_window_s)

    def take(self, now_s: float, together: Callable[[Record, Record], bool] | None = None) -> Batch:
        """The next batch; at least one record must be there, and one always goes, however large.

        ``together(first, other)`` says whether ``other`` may be in one batch with ``first``.
        """
        waiting, first, size = self._records, self._records[0], 0
        taken: list[Record] = []
        for _ in range(min(len(waiting), self._config.batch_size)):
            size_with_it = size + waiting[0].event_bytes
            if taken and size_with_it > MAX_EVENT_BYTES:
                break
            if together is not None and not together(first, waiting[0]):
                break
            taken.append(waiting.popleft())
            size = size_with_it
        self._bytes -= size
        self._opened_s = now_s
        return Batch(tuple(taken))


class Watermark:
    """Slices of a shard finish in any order; the checkpoint is the last record before the first
    unfinished one. Records are counted by ``Record.index``, without gaps, from 0."""

    def __init__(self) -> None:
        self._open: deque[tuple[int, str]] = deque()
        self._settled: set[int] = set()
        self.sequence_number: str | None = None
        """Of the last record of the finished part; ``None`` before the first."""

    @property
    def unsettled(self) -> int:
        return len(self._open) - len(self._settled)

    def register(self, index: int, sequence_number: str) -> None:
        self._open.append((index, sequence_number))

    def settle(self, indices: Iterable[int]) -> bool:
        """Whether the finished part grew."""
        self._settled.update(indices)
        grown = False
        while self._open and self._open[0][0] in self._settled:
            index, self.sequence_number = self._open.popleft()
            self._settled.remove(index)
            grown = True
        return grown


# --- what the function's answer means ---------------------------------------------------------


def handled_count(
    result: InvokeResult, numbers: Sequence[str], config: MappingConfig
) -> int | None:
    """How many records are handled, from the first on; ``None`` if the batch failed as a whole.
    ``numbers`` are the batch's sequence numbers, in order.

    Never raises: a malformed answer is a failure, one that says nothing is success.
    """
    if result.failed:
        return None
    if config.tumbling_window_s and not isinstance(_member(result.payload, "state"), dict):
        return None
    failures = _member(result.payload, "batchItemFailures")
    if not config.report_batch_item_failures or failures is None or failures == []:
        return len(numbers)
    if not isinstance(failures, list):
        return None
    places = {number: place for place, number in enumerate(numbers)}
    reported = [_member(item, "itemIdentifier") for item in failures]
    if not all(isinstance(each, str) and each for each in reported):
        return None
    known = [places[each] for each in reported if each in places]
    if len(known) < len(reported) and config.undocumented.unknown_identifier == "fail-batch":
        return None
    # A shard's records are in the order of their numbers, so the lowest place is the lowest one.
    return min(known, default=len(numbers))


def _member(payload: Any, name: str) -> Any:
    return payload.get(name) if isinstance(payload, dict) else None


# --- what follows -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class GivenUp:
    """Records that the mapping stops trying; they go to the on-failure destination."""

    batch: Batch
    condition: Literal["RetryAttemptsExhausted", "RecordAgeExceeded"]


@dataclass(frozen=True, slots=True)
class Decision:
    """What happened to a batch, in the order of its records."""

    handled: tuple[Record, ...] = ()
    given_up: GivenUp | None = None
    todo: tuple[Batch, ...] = ()
    """What to invoke next, one after the other, before anything newer."""
    pause_s: float = 0.0
    """Before the first of ``todo``."""


def after_invoke(batch: Batch, handled: int | None, config: MappingConfig) -> Decision:
    """What follows from the answer; ``batch.invokes`` counts the invocation already."""
    if handled:
        return _after_progress(batch, handled, config)
    halved = config.bisect_batch_on_function_error and (
        handled is None or config.undocumented.first_reported_is_halved
    )
    if halved and len(batch.records) > 1:
        return Decision(todo=_halves(batch))
    return _retry(batch, config)


def _after_progress(batch: Batch, handled: int, config: MappingConfig) -> Decision:
    done, rest = batch.records[:handled], replace(batch, records=batch.records[handled:])
    if not rest.records:
        return Decision(handled=done)
    if config.undocumented.progress_restarts_retries:
        return Decision(handled=done, todo=(Batch(rest.records),))
    if config.bisect_batch_on_function_error and config.undocumented.partial_split_is_free:
        return Decision(handled=done, todo=(rest,))
    return replace(_retry(rest, config), handled=done, pause_s=0.0)


def _retry(batch: Batch, config: MappingConfig) -> Decision:
    if INFINITE != config.maximum_retry_attempts <= batch.retries:
        return Decision(given_up=GivenUp(batch, "RetryAttemptsExhausted"))
    again = replace(batch, retries=batch.retries + 1)
    return Decision(todo=(again,), pause_s=config.undocumented.pause_s(batch.retries))


def _halves(batch: Batch) -> tuple[Batch, Batch]:
    """Splitting consumes no retry."""
    middle = len(batch.records) // 2
    return (
        replace(batch, records=batch.records[:middle]),
        replace(batch, records=batch.records[middle:]),
    )


def after_too_large(batch: Batch) -> Decision:
    """An event that is too large never gets smaller, so it is split, and one record that is too
    large alone is given up."""
    if len(batch.records) > 1:
        return Decision(todo=_halves(batch))
    return Decision(given_up=GivenUp(batch, "RetryAttemptsExhausted"))


def before_invoke(
    batch: Batch, now_ms: float, retention_ms: float, config: MappingConfig
) -> Decision:
    """Gives up what is older than the maximum age, or than the stream keeps records; ``todo`` is
    what may be sent."""
    limit_ms = retention_ms
    if config.maximum_record_age_s != INFINITE:
        limit_ms = min(limit_ms, config.maximum_record_age_s * 1000.0)
    expired = 0
    while expired < len(batch.records) and now_ms - batch.records[expired].arrival_ms > limit_ms:
        expired += 1
    if not expired:
        return Decision(todo=(batch,))
    if config.undocumented.age_takes_whole_batch:
        expired = len(batch.records)
    old = replace(batch, records=batch.records[:expired])
    rest = replace(batch, records=batch.records[expired:])
    return Decision(
        given_up=GivenUp(old, "RecordAgeExceeded"), todo=(rest,) if rest.records else ()
    )


# --- what is sent -----------------------------------------------------------------------------


def kinesis_event(
    records: Sequence[Record], identity: MappingIdentity, shard_id: str
) -> dict[str, Any]:
    """Source: "Process Amazon Kinesis Data Streams records with Lambda", Developer Guide."""
    role = identity.role_arn or role_arn(identity.function_name)
    region, source_arn = identity.stream_arn.split(":")[3], identity.source_arn
    entries = [
        {
            "kinesis": _payload(record),
            "eventSource": "aws:kinesis",
            "eventVersion": "1.0",
            "eventID": f"{shard_id}:{record.sequence_number}",
            "eventName": "aws:kinesis:record",
            "invokeIdentityArn": role,
            "awsRegion": region,
            "eventSourceARN": source_arn,
        }
        for record in records
    ]
    return {"Records": entries}


def _payload(record: Record) -> dict[str, Any]:
    payload = {
        "kinesisSchemaVersion": "1.0",
        "partitionKey": record.partition_key,
        "sequenceNumber": record.sequence_number,
        "data": b2a_base64(record.data, newline=False).decode(),
        "approximateArrivalTimestamp": round(record.arrival_ms) / 1000.0,
    }
    if record.partition_key is None:
        del payload["partitionKey"]
    return payload


def failure_message(
    given_up: GivenUp,
    identity: MappingIdentity,
    shard_id: str,
    now_ms: float,
    last: InvokeResult | None,
) -> dict[str, Any]:
    """``last`` is the last invocation of the batch, if it had one. The records themselves are not
    in the message: they must be read from the stream before it forgets them."""
    batch = given_up.batch
    first, final = batch.records[0], batch.records[-1]
    message: dict[str, Any] = {
        "requestContext": {
            "requestId": last.request_id if last else str(uuid.UUID(int=0)),
            "functionArn": function_arn(identity.function_name),
            "condition": given_up.condition,
            "approximateInvokeCount": max(1, batch.invokes),
        }
    }
    if last is not None and given_up.condition == "RetryAttemptsExhausted":
        message["responseContext"] = {
            "statusCode": 200,
            "executedVersion": "$LATEST",
            "functionError": last.function_error,
        }
    message |= {
        "version": "1.0",
        "timestamp": timestamp(now_ms),
        "KinesisBatchInfo": {
            "shardId": shard_id,
            "startSequenceNumber": first.sequence_number,
            "endSequenceNumber": final.sequence_number,
            "approximateArrivalOfFirstRecord": timestamp(first.arrival_ms),
            "approximateArrivalOfLastRecord": timestamp(final.arrival_ms),
            "batchSize": len(batch.records),
            "streamArn": identity.stream_arn,
        },
    }
    return message


def with_payload(message: Mapping[str, Any], event: Mapping[str, Any]) -> dict[str, Any]:
    """What an S3 destination gets: the event too, as a string of JSON in the JSON."""
    return {**message, "payload": json.dumps(event, separators=(",", ":"))}


def object_key(message: Mapping[str, Any], mapping_uuid: str, unique: uuid.UUID) -> str:
    """Where an S3 destination stores ``message``."""
    at = datetime.fromisoformat(message["timestamp"])
    shard_id = message["KinesisBatchInfo"]["shardId"]
    return f"aws/lambda/{mapping_uuid}/{shard_id}/{at:%Y/%m/%d/%Y-%m-%dT%H.%M.%S}-{unique}"


def timestamp(at_ms: float) -> str:
    """ISO 8601 in UTC with milliseconds."""
    at = datetime.fromtimestamp(at_ms / 1000.0, tz=UTC)
    return at.strftime("%Y-%m-%dT%H:%M:%S.") + f"{at.microsecond // 1000:03d}Z"
