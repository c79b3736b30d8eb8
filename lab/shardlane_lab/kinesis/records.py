"""PutRecord, PutRecords, GetShardIterator and GetRecords.

Each second, a shard accepts 1 MiB or 1,000 records, and its readers share 2 MiB and 5 calls. The
entries of a PutRecords call fail individually.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from shardlane_lab.kinesis import errors
from shardlane_lab.kinesis.account import Call, ShardIterator, Stream, shard_iterator
from shardlane_lab.kinesis.errors import ServiceError
from shardlane_lab.kinesis.faults import FaultKind, Site
from shardlane_lab.kinesis.limits import Caller
from shardlane_lab.kinesis.shard import SPACE, Shard, StoredRecord, hash_key, payload_bytes

# --- writing ----------------------------------------------------------------------------------


def put_record(call: Call) -> dict[str, Any]:
    account, now_ms = call.account, call.now_ms
    stream = account.usable_stream(call.request, now_ms)
    entry = _validate_entry(stream, call.request)
    shard, *_, size_bytes = entry
    account.room_for(size_bytes, now_ms)
    _check_ordering(call, stream, shard)
    call.check_dry_run()
    try:
        record = _write_record(call, stream, entry)
    except ServiceError:
        _emit(call, stream, {"PutRecord.Success": 0})
        raise
    shard.notify()
    metrics = {
        "IncomingBytes": size_bytes,
        "IncomingRecords": 1,
        "PutRecord.Success": 1,
        "PutRecord.Bytes": size_bytes,
        "PutRecord.Latency": call.took_ms,
    }
    _emit(call, stream, metrics)
    response = {"ShardId": shard.shard_id, "SequenceNumber": record.sequence_number}
    return response | _describe_encryption(stream)


def put_records(call: Call) -> dict[str, Any]:
    stream = call.account.usable_stream(call.request, call.now_ms)
    entries = _validate_entries(call, stream)
    call.check_dry_run()
    results: list[dict[str, Any]] = []
    written_shards: set[Shard] = set()
    failed_count = size_bytes = 0
    for entry in entries:
        try:
            record = _write_record(call, stream, entry)
        except ServiceError as error:
            failed_count += 1
            results.append({"ErrorCode": error.code, "ErrorMessage": error.message})
            continue
        shard = entry[0]
        size_bytes += record.size_bytes
        written_shards.add(shard)
        results.append({"SequenceNumber": record.sequence_number, "ShardId": shard.shard_id})
    for shard in written_shards:
        shard.notify()
    _emit_batch_metrics(call, stream, len(entries), failed_count, size_bytes)
    return {"FailedRecordCount": failed_count, "Records": results} | _describe_encryption(stream)


_Entry = tuple[Shard, str | None, bytes | str, int]
"""A validated record to write: its shard, partition key, data and size in bytes."""


def _validate_entry(stream: Stream, values: Mapping[str, Any], number: int = 0) -> _Entry:
    """Validates a record. ``number`` is its position in a batch, starting at 1."""
    key, data = values.get("PartitionKey"), values["Data"]
    size_bytes = payload_bytes(key, data)
    max_bytes = stream.settings.max_record_kib * 1024
    if size_bytes > max_bytes:
        constraint = f"have length less than or equal to {max_bytes}, its partition key included"
        raise _build_validation_error(number, "data", "", constraint)
    if stream.settings.distribution == "AUTO":
        return stream.next_shard(), key, data, size_bytes
    if key is None:
        raise _build_validation_error(number, "partitionKey", "null ", "not be null")
    explicit_hash_key = values.get("ExplicitHashKey")
    key_hash = hash_key(key) if explicit_hash_key is None else int(explicit_hash_key)
    if key_hash >= SPACE:
        raise errors.invalid_argument(
            f"Invalid ExplicitHashKey. ExplicitHashKey must be in the range: [0, 2^128-1]. "
            f"Specified value was {explicit_hash_key}"
        )
    return stream.shard_for(key_hash), key, data, size_bytes


def _build_validation_error(number: int, member: str, value: str, constraint: str) -> ServiceError:
    path = f"records.{number}.member.{member}" if number else member
    return errors.validation(
        f"1 validation error detected: Value {value}at '{path}' failed to satisfy constraint: "
        f"Member must {constraint}"
    )


def _validate_entries(call: Call, stream: Stream) -> list[_Entry]:
    """Validates all records of a batch. One invalid record fails the whole request."""
    entries = [
        _validate_entry(stream, values, number)
        for number, values in enumerate(call.request["Records"], 1)
    ]
    total_bytes = sum([entry[3] for entry in entries])
    max_bytes = call.account.limits.request_bytes
    if max_bytes is not None and total_bytes > max_bytes:
        raise errors.invalid_argument(f"Records size exceeds {max_bytes // 2**20} MB limit")
    call.account.room_for(total_bytes, call.now_ms)
    return entries


def _check_ordering(call: Call, stream: Stream, shard: Shard) -> None:
    """Rejects a ``SequenceNumberForOrdering`` above the shard's latest sequence number, because the
    new record must come after it."""
    minimum = call.request.get("SequenceNumberForOrdering")
    if minimum is not None and int(minimum) > int(shard.numbers.at(shard.numbers.counter)):
        raise errors.invalid_argument(
            f"ExclusiveMinimumSequenceNumber {minimum} used in PutRecord on stream {stream.name} "
            f"under account {call.account.account} is invalid."
        )


def _write_record(call: Call, stream: Stream, entry: _Entry) -> StoredRecord:
    """Appends the record, or raises ``ProvisionedThroughputExceededException``."""
    shard, key, data, size_bytes = entry
    account, now_ms = call.account, call.now_ms
    skew_ms = 0.0
    if account.faults.rules:
        site = Site(call.operation, stream.name, shard.shard_id)
        if account.faults.draw_one(FaultKind.THROTTLE, site) is not None:
            raise _record_throttle(call, stream, shard, "Write")
        skew_ms = account.faults.skew_ms(site)
    if not shard.takes_write(now_ms, size_bytes):
        raise _record_throttle(call, stream, shard, "Write")
    account.held_bytes += size_bytes
    visibility_ms = account.delays.visibility_ms(account.visibility)
    return shard.append(key, data, size_bytes, now_ms, skew_ms, visibility_ms)


def _describe_encryption(stream: Stream) -> dict[str, str]:
    encryption = stream.settings.encryption
    return {} if encryption == "NONE" else {"EncryptionType": encryption}


# --- reading ----------------------------------------------------------------------------------


def get_shard_iterator(call: Call) -> dict[str, Any]:
    account, request, now_ms = call.account, call.request, call.now_ms
    stream = account.usable_stream(request, now_ms)
    shard = account.shard(stream, request["ShardId"], now_ms)
    if not shard.iterator_calls.allows(now_ms, 1):
        raise _record_throttle(call, stream, shard, "Read")
    position = request | {"Type": request["ShardIteratorType"]}
    if "StartingSequenceNumber" in request:
        position["SequenceNumber"] = request["StartingSequenceNumber"]
    index = start_index(call, stream, shard, position)
    call.check_dry_run()
    shard.iterator_calls.charge(now_ms, 1)
    return {"ShardIterator": _issue_iterator(call, stream, shard, index)}


def start_index(call: Call, stream: Stream, shard: Shard, position: Mapping[str, Any]) -> int:
    """Returns the index in ``shard`` at which a ``StartingPosition`` starts reading.

    Raises ``InvalidArgumentException`` if a value is missing, is in the future, belongs to another
    shard, or does not match the type.
    """
    kind, number, timestamp_s = (
        position.get(name) for name in ("Type", "SequenceNumber", "Timestamp")
    )
    shard.trim(stream.horizon_ms(call.now_ms))
    if kind in ("TRIM_HORIZON", "LATEST"):
        if number is not None:
            raise errors.invalid_argument(
                f"A sequence number cannot be given with the iterator type {kind}."
            )
        return shard.first_index if kind == "TRIM_HORIZON" else shard.end_index
    if kind == "AT_TIMESTAMP":
        return _find_index_at(call, shard, timestamp_s)
    if number is None:
        raise errors.invalid_argument(
            f"Must either specify a starting sequence number or not specify iterator type {kind}."
        )
    index = shard.index_of(number, after=kind == "AFTER_SEQUENCE_NUMBER")
    if index is None:
        raise errors.invalid_argument(
            f"StartingSequenceNumber {number} used in {call.operation} on shard {shard.shard_id} "
            f"in stream {stream.name} under account {call.account.account} is invalid because it "
            f"did not come from this stream."
        )
    return index


def _find_index_at(call: Call, shard: Shard, timestamp_s: float | None) -> int:
    if timestamp_s is None:
        raise errors.invalid_argument(
            "Must either specify timestamp or not specify iterator type AT_TIMESTAMP."
        )
    timestamp_ms = round(timestamp_s * 1000)
    if timestamp_ms > math.ceil(call.now_ms):
        raise errors.invalid_argument(
            f"The timestampInMillis parameter cannot be greater than the "
            f"currentTimestampInMillis. timestampInMillis: {timestamp_ms}, "
            f"currentTimestampInMillis: {int(call.now_ms)}"
        )
    return shard.index_at_time(timestamp_ms)


def _issue_iterator(call: Call, stream: Stream, shard: Shard, index: int) -> str:
    call.account.serial += 1
    position = stream.generation, shard.number, index
    return ShardIterator(*position, call.now_ms, call.account.serial).text()


def get_records(call: Call) -> dict[str, Any]:
    """Returns ``Records`` as ``StoredRecord`` objects, which each caller converts to its format."""
    limits, now_ms = call.account.limits, call.now_ms
    iterator = shard_iterator(call.request["ShardIterator"])
    stream, shard = _resolve_iterator(call, iterator)
    site = Site(call.operation, stream.name, shard.shard_id)
    try:
        _check_age(call, site, iterator)
        _admit_read(call, site, stream, shard)
    except ServiceError:
        _emit(call, stream, {"GetRecords.Success": 0})
        raise
    shard.trim(stream.horizon_ms(now_ms))
    count = min(call.request.get("Limit", limits.records_per_read), limits.records_per_read)
    index = max(iterator.index, shard.first_index)
    records = shard.visible(index, now_ms, count, limits.bytes_per_read)
    size_bytes = bytes_of(records)
    shard.charge_read(now_ms, size_bytes, limits.read_bytes_per_s)
    newest_ms = records[-1].written_ms if records else now_ms
    metrics = {
        "GetRecords.Success": 1,
        "GetRecords.Records": len(records),
        "GetRecords.Bytes": size_bytes,
        "GetRecords.Latency": call.took_ms,
        "GetRecords.IteratorAgeMilliseconds": max(0.0, now_ms - newest_ms),
    }
    _emit(call, stream, metrics)
    next_index = index + len(records) - _count_duplicates(call, site, len(records))
    response: dict[str, Any] = {"Records": records}
    if not shard.open and next_index >= shard.end_index:
        return response | {"MillisBehindLatest": 0, "ChildShards": shard.child_shards()}
    response["NextShardIterator"] = _issue_iterator(call, stream, shard, next_index)
    response["MillisBehindLatest"] = _compute_lag_ms(shard, next_index, now_ms)
    return response


def _resolve_iterator(call: Call, iterator: ShardIterator) -> tuple[Stream, Shard]:
    stream = call.account.generations.get(iterator.generation)
    if stream is None or iterator.shard >= len(stream.shards):
        raise errors.invalid_argument("Invalid ShardIterator.")
    stream.settle(call.now_ms)
    if stream.gone or not stream.usable:
        raise call.account.no_stream(stream.name)
    if call.request.get("StreamARN", stream.arn) != stream.arn:
        raise errors.invalid_argument("The ShardIterator does not match StreamARN.")
    return stream, stream.shards[iterator.shard]


def _check_age(call: Call, site: Site, iterator: ShardIterator) -> None:
    lifetime_s, age_ms = call.account.limits.iterator_life_s, call.now_ms - iterator.issued_ms
    has_fault = call.account.faults.draw_one(FaultKind.EXPIRED_ITERATOR, site) is not None
    if has_fault or (lifetime_s is not None and age_ms > lifetime_s * 1000):
        raise errors.expired_iterator(
            f"Iterator expired. The iterator was created {int(age_ms)} milliseconds ago while the "
            f"maximum age is {int((lifetime_s or 0) * 1000)} milliseconds."
        )


def _admit_read(call: Call, site: Site, stream: Stream, shard: Shard) -> None:
    """Applies the read limits. Lambda's poller counts toward them but is not throttled by them."""
    if call.account.faults.draw_one(FaultKind.THROTTLE, site) is not None:
        raise _record_throttle(call, stream, shard, "Read")
    if call.caller is Caller.API and not shard.allows_read(call.now_ms):
        raise _record_throttle(call, stream, shard, "Read")
    call.check_dry_run()
    shard.read_calls.charge(call.now_ms, 1)


def bytes_of(records: Sequence[StoredRecord]) -> int:
    """Returns the total size of consecutive records."""
    if not records:
        return 0
    return records[-1].end_bytes - records[0].end_bytes + records[0].size_bytes


def _count_duplicates(call: Call, site: Site, count: int) -> int:
    """Returns how many of the records just read are repeated because of a duplicate fault."""
    fault = call.account.faults.draw_one(FaultKind.DUPLICATE, site) if count else None
    return 0 if fault is None else min(fault.records, count)


def _compute_lag_ms(shard: Shard, index: int, now_ms: float) -> int:
    """Returns the age of the next readable record, or 0 if there is none."""
    if index >= shard.end_index or shard.record(index).visible_ms > now_ms:
        return 0
    return max(0, int(now_ms - shard.record(index).written_ms))


# --- throttles and metrics --------------------------------------------------------------------


def _record_throttle(call: Call, stream: Stream, shard: Shard, direction: str) -> ServiceError:
    """Emits the throttling metric and returns the error. ``direction`` is "Read" or "Write"."""
    _emit(call, stream, {f"{direction}ProvisionedThroughputExceeded": 1})
    return errors.throughput_exceeded(
        f"Rate exceeded for shard {shard.shard_id} in stream {stream.name} under account "
        f"{call.account.account}."
    )


def _emit(call: Call, stream: Stream, values: Mapping[str, float]) -> None:
    call.account.emit(call.now_ms, values, StreamName=stream.name)


def _emit_batch_metrics(
    call: Call, stream: Stream, total: int, failed_count: int, size_bytes: int
) -> None:
    written_count = total - failed_count
    if written_count:
        _emit(call, stream, {"IncomingBytes": size_bytes, "IncomingRecords": written_count})
    metrics = {
        "PutRecords.Success": float(written_count > 0),
        "PutRecords.Bytes": size_bytes,
        "PutRecords.Latency": call.took_ms,
        "PutRecords.TotalRecords": total,
        "PutRecords.SuccessfulRecords": written_count,
        "PutRecords.ThrottledRecords": failed_count,
        "PutRecords.FailedRecords": 0,
    }
    _emit(call, stream, metrics)
