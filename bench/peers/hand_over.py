"""Checks that one reader can continue from another reader's checkpoints in the same lease table.

The first trial runs the Kinesis Client Library, then the shardlane worker, then the KCL again. The
second stops and restarts shardlane's record processor on ``kcl-rs``.

Each reader continues in the middle of a shard, and a shard is split during the trial. Every record
must be read, each key must stay in order, and shardlane may change only the lease attributes in
``OURS_TO_CHANGE``.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any

from bench.peers.asked import REGION
from bench.peers.candidates import FIRST_READ, POLLING, Where, kcl, ours, ours_on_kcl
from bench.peers.program import Program, running
from bench.peers.records import Stream, judged
from bench.peers.servers import local_aws, local_kinesis
from bench.peers.trial import FIRST_SHARD, PATIENCE_S, PER_S, STREAM
from shardlane_lab.aws.services import local_client

RECORDS = 8_000
SHARDS = 4
TABLE = "hand-over"
FOREIGN = "aLaterVersionsColumn"
OURS_TO_CHANGE = {
    "checkpoint",
    "checkpointOwner",
    "checkpointSubSequenceNumber",
    "childShardIds",
    "leaseCounter",
    "leaseOwner",
    "ownerSwitchesSinceCheckpoint",
    "slCaughtUpMs",
    "slSeekMs",
    "slStartMs",
    "slStreamCreated",
    "slStreamName",
}

Item = Mapping[str, Mapping[str, Any]]
Rows = dict[str, Item]


def try_hand_over() -> tuple[bool, str]:
    """Returns whether the trial passed, and a summary. Raises ``RuntimeError`` if a program
    fails."""
    with local_kinesis() as kinesis, local_aws() as services:
        stream = Stream.create(local_client("kinesis", kinesis.endpoint, REGION), STREAM, SHARDS)
        stream.put(RECORDS // 2, per_s=PER_S)
        where = Where(kinesis.endpoint, services.endpoint, STREAM, RECORDS, TABLE)
        return _run_three_turns(stream, services.client("dynamodb"), where)


def try_restart() -> tuple[bool, str]:
    """Returns whether the trial passed, and a summary. Raises ``RuntimeError`` if a program
    fails."""
    with local_kinesis() as kinesis, local_aws() as services:
        stream = Stream.create(local_client("kinesis", kinesis.endpoint, REGION), STREAM, SHARDS)
        stream.put(RECORDS // 2, per_s=PER_S)
        where = Where(kinesis.endpoint, services.endpoint, STREAM, RECORDS, "restart")
        command = ours_on_kcl(where, POLLING)
        first = _read_partway(command)
        stream.split(FIRST_SHARD)
        stream.put(RECORDS // 2, per_s=PER_S)
        second = _read_remaining(stream, command, first)
        verdict = judged(stream.puts, [*first, *second])
        return verdict.holds, f"{verdict}; {len(first)} before the restart, {len(second)} after it"


def _run_three_turns(stream: Stream, dynamodb: Any, where: Where) -> tuple[bool, str]:
    first = _read_partway(kcl(where, POLLING, FIRST_READ))
    _add_foreign_column(dynamodb)
    before = _scan_rows(dynamodb)
    second = _read_across_split(stream, where)
    changes = sorted(_find_changes(before, _scan_rows(dynamodb)))
    third = _read_remaining(stream, kcl(where, POLLING), [*first, *second])
    verdict = judged(stream.puts, [*first, *second, *third])
    summary = (
        f"{verdict}; the library {len(first)}, ours {len(second)}, the library {len(third)}; "
        f"{len(before)} rows, foreign attributes changed: {', '.join(changes) or 'none'}"
    )
    return verdict.holds and not changes, summary


def _read_partway(command: list[Any]) -> list[str]:
    """Runs a reader, and stops it before it has read all records."""
    with running(Program(command)) as program:
        program.wait_for_lines(RECORDS // 8, PATIENCE_S)
        return _stop(program)


def _read_across_split(stream: Stream, where: Where) -> list[str]:
    """Runs the shardlane worker across a split, and stops it before the last records are put."""
    with running(Program(ours(where, POLLING, "--leases", "dynamodb"))) as program:
        program.wait_for_lines(1, PATIENCE_S)
        stream.split(FIRST_SHARD)
        stream.put(RECORDS // 4, per_s=PER_S)
        program.wait_for_lines(RECORDS // 4, PATIENCE_S)
        lines = _stop(program)
    stream.put(RECORDS // 4, per_s=PER_S)
    return lines


def _stop(program: Program) -> list[str]:
    program.end_input()
    program.wait(PATIENCE_S)
    return program.lines()


def _read_remaining(stream: Stream, command: list[Any], earlier_lines: list[str]) -> list[str]:
    with running(Program(command)) as program:
        expected_numbers = {put.sequence_number for put in stream.puts} - set(
            _parse_sequence_numbers(earlier_lines)
        )
        deadline_s = time.monotonic() + PATIENCE_S
        while (
            expected_numbers - set(_parse_sequence_numbers(program.lines()))
            and time.monotonic() < deadline_s
        ):
            time.sleep(0.5)
        return _stop(program)


def _parse_sequence_numbers(lines: list[str]) -> Iterator[str]:
    return (line.split(" ", 1)[0] for line in lines)


# --- the table --------------------------------------------------------------------------------


def _scan_rows(dynamodb: Any) -> Rows:
    items = dynamodb.scan(TableName=TABLE, ConsistentRead=True)["Items"]
    return {item["leaseKey"]["S"]: item for item in items}


def _add_foreign_column(dynamodb: Any) -> None:
    """Adds an attribute that shardlane does not know, as a later KCL version might."""
    for key in _scan_rows(dynamodb):
        dynamodb.update_item(
            TableName=TABLE,
            Key={"leaseKey": {"S": key}},
            UpdateExpression=f"SET {FOREIGN} = :value",
            ExpressionAttributeValues={":value": {"S": f"of {key}"}},
        )


def _find_changes(before: Rows, after: Rows) -> Iterator[str]:
    """Yields the rows that were deleted, and the attributes that changed although they must not."""
    for key, item in before.items():
        new_item = after.get(key)
        if new_item is None:
            yield key
            continue
        is_lease = item.get("entityType", {"S": "LEASE"})["S"] == "LEASE"
        for name in item.keys() | new_item.keys():
            if is_lease and name in OURS_TO_CHANGE:
                continue
            if item.get(name) != new_item.get(name):
                yield f"{key}.{name}"


if __name__ == "__main__":
    holds, told = try_hand_over()
    print(told)
    sys.exit(not holds)
