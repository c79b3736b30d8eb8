"""Operations that create, describe, list, tag, configure, reshard and delete streams."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from shardlane_lab.kinesis import errors
from shardlane_lab.kinesis.account import (
    Call,
    Change,
    Page,
    ReshardStep,
    Stream,
    StreamSettings,
    merge,
    split,
    steps_to,
)
from shardlane_lab.kinesis.shard import Shard

_MS_PER_DAY = 86_400_000.0
_RETENTION_H = (24, 8760)
_DEFAULT_SHARDS = 4
"""The shard count of a provisioned or on-demand stream that is created without ``ShardCount``."""
_TAG = re.compile(r"[\w\s./=+\-%@]*")
_SHARD_METRICS = (
    "IncomingBytes",
    "IncomingRecords",
    "OutgoingBytes",
    "OutgoingRecords",
    "WriteProvisionedThroughputExceeded",
    "ReadProvisionedThroughputExceeded",
    "IteratorAgeMilliseconds",
)

# --- create, describe, list, delete -----------------------------------------------------------


def create_stream(call: Call) -> dict[str, Any]:
    account, request, now_ms = call.account, call.request, call.now_ms
    name = request["StreamName"]
    if account.existing(name, now_ms) is not None:
        raise errors.in_use(f"Stream {name} under account {account.account} already exists.")
    settings = _parse_settings(call)
    count = request.get("ShardCount", _DEFAULT_SHARDS)
    _check_creating(call)
    account.check_shard_room(count)
    generation = len(account.generations) + 1
    stream = Stream(
        name,
        f"arn:aws:kinesis:{account.region}:{account.account}:stream/{name}",
        generation,
        now_ms,
        settings,
        account.limits,
        account.random(f"sequence/{name}/{generation}"),
    )
    account.streams[name] = account.generations[generation] = stream
    due_ms = now_ms + account.delays.status_change_ms
    stream.change(Change(due_ms, "CREATING", lambda at_ms: stream.add_even_shards(count, at_ms)))
    stream.settle(now_ms)
    return {}


def _parse_settings(call: Call) -> StreamSettings:
    request = call.request
    settings = StreamSettings(
        mode=request.get("StreamModeDetails", {}).get("StreamMode", "PROVISIONED"),
        max_record_kib=request.get("MaxRecordSizeInKiB", 1024),
        distribution=request.get("RecordDistributionStrategy", "USER_PARTITION_KEY"),
        warm_mibps=request.get("WarmThroughputMiBps"),
    )
    if settings.mode == "ON_DEMAND" and "ShardCount" in request:
        raise errors.validation("ShardCount is not supported for a stream in ON_DEMAND mode.")
    if settings.mode != "ON_DEMAND" and settings.distribution == "AUTO":
        raise errors.validation("RecordDistributionStrategy AUTO needs a stream in ON_DEMAND mode.")
    settings.tags = checked_tags(call, {}, request.get("Tags", {}))
    return settings


def _check_creating(call: Call) -> None:
    max_creating = call.account.limits.creating_streams
    streams = call.account.settled_streams(call.now_ms)
    if (
        max_creating is not None
        and sum(stream.status == "CREATING" for stream in streams) >= max_creating
    ):
        raise errors.limit_exceeded(
            f"This request would exceed the number of streams that may be in status CREATING: "
            f"{max_creating}."
        )


def delete_stream(call: Call) -> dict[str, Any]:
    account, now_ms = call.account, call.now_ms
    stream = account.stream(call.request, now_ms)
    if stream.status == "DELETING":
        return {}
    if stream.consumers and not call.request.get("EnforceConsumerDeletion", False):
        raise errors.in_use(
            f"Stream {stream.name} under account {account.account} has registered consumers "
            f"({', '.join(sorted(stream.consumers))}): deregister them first, or set "
            f"EnforceConsumerDeletion."
        )

    def remove(_at_ms: float) -> None:
        stream.gone = True
        account.held_bytes -= stream.held_bytes
        if account.streams.get(stream.name) is stream:
            del account.streams[stream.name]

    stream.delete(Change(now_ms + account.delays.status_change_ms, "DELETING", remove), now_ms)
    stream.settle(now_ms)
    return {}


def list_streams(call: Call) -> dict[str, Any]:
    request = call.request
    start_name = request.get("ExclusiveStartStreamName", request.get("NextToken", ""))
    limit = request.get("Limit", 100)
    streams = [
        stream for stream in call.account.settled_streams(call.now_ms) if stream.name > start_name
    ]
    summary_fields = (
        "StreamName",
        "StreamARN",
        "StreamStatus",
        "StreamModeDetails",
        "StreamCreationTimestamp",
    )
    descriptions = [stream.described() for stream in streams[:limit]]
    response: dict[str, Any] = {
        "StreamNames": [stream.name for stream in streams[:limit]],
        "HasMoreStreams": len(streams) > limit,
        "StreamSummaries": [
            {name: description[name] for name in summary_fields} for description in descriptions
        ],
    }
    return response | ({"NextToken": streams[limit - 1].name} if len(streams) > limit else {})


def describe_stream(call: Call) -> dict[str, Any]:
    stream = call.account.stream(call.request, call.now_ms)
    limit = call.request.get("Limit", 100)
    shards = stream.listed(call.now_ms, call.request.get("ExclusiveStartShardId", ""))
    shard_page = {
        "Shards": [shard.as_dict() for shard in shards[:limit]],
        "HasMoreShards": len(shards) > limit,
    }
    return {"StreamDescription": stream.described() | shard_page}


def describe_stream_summary(call: Call) -> dict[str, Any]:
    stream = call.account.stream(call.request, call.now_ms)
    summary = stream.described() | {
        "OpenShardCount": len(stream.open_shards),
        "ConsumerCount": len(stream.consumers),
        "MaxRecordSizeInKiB": stream.settings.max_record_kib,
        "RecordDistributionStrategy": stream.settings.distribution,
    }
    warm_mibps = stream.settings.warm_mibps
    if warm_mibps is not None:
        summary["WarmThroughput"] = {"TargetMiBps": warm_mibps, "CurrentMiBps": warm_mibps}
    return {"StreamDescriptionSummary": summary}


def describe_limits(call: Call) -> dict[str, Any]:
    account = call.account
    streams = account.settled_streams(call.now_ms)
    return {
        "ShardLimit": account.limits.shards_per_account or 1_000_000,
        "OpenShardCount": account.open_shard_count,
        "OnDemandStreamCount": sum(stream.settings.mode == "ON_DEMAND" for stream in streams),
        "OnDemandStreamCountLimit": 50,
    }


# --- ListShards -------------------------------------------------------------------------------

_WITH_TOKEN = ("StreamName", "StreamCreationTimestamp", "ExclusiveStartShardId", "ShardFilter")
"""The parameters that cannot be combined with ``NextToken``. ``StreamARN`` is allowed."""


def list_shards(call: Call) -> dict[str, Any]:
    account, request, now_ms = call.account, call.request, call.now_ms
    if "NextToken" in request:
        stream, options, after_id = _parse_shard_token(call)
    else:
        stream, options = account.stream(request, now_ms), _parse_shard_filter(request)
        after_id = request.get("ExclusiveStartShardId", "")
    if not stream.list_shards.allows(now_ms, 1):
        raise errors.limit_exceeded(f"Rate exceeded for ListShards of stream {stream.name}.")
    stream.list_shards.charge(now_ms, 1)
    shards = _filter_shards(stream, stream.listed(now_ms, after_id), options, now_ms)
    limit = request.get("MaxResults", 1000)
    response: dict[str, Any] = {"Shards": [shard.as_dict() for shard in shards[:limit]]}
    if len(shards) > limit:
        last_id = shards[limit - 1].shard_id
        response["NextToken"] = Page(
            call.operation, stream.generation, last_id, now_ms, options
        ).text()
    return response


def _parse_shard_token(call: Call) -> tuple[Stream, dict[str, Any], str]:
    conflicts = [name for name in _WITH_TOKEN if name in call.request]
    if conflicts:
        raise errors.invalid_argument(f"NextToken and {conflicts[0]} cannot be provided together.")
    token = call.next_page()
    stream = call.account.generations.get(token.generation)
    if stream is None:
        raise errors.invalid_argument("The NextToken is invalid.")
    stream.settle(call.now_ms)
    if stream.gone:
        raise call.account.no_stream(stream.name)
    return stream, token.options, token.after


def _parse_shard_filter(request: dict[str, Any]) -> dict[str, Any]:
    """Returns the validated ``ShardFilter``, which applies to every page."""
    options: dict[str, Any] = request.get("ShardFilter", {"Type": "FROM_TRIM_HORIZON"})
    kind = options["Type"]
    for member, kinds in (
        ("Timestamp", ("AT_TIMESTAMP", "FROM_TIMESTAMP")),
        ("ShardId", ("AFTER_SHARD_ID",)),
    ):
        if (kind in kinds) != (options.get(member) is not None):
            requirement = "needs a" if kind in kinds else "takes no"
            raise errors.invalid_argument(f"ShardFilter of type {kind} {requirement} {member}.")
    return options


def _filter_shards(
    stream: Stream, shards: list[Shard], options: dict[str, Any], now_ms: float
) -> list[Shard]:
    kind = options["Type"]
    if kind == "AFTER_SHARD_ID":
        later_numbers = {shard.number for shard in stream.listed(now_ms, options["ShardId"])}
        return [shard for shard in shards if shard.number in later_numbers]
    if kind == "AT_LATEST":
        return [shard for shard in shards if shard.open]
    if kind == "FROM_TRIM_HORIZON":
        return shards
    timestamp_ms = max(
        stream.horizon_ms(now_ms), stream.created_ms, (options.get("Timestamp") or 0) * 1000
    )
    live_shards = [
        shard for shard in shards if shard.closed_ms is None or shard.closed_ms >= timestamp_ms
    ]
    return (
        live_shards
        if kind == "FROM_TIMESTAMP"
        else [shard for shard in live_shards if shard.born_ms <= timestamp_ms]
    )


# --- settings: retention is enforced, the rest is validated and stored ------------------------


def _mark_updating(call: Call, stream: Stream) -> dict[str, Any]:
    """Sets the status to UPDATING for the configured delay. The new setting applies immediately."""
    due_ms = call.now_ms + call.account.delays.status_change_ms
    stream.change(Change(due_ms, "UPDATING", lambda _at_ms: None))
    stream.settle(call.now_ms)
    return {}


def increase_stream_retention_period(call: Call) -> dict[str, Any]:
    return _set_retention(call, "shorter", "Decrease")


def decrease_stream_retention_period(call: Call) -> dict[str, Any]:
    return _set_retention(call, "longer", "Increase")


def _set_retention(call: Call, comparison: str, other_api: str) -> dict[str, Any]:
    stream = call.account.active_stream(call.request, call.now_ms)
    hours, current_hours = call.request["RetentionPeriodHours"], stream.settings.retention_h
    (min_hours, max_hours), subject = _RETENTION_H, f"Requested retention period ({hours} hours)"
    if hours < min_hours:
        raise errors.invalid_argument(
            f"Minimum allowed retention period is {min_hours} hours. {subject} is too short."
        )
    if hours > max_hours:
        raise errors.invalid_argument(
            f"Maximum allowed retention period is {max_hours} hours. {subject} is too long."
        )
    if hours < current_hours if comparison == "shorter" else hours > current_hours:
        raise errors.invalid_argument(
            f"{subject} for stream {stream.name} can not be {comparison} than existing retention "
            f"period ({current_hours} hours). Use {other_api}RetentionPeriod API."
        )
    stream.trim(call.now_ms)  # A longer retention period does not restore expired records.
    stream.settings.retention_h = hours
    return _mark_updating(call, stream)


def start_stream_encryption(call: Call) -> dict[str, Any]:
    stream = call.account.active_stream(call.request, call.now_ms)
    stream.settings.encryption = call.request["EncryptionType"]
    stream.settings.key_id = call.request["KeyId"]
    return _mark_updating(call, stream)


def stop_stream_encryption(call: Call) -> dict[str, Any]:
    stream = call.account.active_stream(call.request, call.now_ms)
    stream.settings.encryption, stream.settings.key_id = "NONE", None
    return _mark_updating(call, stream)


def enable_enhanced_monitoring(call: Call) -> dict[str, Any]:
    return _set_monitoring(call, enable=True)


def disable_enhanced_monitoring(call: Call) -> dict[str, Any]:
    return _set_monitoring(call, enable=False)


def _set_monitoring(call: Call, enable: bool) -> dict[str, Any]:
    """Enables or disables the shard-level metrics that the request names."""
    stream = call.account.active_stream(call.request, call.now_ms)
    metric_names, current_metrics = call.request["ShardLevelMetrics"], stream.settings.shard_metrics
    desired_metrics = [
        name
        for name in _SHARD_METRICS
        if (enable if name in metric_names or "ALL" in metric_names else name in current_metrics)
    ]
    stream.settings.shard_metrics = desired_metrics
    _mark_updating(call, stream)
    return {
        "StreamName": stream.name,
        "StreamARN": stream.arn,
        "CurrentShardLevelMetrics": current_metrics,
        "DesiredShardLevelMetrics": desired_metrics,
    }


def update_stream_mode(call: Call) -> dict[str, Any]:
    stream = call.account.active_stream(call.request, call.now_ms)
    stream.settings.mode = call.request["StreamModeDetails"]["StreamMode"]
    return _mark_updating(call, stream)


def update_max_record_size(call: Call) -> dict[str, Any]:
    stream = call.account.active_stream(call.request, call.now_ms)
    stream.settings.max_record_kib = call.request["MaxRecordSizeInKiB"]
    return _mark_updating(call, stream)


def put_resource_policy(call: Call) -> dict[str, Any]:
    _get_stream(call).settings.policy = call.request["Policy"]
    return {}


def get_resource_policy(call: Call) -> dict[str, Any]:
    """Returns the stream's resource policy. If there is none, the policy is an empty object instead
    of an error, as recorded on AWS."""
    return {"Policy": _get_stream(call).settings.policy or "{}"}


def delete_resource_policy(call: Call) -> dict[str, Any]:
    settings = _get_stream(call).settings
    if settings.policy is None:
        raise errors.not_found(f"No resource policy found for {call.request['ResourceARN']}.")
    settings.policy = None
    return {}


# --- tags -------------------------------------------------------------------------------------


def checked_tags(call: Call, present: dict[str, str], added: dict[str, str]) -> dict[str, str]:
    """Validates the ``added`` tags, and returns them merged with ``present``.

    Raises ``InvalidArgumentException`` for too many tags, a reserved key or an invalid character.
    """
    tags, limit = present | added, call.account.limits.tags_per_resource
    for key, value in added.items():
        if key.lower().startswith("aws:"):
            raise errors.invalid_argument(f"Tag keys starting with aws: are reserved: {key}.")
        if not _TAG.fullmatch(key) or not _TAG.fullmatch(value):
            raise errors.invalid_argument(
                f"The tag {key!r}: {value!r} contains invalid characters. Use only Unicode "
                f"letters, digits, white space and _ . / = + - % @"
            )
    if limit is not None and len(tags) > limit:
        raise errors.invalid_argument(
            f"Failed to add tags: a resource can have at most {limit} tags, got {len(tags)}."
        )
    return tags


def add_tags_to_stream(call: Call) -> dict[str, Any]:
    tags = _get_tags(call)
    tags.update(checked_tags(call, tags, call.request["Tags"]))
    return {}


def remove_tags_from_stream(call: Call) -> dict[str, Any]:
    tags = _get_tags(call)
    for key in call.request["TagKeys"]:
        tags.pop(key, None)
    return {}


tag_resource, untag_resource = add_tags_to_stream, remove_tags_from_stream


def list_tags_for_stream(call: Call) -> dict[str, Any]:
    tags = _get_tags(call)
    keys = [key for key in sorted(tags) if key > call.request.get("ExclusiveStartTagKey", "")]
    limit = call.request.get("Limit", 50)
    return {"Tags": _format_tags(tags, keys[:limit]), "HasMoreTags": len(keys) > limit}


def list_tags_for_resource(call: Call) -> dict[str, Any]:
    tags = _get_tags(call)
    return {"Tags": _format_tags(tags, sorted(tags))}


def _format_tags(tags: dict[str, str], keys: Sequence[str]) -> list[dict[str, str]]:
    return [{"Key": key, "Value": tags[key]} for key in keys]


def _get_tags(call: Call) -> dict[str, str]:
    """Returns the tags of the stream or consumer that the request names."""
    if "/consumer/" in call.request.get("ResourceARN", ""):
        consumer = {"ConsumerARN": call.request["ResourceARN"]}
        return call.account.consumer(consumer, call.now_ms)[1].tags
    return _get_stream(call).settings.tags


def _get_stream(call: Call) -> Stream:
    """Returns the stream that ``StreamName``, ``StreamARN`` or ``ResourceARN`` names."""
    arn = {"StreamARN": call.request["ResourceARN"]} if "ResourceARN" in call.request else {}
    return call.account.stream(call.request | arn, call.now_ms)


# --- resharding -------------------------------------------------------------------------------


def split_shard(call: Call) -> dict[str, Any]:
    stream = _get_provisioned_stream(call)
    shard = _get_open_shard(call, stream, call.request["ShardToSplit"])
    key = int(call.request["NewStartingHashKey"])
    if not shard.keys.start + 1 < key < shard.keys.end:
        raise errors.invalid_argument(
            f"NewStartingHashKey {key} used in SplitShard() on shard {shard.shard_id} in stream "
            f"{stream.name} under account {call.account.account} is not both greater than one "
            f"plus the shard's StartingHashKey {shard.keys.start} and less than the shard's "
            f"EndingHashKey {shard.keys.end}."
        )
    call.account.check_shard_room(1)
    _reshard(call, stream, [split(shard.keys, key)])
    return {}


def merge_shards(call: Call) -> dict[str, Any]:
    stream, request = _get_provisioned_stream(call), call.request
    shard = _get_open_shard(call, stream, request["ShardToMerge"])
    other = _get_open_shard(call, stream, request["AdjacentShardToMerge"])
    if shard.keys.end + 1 != other.keys.start:
        raise errors.invalid_argument(
            f"Shards {shard.shard_id} and {other.shard_id} in stream {stream.name} under account "
            f"{call.account.account} are not an adjacent pair of shards eligible for merging"
        )
    _reshard(call, stream, [merge(shard.keys, other.keys)])
    return {}


def update_shard_count(call: Call) -> dict[str, Any]:
    stream, target_count = _get_provisioned_stream(call), call.request["TargetShardCount"]
    current_count = len(stream.open_shards)
    _check_scaling(call, stream, current_count, target_count)
    call.account.check_shard_room(target_count - current_count)
    stream.scaled_ms.append(call.now_ms)
    _reshard(call, stream, steps_to([shard.keys for shard in stream.open_shards], target_count))
    return {
        "StreamName": stream.name,
        "CurrentShardCount": current_count,
        "TargetShardCount": target_count,
        "StreamARN": stream.arn,
    }


def _check_scaling(call: Call, stream: Stream, current_count: int, target_count: int) -> None:
    max_per_day = call.account.limits.scalings_per_day
    if max_per_day is None:
        return
    while stream.scaled_ms and stream.scaled_ms[0] <= call.now_ms - _MS_PER_DAY:
        stream.scaled_ms.popleft()
    if len(stream.scaled_ms) >= max_per_day:
        raise errors.limit_exceeded(
            f"Stream {stream.name} was scaled {max_per_day} times in the last 24 hours."
        )
    # Half is rounded down, because AWS was recorded scaling three shards to one.
    if not current_count // 2 <= target_count <= 2 * current_count:
        bound = "up over double" if target_count > current_count else "down below half"
        raise errors.limit_exceeded(
            f"UpdateShardCount cannot scale {bound} your current open shard count. Current open "
            f"shard count: {current_count} Target shard count: {target_count}"
        )


def _get_provisioned_stream(call: Call) -> Stream:
    stream = call.account.active_stream(call.request, call.now_ms)
    if stream.settings.mode != "PROVISIONED":
        raise errors.validation(
            f"Request is invalid. Stream {stream.name} under account {call.account.account} is "
            f"in On-Demand mode."
        )
    return stream


def _get_open_shard(call: Call, stream: Stream, shard_id: str) -> Shard:
    shard = call.account.shard(stream, shard_id, call.now_ms)
    if not shard.open:
        raise errors.invalid_argument(
            f"Shard {shard_id} in stream {stream.name} under account {call.account.account} has "
            f"already been merged or split, and thus is not eligible for merging or splitting."
        )
    return shard


def _reshard(call: Call, stream: Stream, steps: list[ReshardStep]) -> None:
    """Schedules the steps for the end of the UPDATING status. No other call can change the shards
    until then, because that requires the status ACTIVE."""
    due_ms = call.now_ms + call.account.delays.status_change_ms
    stream.change(Change(due_ms, "UPDATING", lambda at_ms: stream.reshard(steps, at_ms)))
    stream.settle(call.now_ms)
    for shard in stream.open_shards:
        shard.notify()  # Subscriptions must wake up when the change is due.
