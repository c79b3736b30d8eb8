"""Redrives parked records through a whole Lambda function, for ``entrypoint``.

The function receives the records as an ordinary event. Their results are committed only after it
returns, so a write that follows the batch is as safe as it is with records from the stream.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from typing import Any

from shardlane.batch.event import AGGREGATE_BASE64, EventRecords, marker_of
from shardlane.batch.source_event import SOURCE, data_of, with_kinesis
from shardlane.parking.hold import FunctionError
from shardlane.policy import Drop, Policies
from shardlane.record import OURS, Record

Results = dict[int, Exception | None]
"""The error, or None for a success, by index in the claim. Records not started are absent."""


class Replay:
    """One call of the function with some of the claimed records."""

    def __init__(self, claimed: Mapping[int, Record], may_start: Callable[[], bool]) -> None:
        self.may_start = may_start
        self.results: Results = {}
        self.passed: set[int] = set()
        """The claimed records that the function passed on to the processor."""
        self._skipped: set[int] = set()
        """Passed records that were not started. A later call of the processor, which may have
        another handler, must not settle them."""
        self._claimed = claimed
        self._id = os.urandom(8).hex()
        self._by_number: dict[str, list[int]] = defaultdict(list)
        for index in sorted(claimed, key=lambda index: _stream_order(claimed[index])):
            self._by_number[claimed[index].sequence_number].append(index)

    def event(self) -> dict[str, Any]:
        """Build the event. No two are equal, so ``@idempotent`` cannot skip a second try."""
        entries = []
        for indexes in self._by_number.values():
            split = self._split_entry(indexes)
            if split is None:
                entries += [self._entry(index) for index in indexes]
            else:
                source = with_kinesis(split, marker_of(split)[SOURCE])
                if "eventID" in source:
                    source["eventID"] = source["eventID"].partition(".")[0]
                entries.append(source | {OURS: {"replay": self._id}})
        return {"Records": entries}

    def select(self, passed: EventRecords) -> list[tuple[int, Record]]:
        """Pair the records that reached the processor with the claimed records they came from.

        A key ends at its first missing record, so that no later one overtakes it.
        """
        matches: dict[int, list[Record]] = {}
        for number, positions in passed.positions.items():
            if number in self._by_number:
                matches |= self._match(self._by_number[number], [*map(passed.record, positions)])
        self.passed |= matches.keys()
        selected: list[tuple[int, Record]] = []
        ended: set[str] = set()
        for index, claimed in self._claimed.items():
            key = claimed.order_key
            if not is_settled(self.results, index) and (
                index in self.results or index in self._skipped or index not in matches
            ):
                ended.add(key)
            if key not in ended:
                selected += [(index, each.with_order_key(key)) for each in matches.get(index, ())]
            elif index in matches and (
                index not in self.results or is_settled(self.results, index)
            ):
                self._skip(index)
        return selected

    def add_results(self, indexes: Sequence[int], attempted: Results) -> None:
        """Combine results by position. A claimed record succeeds only if all its parts do."""
        parts = defaultdict(list)
        for position, index in enumerate(indexes):
            parts[index].append(position)
        for index, positions in parts.items():
            decisive = next((at for at in positions if not is_settled(attempted, at)), positions[0])
            if decisive in attempted:
                self.results[index] = attempted[decisive]
            else:
                self._skip(index)

    def _skip(self, index: int) -> None:
        self.results.pop(index, None)
        self._skipped.add(index)

    def _entry(self, index: int) -> dict[str, Any]:
        record = self._claimed[index]
        entry = deepcopy(dict(record.to_event()))
        entry[OURS] = {"replay": f"{self._id}.{index}"}
        data = entry["kinesis"].get("data")
        if record.sub_sequence_number or str(data).startswith(AGGREGATE_BASE64):
            entry[OURS]["sub_sequence_number"] = record.sub_sequence_number
        return entry

    def _split_entry(self, indexes: list[int]) -> Mapping[str, Any] | None:
        entries = (self._claimed[index].to_event() for index in indexes)
        return next((entry for entry in entries if SOURCE in marker_of(entry)), None)

    def _match(self, indexes: list[int], records: list[Record]) -> dict[int, list[Record]]:
        """Match claimed and passed records that have the same sequence number."""
        if self._split_entry(indexes) is not None:
            fresh = {record.sub_sequence_number: record for record in records}
            return {index: [_part(self._claimed[index], fresh)] for index in indexes}
        if len(indexes) == 1:
            sub = self._claimed[indexes[0]].sub_sequence_number
            if len(records) == 1 and records[0].sub_sequence_number != sub:
                records = [records[0].with_sub_sequence_number(sub)]  # keeps its event ID
            return {indexes[0]: records}
        tokens = {f"{self._id}.{index}": index for index in indexes}
        found = [tokens.get(marker_of(each.to_event()).get("replay", "")) for each in records]
        matches = defaultdict(list)
        for index, record in zip(found, records, strict=True):
            if index is None:
                return {}  # the function rebuilt the entries; ``Delivery`` sends them singly
            matches[index].append(record)
        return matches


def _part(parked: Record, fresh: Mapping[int, Record]) -> Record:
    """Use the part that the function just produced only if it is certainly the parked one."""
    candidate, data = fresh.get(parked.sub_sequence_number), data_of(parked)
    if candidate is None or data is None:
        return parked
    is_same = (data_of(candidate), candidate.partition_key) == (data, parked.partition_key)
    return candidate if is_same else parked


class Delivery:
    """Sends one claim to the function, and narrows a failure of the function to one record."""

    def __init__(
        self,
        claimed: Sequence[Record],
        invoke: Callable[[Replay], Any],
        policies: Policies,
        may_start: Callable[[], bool],
    ) -> None:
        self._claimed = claimed
        self._invoke = invoke
        self._policies = policies
        self._may_start = may_start
        self._results: Results = {}

    def run(self) -> Results:
        self._send(list(range(len(self._claimed))))
        return self._results

    def _send(self, indexes: list[int]) -> None:
        replay = Replay({index: self._claimed[index] for index in indexes}, self._may_start)
        error = self._call_function(replay)
        # If every handler failed, the function lost nothing and their errors are the real cause.
        only_failures = bool(replay.results) and not any(
            is_settled(replay.results, index) for index in indexes
        )
        if error is not None and not only_failures:
            self._narrow(indexes, error)
            return
        self._results |= replay.results
        for lane in self._lanes(indexes):
            rest = [index for index in lane if not is_settled(self._results, index)]
            if rest and rest[0] not in replay.passed:
                self._send_singly(rest, was_alone=len(indexes) == 1)

    def _call_function(self, replay: Replay) -> FunctionError | None:
        try:
            response = self._invoke(replay)
        except Exception as cause:
            error = FunctionError(self._policies.reason(cause))
            error.__cause__ = cause
            return error
        # The processor reports nothing in a redrive, so these failures are the function's own.
        if isinstance(response, Mapping) and response.get("batchItemFailures"):
            return FunctionError("the function reported it in batchItemFailures")
        return None

    def _send_singly(self, lane: list[int], *, was_alone: bool) -> None:
        if was_alone:
            self._results[lane[0]] = FunctionError("the function did not pass it to the processor")
            return
        for index in lane:
            if self._may_start():
                self._send([index])
            if not is_settled(self._results, index):
                return

    def _narrow(self, indexes: list[int], error: FunctionError) -> None:
        """Split by key, then within the key, so that one bad record blocks no other."""
        lanes, cause = self._lanes(indexes), error.__cause__
        is_outage = isinstance(cause, Exception) and self._policies.is_outage(cause)
        if len(indexes) == 1 or is_outage or not self._may_start():
            if len(indexes) > 1:  # an operator must not take the first record for the cause
                error = FunctionError(f"in a call with {len(indexes)} records: {error.reason}")
                error.__cause__ = cause
            self._results |= {lane[0]: error for lane in lanes}
            return
        middle = sum(map(len, lanes[: len(lanes) // 2])) or len(indexes) // 2
        ordered = [index for lane in lanes for index in lane]
        self._send(ordered[:middle])
        if self._may_start() and (len(lanes) > 1 or is_settled(self._results, ordered[middle - 1])):
            self._send(ordered[middle:])

    def _lanes(self, indexes: list[int]) -> list[list[int]]:
        lanes = defaultdict(list)
        for index in indexes:
            lanes[self._claimed[index].order_key].append(index)
        return list(lanes.values())


def is_settled(results: Results, index: int) -> bool:
    return index in results and (results[index] is None or isinstance(results[index], Drop))


def _stream_order(record: Record) -> tuple[int, int]:
    return int(record.sequence_number), record.sub_sequence_number
