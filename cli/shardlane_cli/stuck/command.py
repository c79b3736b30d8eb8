"""``shardlane stuck``: reports whether each mapping is making progress, and what blocks it.

The command makes a few read-only calls. If a permission is missing, the report lists the data that
could not be read, and the diagnosis uses the remaining data.
"""

from __future__ import annotations

import argparse
import json
import shlex
from collections.abc import Iterator, Sequence
from collections.abc import Mapping as Fields
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby, islice
from typing import Any

from shardlane.clock import Clock, SystemClock
from shardlane.errors import ParkingError
from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.parking.stores import ParkedKey
from shardlane_cli.common.aws import (
    Clients,
    add_account_options,
    format_account_options,
    open_clients,
    read_optional,
)
from shardlane_cli.common.mappings import (
    INFINITE,
    UNREAD_CONSUMERS,
    Mapping,
    MetricSeries,
    describe_environment_error,
    find_mappings,
    mark_deregistered_consumers,
    parse_mapping,
    read_metrics,
    strip_qualifier,
)
from shardlane_cli.common.records import StreamReader
from shardlane_cli.common.terminal import (
    format_duration,
    format_key,
    format_time,
    integer_in_range,
    pluralize,
    print_highlighted,
    wrap_text,
)
from shardlane_cli.common.text import format_shell_command
from shardlane_cli.lot.location import MAX_COUNTED_KEYS
from shardlane_cli.redrive.destinations import open_queue
from shardlane_cli.stuck.advice import Advice, forecast_outcome, suggest_actions
from shardlane_cli.stuck.diagnosis import (
    MAX_BACKLOG_EVIDENCE_AGE_MS,
    PERIOD_MS,
    BlockingRecord,
    Facts,
    Finding,
    Status,
    diagnose,
    find_stall,
    find_still_failing,
    has_shard_moved_past,
)
from shardlane_cli.stuck.error_summary import summarize_errors
from shardlane_cli.stuck.function_log import (
    FILTER_PATTERN,
    INVOCATION_END_PATTERN,
    Line,
    LogSource,
    LogSummary,
    get_log_source,
    summarize_log,
)

RECENT_LOG_WINDOW_MS = 600_000
"""How much of the most recent log is searched first, in a separate request. FilterLogEvents returns
the oldest events first, so a single search could time out before it reached the recent ones."""
MAX_LOG_SEARCH_S = 15
"""The time limit of one log search. A limit is needed because FilterLogEvents can return any number
of empty pages."""
MAX_BLOCKING_RECORDS = 10
MAX_SAMPLED_KEYS = 100
FAILURE_FIELDS = ("last_ms", "invocations", "attempts", "reason")

_READING_METRICS = {
    "IteratorAge",
    "PolledEventCount",
    "InvokedEventCount",
    "SubscribeToShard.Success",
}
_NO_FIELDS: Fields[str, Any] = {}
_NO_KEYS: tuple[ParkedKey, ...] = ()
_UNKNOWN_BACKLOG: tuple[int | None, int] = (None, 0)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Report whether each Kinesis event source mapping is making progress. For a blocked "
        "mapping, show the record, what Lambda will do next, and when data will be lost. Works "
        "with any function and changes nothing. Exits with 1 if a mapping is stuck."
    )
    add = parser.add_argument
    add("--stream", metavar="STREAM", help="stream name or ARN (default: all streams)")
    add(
        "--minutes",
        type=integer_in_range(5, 1_440),
        default=60,
        metavar="N",
        help="minutes of metrics and logs to read, from 5 to 1440",
    )
    add("--keys", action="store_true", help="show partition keys instead of their hashes")
    add("--json", action="store_true", help="print the report as JSON")
    add_account_options(parser)


def execute(args: argparse.Namespace) -> int:
    clock = SystemClock()
    with open_clients(args) as clients:
        reader = FactReader(clients, args.minutes * 60, clock, samples_keys=not args.json)
        facts = reader.read_facts(args.stream)
    now_ms = clock.wall_ms()
    findings = [diagnose(mapping_facts, now_ms) for mapping_facts in facts]
    options = format_account_options(args)
    if args.json:
        print(
            json.dumps(
                [as_json(finding, keys=args.keys, options=options) for finding in findings],
                indent=2,
            )
        )
    else:
        stuck = "|".join(status.value.upper() for status in Status if status.is_stuck)
        print_highlighted(
            format_report(findings, now_ms, keys=args.keys, options=options),
            highlight_pattern=rf"\b({stuck})\b",
        )
    return 1 if any(finding.status.is_stuck for finding in findings) else 0


# --- reading the facts ------------------------------------------------------------------------


@dataclass(slots=True)
class FactReader:
    """Reads the settings, metrics and logs of mappings from AWS, as ``Facts`` objects.

    ``window_s`` is how many seconds of metrics and logs to read. ``samples_keys`` is whether to
    read some parked keys, whose errors only the text report shows.
    """

    clients: Clients
    window_s: int
    clock: Clock
    samples_keys: bool = True

    def read_facts(self, stream: str | None) -> list[Facts]:
        """Returns the ``Facts`` of each mapping that reads the stream, directly or through a stream
        consumer. If ``stream`` is None, every Kinesis mapping in the Region is included."""
        read_errors: list[str] = []
        found = find_mappings(self.clients, stream, read_errors)
        mappings = sorted(found, key=lambda mapping: (mapping.source_arn, mapping.uuid))
        known = mappings
        if any(mapping.consumer for mapping in mappings):
            # The iterator age of the function's other mappings could hide a dead fan-out mapping.
            known = read_optional(
                read_errors, "mappings of other streams", mappings, self._list_stream_mappings
            )
        facts = []
        for mapping in mappings:
            errors = [*read_errors]
            checked = self._check_consumer(mapping, errors) if stream is None else mapping
            facts.append(self._read_mapping_facts(checked, known, errors))
        return facts

    def _check_consumer(self, mapping: Mapping, read_errors: list[str]) -> Mapping:
        """Returns the mapping, marked if its stream consumer is known to be deregistered."""
        if mapping.consumer is None or mapping.cross_account:
            return mapping
        mark = partial(mark_deregistered_consumers, self.clients, mapping.stream_arn, [mapping])
        return read_optional(read_errors, UNREAD_CONSUMERS, [mapping], mark)[0]

    def _list_stream_mappings(self) -> list[Mapping]:
        """Returns the Region's mappings on Kinesis and DynamoDB streams."""
        pages = self.clients("lambda").get_paginator("list_event_source_mappings").paginate()
        mappings = map(parse_mapping, pages.search("EventSourceMappings"))
        return [mapping for mapping in mappings if "stream/" in mapping.source_arn]

    def _read_mapping_facts(
        self, mapping: Mapping, mappings: Sequence[Mapping], read_errors: list[str]
    ) -> Facts:
        function = self._read_function(mapping, read_errors)
        if problem := describe_environment_error(function):
            read_errors.append(f"parking lot and policy: {problem}")
        facts = Facts(
            mapping=mapping,
            function=function,
            counted=read_optional(
                read_errors, "CloudWatch metrics", {}, lambda: self._read_metrics(mapping)
            ),
            logged=read_optional(
                read_errors,
                "log",
                LogSummary(),
                lambda: self._read_log(mapping, function, read_errors),
            ),
            stream=read_optional(
                read_errors,
                "stream",
                _NO_FIELDS,
                lambda: self._read_stream_summary(mapping.stream_arn),
            ),
            parked_keys=read_optional(
                read_errors, "parking lot", None, lambda: self._count_parked_keys(function)
            ),
            callers=sum(
                strip_qualifier(other.function) == strip_qualifier(mapping.function)
                for other in mappings
            ),
            window_ms=self.window_s * 1000,
        )
        if facts.parked_keys and self.samples_keys:
            read_sample = partial(self._sample_parked_keys, function)
            sample = read_optional(read_errors, "sample of the parking lot", _NO_KEYS, read_sample)
            facts = replace(facts, parked_sample=sample)
        waiting, hidden = read_optional(
            read_errors,
            "on-failure destination",
            _UNKNOWN_BACKLOG,
            lambda: self._count_backlog(mapping),
        )
        located = read_optional(
            read_errors, "records", facts, lambda: self._locate_blocking_records(facts, read_errors)
        )
        # Remove duplicate messages, because several log searches can fail for the same reason.
        reasons = tuple(dict.fromkeys(read_errors))
        return replace(located, waiting=waiting, hidden=hidden, unread=reasons)

    def _read_metrics(self, mapping: Mapping) -> MetricSeries:
        """Returns the metrics of the last ``window_s`` seconds.

        Those that show reading cover at least ``MAX_BACKLOG_EVIDENCE_AGE_MS``, because metrics
        arrive late, and a subscription is renewed only every five minutes.
        """
        now_s, window_s = self.clock.wall_ms() / 1000, self.window_s
        metrics = read_metrics(
            self.clients, mapping, now_s, max(window_s, MAX_BACKLOG_EVIDENCE_AGE_MS // 1000)
        )
        start_ms = 1000 * (now_s - window_s) // PERIOD_MS * PERIOD_MS
        for name in metrics.keys() - _READING_METRICS:
            metrics[name] = tuple(point for point in metrics[name] if point.at_ms >= start_ms)
        return metrics

    def _read_function(self, mapping: Mapping, read_errors: list[str]) -> Fields[str, Any]:
        client, name = self.clients("lambda"), mapping.function.partition(":")[0]
        configuration = partial(client.get_function_configuration, FunctionName=mapping.function)
        concurrency = partial(client.get_function_concurrency, FunctionName=name)
        return {
            **read_optional(read_errors, "function", _NO_FIELDS, configuration),
            **read_optional(read_errors, "reserved concurrency", _NO_FIELDS, concurrency),
        }

    def _read_stream_summary(self, arn: str) -> Fields[str, Any]:
        found = self.clients("kinesis").describe_stream_summary(StreamARN=arn)
        summary: dict[str, Any] = found["StreamDescriptionSummary"]
        return summary

    def _read_log(
        self, mapping: Mapping, function: Fields[str, Any], read_errors: list[str]
    ) -> LogSummary:
        now_ms, source = round(self.clock.wall_ms()), get_log_source(mapping.function, function)
        oldest_ms = now_ms - self.window_s * 1000
        middle_ms = max(oldest_ms, now_ms - RECENT_LOG_WINDOW_MS)
        newest = self._search_log(source, FILTER_PATTERN, read_errors, startTime=middle_ms)
        others = self._search_log(
            source, FILTER_PATTERN, read_errors, startTime=oldest_ms, endTime=middle_ms - 1
        )
        try:
            return summarize_log((*newest, *(others if oldest_ms < middle_ms else ())))
        except self.clients("logs").exceptions.ResourceNotFoundException:
            return LogSummary()  # A function that never ran has no log group.

    def _search_log(
        self, source: LogSource, pattern: str, read_errors: list[str], **time_range: int
    ) -> Iterator[Line]:
        deadline_s = self.clock.monotonic_s() + MAX_LOG_SEARCH_S
        pages = self.clients("logs").get_paginator("filter_log_events")
        for page in pages.paginate(logGroupName=source.group, filterPattern=pattern, **time_range):
            for event in page["events"]:
                if source.includes(event.get("logStreamName", "")):
                    yield Line(event["timestamp"], event["message"])
            if "nextToken" in page and self.clock.monotonic_s() >= deadline_s:
                read_errors.append(
                    f"log: the search from {format_time(time_range['startTime'])} stopped after "
                    f"{MAX_LOG_SEARCH_S} s, so failures may be missing; try a lower --minutes"
                )
                return

    def _read_invocation_times(
        self, facts: Facts, since_ms: int, read_errors: list[str]
    ) -> tuple[int, ...]:
        """Returns the end times of the function's invocations since ``since_ms``, from its log.

        The result is empty if the log search is incomplete. Otherwise, the missing invocations
        would suggest that Lambda had stopped retrying and the mapping had recovered.
        """
        problems: list[str] = []
        source = get_log_source(facts.mapping.function, facts.function)
        lines = self._search_log(source, INVOCATION_END_PATTERN, problems, startTime=since_ms)

        def read() -> tuple[int, ...]:
            try:
                return tuple(sorted(at_ms for at_ms, _ in lines))
            except self.clients("logs").exceptions.ResourceNotFoundException:
                return ()  # A function that never ran has no log group.

        times: tuple[int, ...] = read_optional(problems, "log", (), read)
        read_errors += problems
        return () if problems else times

    def _count_parked_keys(self, function: Fields[str, Any]) -> int | None:
        variables = (function.get("Environment") or {}).get("Variables") or {}
        table, consumer = variables.get("PARKING_TABLE"), variables.get("PARKING_CONSUMER")
        if table is None or consumer is None:
            return None
        store = DynamoDBParkingStore(table, client=self.clients("dynamodb"))
        return store.count_keys(consumer, limit=MAX_COUNTED_KEYS)

    def _sample_parked_keys(self, function: Fields[str, Any]) -> tuple[ParkedKey, ...]:
        """Returns the first parked keys in hash order, which is unrelated to their errors."""
        variables = function["Environment"]["Variables"]
        store = DynamoDBParkingStore(variables["PARKING_TABLE"], client=self.clients("dynamodb"))
        try:
            return tuple(store.keys(variables["PARKING_CONSUMER"], MAX_SAMPLED_KEYS))
        except (KeyError, ValueError) as error:
            raise ParkingError(f"a key's item is damaged: {error!r}") from error

    def _count_backlog(self, mapping: Mapping) -> tuple[int | None, int]:
        """Returns the number of messages at the mapping's on-failure destination, and how many of
        them are in flight or delayed.

        For an S3 bucket, at most 1,000 objects (one page) are counted. No SQS message is received,
        because receiving it would hide it from other readers for a while.
        """
        arn = mapping.on_failure or ""
        if ":sqs:" in arn:
            backlog = open_queue(self.clients("sqs"), arn, 0)
            return backlog.total, backlog.hidden
        if ":s3:::" in arn:
            location = {"Bucket": arn.rpartition(":")[2], "Prefix": f"aws/lambda/{mapping.uuid}/"}
            return int(self.clients("s3").list_objects_v2(**location)["KeyCount"]), 0
        return _UNKNOWN_BACKLOG

    def _locate_blocking_records(self, facts: Facts, read_errors: list[str]) -> Facts:
        """Finds the records that block the mapping, and returns a copy of ``facts`` that includes
        them.

        The failing records in the function's log are used if the stream has them and their shards
        have not moved on. Otherwise, the iterator age gives an estimate of when the blocking record
        arrived, and each shard's first record from that time range is used.
        """
        now_ms, ages = round(self.clock.wall_ms()), facts.counted.get("IteratorAge", ())
        stall = find_stall(ages, now_ms)
        reader = StreamReader(self.clients("kinesis"), facts.mapping.stream_arn, self.clock)
        held, invoked = [], tuple[int, ...]()
        named = find_still_failing(facts.logged, is_stalled=stall is not None, now_ms=now_ms)
        for failing in named[-MAX_BLOCKING_RECORDS:]:
            found = [
                BlockingRecord(record, failing) for record in reader.find(failing.sequence_number)
            ]
            held += [candidate for candidate in found if not has_shard_moved_past(candidate, ages)]
        if stall is not None and not held:
            first = (
                reader.find_first_between(shard["ShardId"], stall.from_ms, stall.to_ms)
                for shard in reader.shards()
            )
            held = [
                BlockingRecord(record)
                for record in islice(filter(None, first), MAX_BLOCKING_RECORDS)
            ]
            since_ms = max(stall.since_ms, now_ms - RECENT_LOG_WINDOW_MS)
            invoked = self._read_invocation_times(facts, since_ms, read_errors)
        return replace(facts, held=tuple(held), standstill=stall, invoked=invoked)


# --- writing the findings ---------------------------------------------------------------------


def format_report(
    findings: Sequence[Finding], now_ms: float, *, keys: bool, options: Sequence[str] = ()
) -> str:
    """Formats the report by stream. ``options`` are appended to every suggested command."""
    if not findings:
        return "No Kinesis event source mappings were found."
    lines: list[str] = []
    for stream, group in groupby(findings, key=lambda finding: finding.facts.mapping.stream):
        lines.append(stream)
        for finding in group:
            lines += _format_finding(finding, now_ms, keys, options)
    return "\n".join(lines)


def _format_finding(
    finding: Finding, now_ms: float, show_keys: bool, options: Sequence[str]
) -> Iterator[str]:
    facts, mapping, age = finding.facts, finding.facts.mapping, finding.age
    kind = "standard" if mapping.consumer is None else f"fan-out consumer {mapping.consumer}"
    how = "no recent iterator age"
    if age is not None:
        how = (
            f"iterator age {format_duration(age.value)} "
            f"(measured {format_duration(now_ms - age.at_ms)} ago)"
        )
    yield _wrap_report_line(f"{mapping.function}  {finding.status.value.upper()}  {how}", "  ")
    yield from (wrap_text(error, "    error: ", " " * 11) for error in summarize_errors(finding))
    yield _wrap_report_line(f"mapping {mapping.uuid} ({kind})")
    if finding.status.is_blocked:
        for held in facts.held:
            yield from _format_blocking_record(
                _describe_blocking_record(held, facts, show_keys), facts, now_ms
            )
        if not (facts.held or finding.is_in_init_loop):
            yield _wrap_report_line(
                "The blocking record was not found. It is among the oldest unread ones."
            )
        for sentence in forecast_outcome(facts, None).next:
            yield _wrap_report_line(sentence, "    next: ")
    yield from (_wrap_report_line(note, "    note: ") for note in finding.notes)
    for sentence, command in suggest_actions(finding, suggests_log=True):
        yield _wrap_report_line(sentence + (":" if command else ""), "    do:   ")
        if command:
            yield format_shell_command([*command.split(), *options], " " * 10)
    yield from (_wrap_report_line(reason, "    not read: ") for reason in facts.unread)


def _wrap_report_line(sentence: str, prefix: str = "    ") -> str:
    return wrap_text(sentence, prefix, " " * max(4, min(len(prefix), 10)))


def _format_blocking_record(fields: dict[str, Any], facts: Facts, now_ms: float) -> Iterator[str]:
    at = "at" if fields["certain"] else "near"
    yield _wrap_report_line(f"{at} record {fields['sequence_number']}")
    yield _wrap_report_line(
        f"in {fields['shard_id']}, key {fields['key']}, {fields['size_bytes']:,} bytes, "
        f"arrived {format_time(fields['arrival_ms'])}",
        "      ",
    )
    standing = (
        f"blocked since {format_time(fields['since_ms'])} "
        f"({format_duration(now_ms - fields['since_ms'])})"
    )
    if fields["certain"]:
        standing += f", {pluralize(fields['invocations'], 'invocation')}"
        standing += f", at least {fields['attempts']} attempts" if fields["attempts"] else ""
        standing += (
            f", last failure {format_duration(now_ms - fields['last_ms'])} ago: {fields['reason']}"
        )
    else:
        standing += "; estimated from the iterator age, so the cause may be before or after it"
    yield _wrap_report_line(standing, "      ")
    yield from _format_deadlines(fields, facts, now_ms)


def _format_deadlines(forecast: dict[str, Any], facts: Facts, now_ms: float) -> Iterator[str]:
    retries, unless = facts.mapping.retries, ""
    if retries != INFINITE:
        unless = f", unless the retry limit of {retries} discards it first"
    for what, name in (
        ("reaches the maximum record age", "gives_up_ms"),
        ("expires from the stream", "lost_ms"),
    ):
        if (at_ms := forecast[name]) is not None:
            left = f"in {format_duration(at_ms - now_ms)}" if at_ms > now_ms else "now"
            yield _wrap_report_line(f"{what}: {format_time(at_ms)} ({left}){unless}")


def as_json(finding: Finding, *, keys: bool, options: Sequence[str] = ()) -> dict[str, Any]:
    facts, mapping, age = finding.facts, finding.facts.mapping, finding.age
    return {
        "stream": mapping.stream,
        "function": mapping.function,
        "mapping": mapping.uuid,
        "consumer": mapping.consumer,
        "status": finding.status.value,
        "stuck": finding.status.is_stuck,
        "late_ms": age and age.value,
        "late_metric": age and "IteratorAge",
        "late_measured_ms": age and age.at_ms,
        "standing_since_ms": facts.standstill and facts.standstill.since_ms,
        "blocks": [
            _describe_blocking_record(held, facts, keys)
            for held in facts.held
            if finding.status.is_blocked
        ],
        "notes": list(finding.notes),
        "advice": [_format_advice(item, options) for item in suggest_actions(finding)],
        "not_read": list(facts.unread),
    }


def _format_advice(advice: Advice, options: Sequence[str]) -> str:
    if not advice.command:
        return advice.sentence
    return f"{advice.sentence}: {shlex.join([*advice.command.split(), *options])}"


def _describe_blocking_record(
    blocking_record: BlockingRecord, facts: Facts, show_keys: bool
) -> dict[str, Any]:
    record, failing = blocking_record
    since_ms = facts.standstill.since_ms if facts.standstill else record.arrival_ms
    return {
        "shard_id": record.shard_id,
        "sequence_number": record.sequence_number,
        "key": format_key(record.partition_key, show_key=show_keys),
        "arrival_ms": record.arrival_ms,
        "size_bytes": len(record.data),
        "since_ms": failing.first_ms if failing else since_ms,
        "certain": failing is not None,
        **{name: getattr(failing, name, None) for name in FAILURE_FIELDS},
        **forecast_outcome(facts, record.arrival_ms)._asdict(),
    }
