"""The rules of ``shardlane lint``.

Sources: "How Lambda processes records from Amazon Kinesis Data Streams" and "Lambda quotas" in the
Lambda Developer Guide, "Quotas and limits" in the Kinesis Developer Guide, and
"AWS::Kinesis::StreamConsumer" in the CloudFormation reference.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from shardlane_cli.common.mappings import INFINITE, UNKNOWN
from shardlane_cli.lint.inspected import InspectedMapping, Inspection
from shardlane_cli.lint.template import get_section
from shardlane_cli.lint.variables import find_variable_error, may_configure_shardlane

MAX_READS_PER_S = 5
"""The number of reads per second that a shard allows, shared by all polling readers. A mapping
without enhanced fan-out polls at least once per second."""
MIN_RETRIES = 2
MIN_RECOMMENDED_PARK_RETRIES = 250
"""The lowest ``MaximumRetryAttempts`` that is recommended with the park policy. The
``KeyedConsumer`` construct also warns about values below this constant or ``MIN_RETRIES``."""
MIN_TIMEOUT_TIMES_MEMORY = 30 * 128
"""The minimum product of a function's timeout in seconds and its memory in MB. Memory counts
because Lambda allocates CPU in proportion to it."""
MAX_RECORD_KIB = 4_500
"""The size of the largest record that fits into a Lambda event after base64 encoding."""
MAX_EVENT_BYTES = 6 * 1024 * 1024
RECORD_OVERHEAD_BYTES = 564
"""The size of a record in a Lambda event, excluding its data."""
REGIONAL_METRICS = (
    "ClaimedAccountConcurrency",
    "ConcurrentExecutions",
    "Duration",
    "Errors",
    "Invocations",
    "Throttles",
    "UnreservedConcurrentExecutions",
)
"""The metrics that Lambda also publishes without dimensions, for all functions of a Region."""


class Rule(NamedTuple):
    reason: str
    fix: str
    condition: str = ""
    """What the rule reports, as Markdown for the manual."""


WARNING_RULES = (
    "few-retries",
    "policy-limits",
    "invalid-variable",
    "unsupported-filter",
    "data-filter",
    "small-function",
    "large-records",
    "durable-function",
    "vpc",
    "auto-distribution",
    "log-level",
    "ignored-settings",
    "alarm-without-dimensions",
)
"""The rules whose findings are only warnings, unless ``--strict`` is set. As warnings, they cannot
fail a user's build after an upgrade of shardlane."""
_PROBABLY_UNLIMITED_RETRIES_MESSAGE = (
    "each.value appears to set no retry or age limit, so failed batches are probably retried "
    "indefinitely"
)
RULES = {
    "endless-retries": Rule(
        "One record that cannot be processed blocks its shard until it expires. Records behind it "
        "that expire in the meantime are lost.",
        "Set MaximumRetryAttempts or MaximumRecordAgeInSeconds, together with an on-failure "
        "destination. To keep other keys moving, use KeyedBatchProcessor with FailurePolicy.park, "
        "and deploy it as docs/migration/deploying.md describes. If the shard should wait until "
        "someone intervenes, acknowledge this rule.",
        "A mapping has no retry or age limit, and its function does not park.",
    ),
    "no-on-failure": Rule(
        "After the last retry, Lambda discards the records. Without a destination, even the "
        "opt-in DroppedEventCount metric may not show the loss.",
        "Set DestinationConfig.OnFailure to an SQS queue, or to an S3 bucket to keep the payloads.",
        "A mapping has a retry or age limit, but no on-failure destination.",
    ),
    "no-partial-responses": Rule(
        "Lambda ignores the batchItemFailures in the response and treats those records as "
        "processed. If the function raises an error instead, Lambda retries the whole batch.",
        "Set FunctionResponseTypes to [ReportBatchItemFailures].",
        "`ReportBatchItemFailures` is off.",
    ),
    "latest": Rule(
        "A mapping can take several minutes to start, and some stack updates replace it. Records "
        "that arrive during that time are never read. An update or a pause can also skip the "
        "records of a shard that has not yet delivered one.",
        "For a new mapping, use TRIM_HORIZON, or AT_TIMESTAMP with the time of the deployment. If "
        "the mapping is deployed, keep its position, because a change replaces the mapping or "
        "fails the deployment. Instead, check that every shard has delivered a record, as "
        "docs/migration/deploying.md#check-a-mapping-that-starts-at-latest describes, and "
        "acknowledge this rule in the template.",
        "A mapping starts at `LATEST`.",
    ),
    "tumbling-window": Rule(
        "Every response must return the window's state. KeyedBatchProcessor does not return it, so "
        "the state would be lost.",
        "Remove the window, or process it without KeyedBatchProcessor and acknowledge this rule. "
        "Without the processor, records that are left in the old parking lot are no longer "
        "redriven, so follow docs/operations/changing-a-consumer.md#leave.",
        "A mapping has a tumbling window.",
    ),
    "empty-filter": Rule(
        "A record passes if any pattern matches, and an empty pattern matches every record. The "
        "CDK silently turns a plain dictionary into an empty filter.",
        "Set Pattern to a JSON filter (in the CDK, use FilterCriteria.filter), or remove it.",
        "A filter pattern is empty or invalid.",
    ),
    "batch-over-6mb": Rule(
        "A Lambda event is limited to 6 MB, including base64 encoding, so batches never reach the "
        "configured size.",
        "Lower BatchSize, or pass your actual record size with --record-bytes.",
        "A full batch of records of `--record-bytes` does not fit into a Lambda event.",
    ),
    "few-retries": Rule(
        "A timeout fails the whole batch, and KeyedBatchProcessor needs two timeouts to identify a "
        "record that hangs. Lambda can discard the record before that, with the healthy records of "
        "its batch if bisecting is off.",
        "Set MaximumRetryAttempts to 10 or more, within which a shard advances after timeouts.",
        f"A mapping allows fewer than {MIN_RETRIES} retries, and its function does not park.",
    ),
    "policy-limits": Rule(
        "With park, only an outage or a backlog reaches the mapping's limits, and Lambda then "
        "discards healthy records. With stop and drop, both limits keep one record from blocking "
        "its shard until later records expire.",
        f"With park, set MaximumRetryAttempts to -1 or at least {MIN_RECOMMENDED_PARK_RETRIES}, "
        "and MaximumRecordAgeInSeconds to -1. That minimum lasts about an hour in a local "
        "simulation, but AWS does not document the delay between retries. With stop or drop, limit "
        "both, for example to 10 and 3600. Lambda then discards a failing record after 10 retries "
        "or one hour, with the rest of its batch if bisecting is off. With bisecting, each failing "
        "record uses its own retries, so a run of bad records can block the shard until the age "
        "limit discards healthy ones. Resending from an on-failure queue is unordered, and works "
        "only within the stream's retention period. If you chose -1 with stop, acknowledge this "
        "rule.",
        "The retry or age limit does not suit the function's `FAILURE_POLICY`.",
    ),
    "invalid-variable": Rule(
        "shardlane raises SettingsError when the function is imported, so every invocation fails "
        "and no record is handled.",
        "Correct the function's environment variable. If its code does not pass the environment to "
        "shardlane's failure_policy, acknowledge this rule.",
        "shardlane would reject one of the function's environment variables.",
    ),
    "unsupported-filter": Rule(
        "Lambda supports Kinesis filters only on `data`, so a pattern on another field can discard "
        "every record, and no alarm reports it.",
        'Put the fields of the payload under `data`, as in {"data": {"type": ["order"]}}, or '
        "filter in the handler.",
        "A filter pattern refers to a field other than `data`.",
    ),
    "data-filter": Rule(
        "A filter pattern on `data` discards every record that is not JSON, including compressed "
        "records, malformed records and, without enhanced fan-out, KPL aggregates. They are not "
        "parked, and no alarm reports them.",
        "If your producers send only plain JSON, acknowledge this rule. Otherwise, filter in the "
        "handler.",
        "A filter pattern refers to `data`, so it discards every record that is not JSON.",
    ),
    "small-function": Rule(
        "After a timeout, Lambda initializes the function again within the next invocation's "
        "timeout. If that does not fit, one slow call makes every later invocation time out before "
        "any record is handled.",
        f"Raise Timeout or MemorySize until their product reaches {MIN_TIMEOUT_TIMES_MEMORY:,}, "
        "such as 30 seconds at 128 MB. If the function starts quickly, acknowledge this rule.",
        f"The timeout in seconds times the memory in MB is below {MIN_TIMEOUT_TIMES_MEMORY:,}.",
    ),
    "large-records": Rule(
        f"Lambda cannot receive a record of more than about {MAX_RECORD_KIB:,} KiB. Such a "
        "record blocks its shard while it uses all its retries, which can take hours. Lambda then "
        "discards it, and later records of the same key overtake it. If the retention period ends "
        "first, it expires, and so can the records behind it.",
        f"Lower the stream's MaxRecordSizeInKiB to {MAX_RECORD_KIB}, or read it with a worker. If "
        "no producer sends such records, acknowledge this rule.",
        f"The stream accepts records of more than {MAX_RECORD_KIB:,} KiB.",
    ),
    "durable-function": Rule(
        "A durable function replays its steps in order, but shardlane retries records in a "
        "different order on each run. A bad record can receive another record's result and be "
        "lost.",
        "Read the stream with a function that has no DurableConfig, and invoke the durable "
        "function from its record handler. If the function does not use shardlane, acknowledge "
        "this rule.",
        "A durable function appears to use shardlane.",
    ),
    "vpc": Rule(
        "A function with a parking table reads it under every failure policy, so it handles no "
        "record unless it can reach DynamoDB.",
        "Give the subnets a DynamoDB gateway endpoint or a route to a NAT gateway. If they have "
        "one, or the function has no parking table, acknowledge this rule.",
        "The function is in a VPC, which needs a route to DynamoDB.",
    ),
    "auto-distribution": Rule(
        "Kinesis spreads the records of one partition key over several shards, so no consumer can "
        "process them in order.",
        "Set RecordDistributionStrategy to USER_PARTITION_KEY, or acknowledge this rule if order "
        "does not matter.",
        "The stream's `RecordDistributionStrategy` is `AUTO`.",
    ),
    "log-level": Rule(
        "Lambda treats log lines without a level as INFO and discards them. This includes the "
        "embedded metrics of earlier shardlane versions, so parking alarms cannot fire. ERROR and "
        "FATAL also discard the warnings that identify failed records.",
        "Set ApplicationLogLevel to INFO. To keep WARN, deploy the current shardlane and "
        "acknowledge this rule.",
        "The function's `ApplicationLogLevel` is `WARN` or higher.",
    ),
    "too-many-readers": Rule(
        f"All polling readers share {MAX_READS_PER_S} reads and 2 MiB per second per shard. Each "
        "mapping polls at least once per second.",
        "Move some readers to enhanced fan-out, which gives each consumer its own throughput. "
        "That replaces a deployed mapping and can skip, repeat or reorder records, so follow "
        "docs/guides/cdk.md#switch-to-enhanced-fan-out.",
        f"More than {MAX_READS_PER_S} readers poll one stream.",
    ),
    "consumer-tags": Rule(
        "Changing a tag, including an app-wide tag, replaces the consumer and its mapping.",
        "Remove the tags. In the CDK, pass exclude_resource_types="
        "['AWS::Kinesis::StreamConsumer'] to Tags.of(app).add(). If the consumer is already "
        "deployed, that also replaces it, so leave its tags unchanged and acknowledge this rule.",
        "A stream consumer has tags.",
    ),
    "ignored-settings": Rule(
        "These settings apply only to other event sources, such as SQS or Kafka.",
        "Remove them. To control concurrency, use ParallelizationFactor. Above 1, keys inside "
        "aggregated (KPL) records lose their order.",
        "A mapping has settings that do not apply to Kinesis.",
    ),
    "alarm-without-dimensions": Rule(
        "AWS publishes this metric only with dimensions, so the alarm never receives data.",
        "Add the metric's dimensions, such as StreamName, FunctionName, EventSourceMappingUUID or "
        "QueueName.",
        "An alarm uses a Kinesis, Lambda or SQS metric without the dimensions that it needs.",
    ),
    "not-checked": Rule(
        "The settings are missing or come from a macro or a condition, so a Kinesis mapping "
        "defined here cannot be checked.",
        "Lint the processed template, or check the deployed mappings with --stream.",
        "A resource's settings cannot be read from the template.",
    ),
}


@dataclass(frozen=True, slots=True)
class LintFinding:
    where: str
    rule: str
    problem: str
    reason: str
    fix: str
    acknowledged: str | None = None
    """The reason that the template gives for accepting this finding. A finding with a reason does
    not fail the check."""
    is_warning: bool = False
    """Whether the finding fails the check only with ``--strict``."""


def lint(
    inspection: Inspection, record_bytes: int = 1024, other_readers: int = 0
) -> list[LintFinding]:
    """Returns every finding, including acknowledged ones."""
    alone = _find_problems(inspection.alone or Inspection(), record_bytes, other_readers)
    own = [(names, rule) for names, rule, _ in alone]
    return [
        LintFinding(
            ", ".join(names),
            rule,
            _translate_setting_names(inspection, problem),
            RULES[rule].reason,
            _translate_setting_names(inspection, RULES[rule].fix),
            _find_acknowledgement(inspection, names, rule),
            is_warning=(inspection.is_nested and (names, rule) not in own)
            or rule in WARNING_RULES
            or problem == _PROBABLY_UNLIMITED_RETRIES_MESSAGE,
        )
        for names, rule, problem in _find_problems(inspection, record_bytes, other_readers)
    ]


def _find_problems(
    inspection: Inspection, record_bytes: int, other_readers: int
) -> list[tuple[list[str], str, str]]:
    """Returns ``(resource names, rule name, description)`` for each lint finding."""
    problems = [
        ([reader.where], rule, problem)
        for reader in inspection.readers
        for rule, problem in (
            *_find_mapping_problems(reader, record_bytes),
            *_find_policy_problems(reader),
            *_find_filter_problems(reader),
            *_find_size_problems(reader),
            *_find_durable_function_problems(reader),
        )
    ]
    problems += _find_shared_problems(inspection, other_readers)
    problems += [
        ([name], "alarm-without-dimensions", f"the metric {metric} has no dimensions")
        for name, alarm in inspection.alarms.items()
        for metric in _find_metrics_without_dimensions(alarm)
    ]
    return problems


def _translate_setting_names(inspection: Inspection, text: str) -> str:
    for name, replacement in inspection.setting_names.items():
        text = text.replace(name, replacement)
    return text


def _find_acknowledgement(inspection: Inspection, names: list[str], rule: str) -> str | None:
    """Returns the reasons that the template gives for accepting a finding, or None if it does not
    accept the finding.

    A finding about several resources is accepted only if each resource gives a reason.
    """
    # A SAM event, whose name is Function.Events.Event, takes its acknowledgements from its
    # function.
    owners = [name if name in inspection.acknowledged else name.partition(".")[0] for name in names]
    values = [inspection.acknowledged.get(name, {}).get(rule) for name in owners]
    reasons = [reason.strip() if isinstance(reason, str) else "" for reason in values]
    return "; ".join(dict.fromkeys(reasons)) if all(reasons) else None


def _find_mapping_problems(
    reader: InspectedMapping, record_bytes: int
) -> Iterator[tuple[str, str]]:
    mapping = reader.mapping
    # A function that parks moves past a bad record without a retry or age limit.
    parks = reader.policy == "park"
    if mapping.is_endless and not parks:
        unused = ", so the on-failure destination is never used" if mapping.on_failure else ""
        yield "endless-retries", f"failed batches are retried indefinitely{unused}"
    if mapping.on_failure is None and not mapping.is_endless:
        yield "no-on-failure", "there is no on-failure destination"
    if reader.may_be_endless and not mapping.is_endless and not parks:
        yield "endless-retries", _PROBABLY_UNLIMITED_RETRIES_MESSAGE
    if mapping.partial is False:
        yield "no-partial-responses", "ReportBatchItemFailures is off"
    if mapping.starting_position == "LATEST":
        yield "latest", "StartingPosition is LATEST"
    if mapping.tumbling_window_s not in (0, UNKNOWN):
        yield "tumbling-window", f"TumblingWindowInSeconds is {mapping.tumbling_window_s}"
    for number, pattern in enumerate(mapping.filters, start=1):
        if _is_empty_pattern(pattern):
            yield "empty-filter", f"the Pattern of filter {number} is empty or invalid"
    fitting = max(1, MAX_EVENT_BYTES // (-(-record_bytes // 3) * 4 + RECORD_OVERHEAD_BYTES))
    if mapping.batch_size is not UNKNOWN and mapping.batch_size > fitting:
        capacity = f"an event holds only {fitting} records of {record_bytes:,} bytes"
        yield "batch-over-6mb", f"BatchSize is {mapping.batch_size}, but {capacity}"
    if mapping.retries in range(MIN_RETRIES) and not parks:
        yield "few-retries", f"MaximumRetryAttempts is {mapping.retries}"
    if reader.in_vpc:
        yield "vpc", "the function is in a VPC, which needs a route to DynamoDB"
    if reader.distribution == "AUTO":
        yield "auto-distribution", "the stream's RecordDistributionStrategy is AUTO"
    if reader.log_level in ("WARN", "ERROR", "FATAL"):
        yield "log-level", f"the function's ApplicationLogLevel is {reader.log_level}"
    if reader.ignored:
        yield "ignored-settings", f"a Kinesis mapping does not use {', '.join(reader.ignored)}"


def _find_policy_problems(reader: InspectedMapping) -> Iterator[tuple[str, str]]:
    """Yields findings for invalid environment variables, and for retry or age limits that do not
    suit the failure policy."""
    if problem := find_variable_error(get_section(reader.variables)):
        yield "invalid-variable", problem
    mapping, parks = reader.mapping, reader.policy == "park"
    if reader.policy not in ("park", "stop", "drop") or mapping.is_endless:
        return
    wrong = []
    if mapping.retries == INFINITE and not parks:
        wrong.append("MaximumRetryAttempts is unlimited")
    elif parks and mapping.retries in range(MIN_RECOMMENDED_PARK_RETRIES):
        wrong.append(f"MaximumRetryAttempts is {mapping.retries}")
    if mapping.age_s is not UNKNOWN and (mapping.age_s == INFINITE) != parks:
        wrong.append(f"MaximumRecordAgeInSeconds is {mapping.age_s if parks else 'unlimited'}")
    if wrong:
        yield "policy-limits", f"FAILURE_POLICY is {reader.policy}, but {' and '.join(wrong)}"


def _find_filter_problems(reader: InspectedMapping) -> Iterator[tuple[str, str]]:
    fields: set[str] = set()
    for pattern in (*reader.mapping.filters, *reader.conditional_filters):
        # Skip a filter pattern that is invalid or unknown until deployment. The empty-filter rule
        # reports invalid patterns.
        with suppress(TypeError, ValueError, RecursionError):
            fields.update(_list_pattern_fields(json.loads(pattern)))
    if others := sorted(fields - {"data"}):
        yield "unsupported-filter", f"a filter pattern refers to {', '.join(others)}"
    if "data" in fields:
        yield "data-filter", "a filter pattern refers to data"


def _list_pattern_fields(pattern: Any) -> Iterator[str]:
    for name, value in get_section(pattern).items():
        if name == "$or" and isinstance(value, list):
            for alternative in value:
                yield from _list_pattern_fields(alternative)
        else:
            yield name


def _find_size_problems(reader: InspectedMapping) -> Iterator[tuple[str, str]]:
    if reader.size is not None and math.prod(reader.size) < MIN_TIMEOUT_TIMES_MEMORY:
        timeout_s, memory_mb = reader.size
        yield "small-function", f"the function has a timeout of {timeout_s} s and {memory_mb} MB"
    if (reader.max_record_kib or 0) > MAX_RECORD_KIB:
        yield "large-records", f"the stream's MaxRecordSizeInKiB is {reader.max_record_kib}"


def _find_durable_function_problems(reader: InspectedMapping) -> Iterator[tuple[str, str]]:
    has_layer = "shardlane" in reader.layers.lower()
    if reader.is_durable and (has_layer or may_configure_shardlane(reader.variables)):
        yield "durable-function", "the function has a DurableConfig and appears to use shardlane"


def _find_metrics_without_dimensions(alarm: dict[str, Any]) -> Iterator[str]:
    queries = alarm["Metrics"] if isinstance(alarm.get("Metrics"), list) else []
    for metric in (alarm, *(get_section(query, "MetricStat", "Metric") for query in queries)):
        namespace, name = metric.get("Namespace"), metric.get("MetricName")
        required = namespace in ("AWS/Kinesis", "AWS/SQS") or (
            namespace == "AWS/Lambda" and name not in REGIONAL_METRICS
        )
        if required and isinstance(name, str) and metric.get("Dimensions") in (None, []):
            yield f"{namespace} {name}"


def _is_empty_pattern(pattern: Any) -> bool:
    try:
        return not pattern or json.loads(pattern) == {}
    except TypeError:  # The pattern is unknown until deployment.
        return False
    except (ValueError, RecursionError):
        return True


def _find_shared_problems(
    inspection: Inspection, other_readers: int
) -> Iterator[tuple[list[str], str, str]]:
    pollers: dict[str, list[str]] = defaultdict(list)
    for reader in inspection.readers:
        if not reader.fan_out:
            pollers[reader.source].append(reader.where)
    for names in pollers.values():
        if (count := len(names) + other_readers) > MAX_READS_PER_S:
            yield names, "too-many-readers", f"{count} readers poll one stream"
    for name, has_tags in inspection.consumers.items():
        if has_tags:
            yield [name], "consumer-tags", "the stream consumer has tags"
    for name in inspection.unreadable:
        yield [name], "not-checked", "the settings cannot be read from the template"
