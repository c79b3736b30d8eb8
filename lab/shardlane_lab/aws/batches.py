"""A mapping's decisions about batching, retries and discards, as pure functions of the time.

Sources: "How Lambda processes records from stream and queue-based event sources", "Configuring
partial batch response" and "Retain discarded records", Lambda Developer Guide. Where recorded
behavior of the service differs from the guide, the model follows the recording.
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

from shardlane.formats.aggregate import UserRecord, unpack
from shardlane_lab.aws.mapping_config import INFINITE, RECOMMENDED, MappingConfig, MappingIdentity
from shardlane_lab.aws.sandbox import InvokeResult, function_arn, role_arn
from shardlane_lab.kinesis.shard import hash_key

MAX_EVENT_BYTES = 6 * 1024 * 1024
"""The maximum size of a batch's event (Lambda quotas: invocation payload)."""
ENVELOPE_BYTES = 564
"""The size that the service reserves for a record in an event, excluding its data."""
ALL_HASH_KEYS = range(2**128)


@dataclass(slots=True)  # A frozen dataclass would take three times as long to create.
class Record:
    """A record that the mapping has read. ``index`` is its position in the shard's read order."""

    index: int
    sequence_number: str
    partition_key: str | None
    """The partition key, or ``None`` if the record was written without a key."""
    data: bytes
    arrival_ms: float
    has_later_parts: bool = False
    """Whether this is a part of an unpacked aggregate, other than its last part."""

    @property
    def event_bytes(self) -> int:
        """The record's size in the function's event, including base64 encoding and the envelope."""
        return ENVELOPE_BYTES + 4 * -(-len(self.data) // 3)


def record_from(values: Mapping[str, Any], index: int) -> Record:
    """Converts a record from ``GetRecords`` or ``SubscribeToShardEvent``. It has boto3's format,
    except that the arrival time is in seconds."""
    arrival_ms = round(values["ApproximateArrivalTimestamp"] * 1e6) / 1e3
    key = values.get("PartitionKey")
    return Record(index, values["SequenceNumber"], key, values["Data"], arrival_ms)


def unpack_aggregate(record: Record, hash_keys: range = ALL_HASH_KEYS) -> list[Record]:
    """Returns the parts of a KPL aggregate as a fan-out mapping delivers them, or else the record.

    Source: "Polling and batching streams", Lambda Developer Guide. AWS documents no details.

    In recordings, the parts share a sequence number, an event ID and an arrival time, and have no
    sub-sequence number. If one part is outside ``hash_keys``, the shard's range, Lambda drops the
    whole aggregate, so the result is empty. It is inferred that parts are batched, bisected and
    filtered like separate records.

    The rest is assumed. The checkpoint passes an aggregate once every part is acknowledged,
    filtered out or discarded. A retry resumes at the batch's first entry with the reported sequence
    number. The mapping's metrics and an on-failure message's ``batchSize`` count parts.
    """
    parts = unpack(record.data)
    if not parts:
        return [record]
    if not all(_is_in_range(part, hash_keys) for part in parts):
        return []
    number, last = record.sequence_number, record.index + len(parts) - 1
    return [
        Record(index, number, part.partition_key, part.data, record.arrival_ms, index < last)
        for index, part in enumerate(parts, record.index)
    ]


def _is_in_range(part: UserRecord, hash_keys: range) -> bool:
    if part.explicit_hash_key is not None:
        return part.explicit_hash_key.isdecimal() and int(part.explicit_hash_key) in hash_keys
    return hash_key(part.partition_key) in hash_keys


@dataclass(frozen=True, slots=True)
class Batch:
    """Records from one slice of a shard that are sent to the function together."""

    records: tuple[Record, ...]
    retries: int = 0
    """The number of retries used, which ``maximum_retry_attempts`` limits."""
    invokes: int = 0
    """The number of attempts to deliver these records. It starts again when a batch is split."""


class Gathering:
    """The records of one slice that are waiting to be batched.

    A batch is sent when the window has passed, the batch size is reached, or the event has 6 MB.
    Without a window, it is sent as soon as there is a record. Source: "Batching behavior", Lambda
    Developer Guide.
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
        """Returns when the next batch is due, unless more records arrive."""
        if not self._records:
            return float("inf")
        return self._opened_s + (0 if self.full else self._config.maximum_batching_window_s)

    def take(self, now_s: float, together: Callable[[Record, Record], bool] | None = None) -> Batch:
        """Removes and returns the next batch. A record must be waiting, and the first one is
        included whatever its size.

        ``together(first, other)`` decides whether ``other`` can be in the same batch as ``first``.
        """
        waiting, first, size = self._records, self._records[0], 0
        records: list[Record] = []
        for _ in range(min(len(waiting), self._config.batch_size)):
            size_with_it = size + waiting[0].event_bytes
            if records and size_with_it > MAX_EVENT_BYTES:
                break
            if together is not None and not together(first, waiting[0]):
                break
            records.append(waiting.popleft())
            size = size_with_it
        self._bytes -= size
        self._opened_s = now_s
        return Batch(tuple(records))


class Watermark:
    """Tracks a shard's checkpoint, which is the last record before the first unsettled one.

    Slices finish in any order. Records are identified by ``Record.index``, which counts from 0
    without gaps.
    """

    def __init__(self) -> None:
        self._open: deque[tuple[int, str | None]] = deque()
        self._settled: set[int] = set()
        self.sequence_number: str | None = None
        """The checkpoint's sequence number, or ``None`` until the first record is settled."""

    @property
    def unsettled(self) -> int:
        return len(self._open) - len(self._settled)

    def register(self, index: int, sequence_number: str | None) -> None:
        """Adds a record. ``None`` marks a position inside an aggregate, which cannot be a
        checkpoint, because a restart would skip the later parts."""
        self._open.append((index, sequence_number))

    def settle(self, indices: Iterable[int]) -> bool:
        """Marks records as settled, and returns whether the checkpoint advanced."""
        self._settled.update(indices)
        has_advanced = False
        while self._open and self._open[0][0] in self._settled:
            index, number = self._open.popleft()
            self._settled.remove(index)
            if number is not None:
                self.sequence_number, has_advanced = number, True
        return has_advanced


# --- the function's response ------------------------------------------------------------------


def handled_count(
    result: InvokeResult, numbers: Sequence[str], config: MappingConfig
) -> int | None:
    """Returns how many leading records were handled, or ``None`` if the whole batch failed.

    ``numbers`` are the batch's sequence numbers, in order. A malformed response counts as a failure
    instead of raising an error, and an empty response counts as a success.
    """
    if result.failed:
        return None
    if config.tumbling_window_s and not isinstance(_get_member(result.payload, "state"), dict):
        return None
    failures = _get_member(result.payload, "batchItemFailures")
    if not config.report_batch_item_failures or failures is None or failures == []:
        return len(numbers)
    if not isinstance(failures, list):
        return None
    # The parts of an aggregate share a number, and the retry resumes at the first of them.
    places = {number: place for place, number in reversed(list(enumerate(numbers)))}
    identifiers = [_get_member(item, "itemIdentifier") for item in failures]
    if not all(isinstance(number, str) and number for number in identifiers):
        return None
    indexes = [places[number] for number in identifiers if number in places]
    if len(indexes) < len(identifiers) and config.undocumented.unknown_identifier == "fail-batch":
        return None
    # Records are sorted by sequence number, so the lowest position has the lowest number.
    return min(indexes, default=len(numbers))


def _get_member(payload: Any, name: str) -> Any:
    return payload.get(name) if isinstance(payload, dict) else None


# --- retries and discards ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class GivenUp:
    """Records that the mapping discards to the on-failure destination."""

    batch: Batch
    condition: Literal["RetryAttemptsExhausted", "RecordAgeExceeded"]


@dataclass(frozen=True, slots=True)
class Decision:
    """The outcome of a batch. Its fields divide the records in stream order."""

    handled: tuple[Record, ...] = ()
    expired: tuple[Record, ...] = ()
    """Records that have expired from the stream. No metric or on-failure message reports them."""
    given_up: GivenUp | None = None
    todo: tuple[Batch, ...] = ()
    """The batches to invoke next, in order and before any newer record."""
    pause_s: float = 0.0
    """The delay before the first batch of ``todo``."""


def after_invoke(batch: Batch, handled: int | None, config: MappingConfig) -> Decision:
    """Decides the outcome of an invocation, which ``batch.invokes`` must already include."""
    if handled:
        return _decide_after_progress(batch, handled, config)
    should_split = config.bisect_batch_on_function_error and (
        handled is None or config.undocumented.first_reported_is_halved
    )
    if should_split and len(batch.records) > 1:
        return Decision(todo=_split_batch(batch))
    return _retry(batch, config)


def _decide_after_progress(batch: Batch, count: int, config: MappingConfig) -> Decision:
    handled_records, remainder = (
        batch.records[:count],
        replace(batch, records=batch.records[count:]),
    )
    if not remainder.records:
        return Decision(handled=handled_records)
    if config.undocumented.progress_restarts_retries:
        return Decision(handled=handled_records, todo=(Batch(remainder.records),))
    if config.bisect_batch_on_function_error and config.undocumented.partial_split_is_free:
        return Decision(handled=handled_records, todo=(replace(remainder, invokes=0),))
    return replace(_retry(remainder, config), handled=handled_records, pause_s=0.0)


def _retry(batch: Batch, config: MappingConfig) -> Decision:
    if INFINITE != config.maximum_retry_attempts <= batch.retries:
        return Decision(given_up=GivenUp(batch, "RetryAttemptsExhausted"))
    retry_batch = replace(batch, retries=batch.retries + 1)
    return Decision(todo=(retry_batch,), pause_s=config.undocumented.pause_s(batch.retries))


def _split_batch(batch: Batch) -> tuple[Batch, Batch]:
    """Splits a batch into two halves. Splitting does not count as a retry."""
    middle = len(batch.records) // 2
    return (
        Batch(batch.records[:middle], batch.retries),
        Batch(batch.records[middle:], batch.retries),
    )


def after_too_large(batch: Batch, config: MappingConfig = RECOMMENDED) -> Decision:
    """Splits a batch whose event is too large. As recorded on AWS, a single record that is too
    large uses all its retries before it is discarded."""
    if len(batch.records) > 1:
        return Decision(todo=_split_batch(batch))
    return _retry(replace(batch, invokes=batch.invokes + 1), config)


def before_invoke(
    batch: Batch, now_ms: float, retention_ms: float, config: MappingConfig
) -> Decision:
    """Discards records that exceed the maximum record age or the retention period. ``todo`` has the
    remaining ones.

    ``DroppedEventCount`` excludes records that expire from the stream ("Types of metrics for Lambda
    functions", Lambda Developer Guide), and AWS promises no on-failure message for them.
    """
    limit_ms = retention_ms
    if config.maximum_record_age_s != INFINITE:
        limit_ms = min(limit_ms, config.maximum_record_age_s * 1000.0)
    is_age_limit = limit_ms < retention_ms
    expired_count = 0
    while (
        expired_count < len(batch.records)
        and now_ms - batch.records[expired_count].arrival_ms > limit_ms
    ):
        expired_count += 1
    if not expired_count:
        return Decision(todo=(batch,))
    if is_age_limit and config.undocumented.age_takes_whole_batch:
        expired_count = len(batch.records)
    expired_batch = replace(batch, records=batch.records[:expired_count])
    remainder = replace(batch, records=batch.records[expired_count:])
    todo = (remainder,) if remainder.records else ()
    if is_age_limit:
        return Decision(given_up=GivenUp(expired_batch, "RecordAgeExceeded"), todo=todo)
    return Decision(expired=expired_batch.records, todo=todo)


# --- events and on-failure messages -----------------------------------------------------------


def kinesis_event(
    records: Sequence[Record], identity: MappingIdentity, shard_id: str
) -> dict[str, Any]:
    """Returns the Lambda event for a batch of records.

    Source: "Process Amazon Kinesis Data Streams records with Lambda", Developer Guide.
    """
    role = identity.role_arn or role_arn(identity.function_name)
    region, source_arn = identity.stream_arn.split(":")[3], identity.source_arn
    entries = [
        {
            "kinesis": _build_payload(record),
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


def _build_payload(record: Record) -> dict[str, Any]:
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
    """Returns the on-failure message. ``last`` is the batch's last invocation, if it had one.

    The message does not contain the records, which must be read from the stream before they expire.
    """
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
            "streamArn": identity.source_arn,
        },
    }
    return message


def with_payload(message: Mapping[str, Any], event: Mapping[str, Any]) -> dict[str, Any]:
    """Adds the event as a JSON string, as Lambda does for an S3 destination."""
    return {**message, "payload": json.dumps(event, separators=(",", ":"))}


def object_key(message: Mapping[str, Any], mapping_uuid: str, unique: uuid.UUID) -> str:
    """Returns the key under which an S3 destination stores ``message``."""
    timestamp = datetime.fromisoformat(message["timestamp"])
    shard_id = message["KinesisBatchInfo"]["shardId"]
    return f"aws/lambda/{mapping_uuid}/{shard_id}/{timestamp:%Y/%m/%d/%Y-%m-%dT%H.%M.%S}-{unique}"


def timestamp(at_ms: float) -> str:
    """Formats a time as ISO 8601 in UTC, with milliseconds."""
    timestamp = datetime.fromtimestamp(at_ms / 1000.0, tz=UTC)
    return timestamp.strftime("%Y-%m-%dT%H:%M:%S.") + f"{timestamp.microsecond // 1000:03d}Z"
