"""Redrives parked records through a whole Lambda function, for ``entrypoint``.

The function receives the records as an ordinary event. The records are deleted from the lot only
after the function returns. A function that writes to its sink after processing the batch is
therefore as safe as it is with records from the stream.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any

from shardlane.batch.events.records import AGGREGATE_BASE64, EventRecords, get_metadata
from shardlane.batch.events.source import SOURCE_FIELD, copy_with_kinesis, decode_data
from shardlane.batch.redrive.claim_events import (
    ClaimResults,
    is_settled,
    releasing,
    split_into_events,
)
from shardlane.parking.redrive.hold import FunctionError
from shardlane.policy import Action, Policies
from shardlane.record import METADATA_KEY, Record, copy_with_entry, get_stream_sort_key

if TYPE_CHECKING:
    from shardlane.handling.redrive import Redrive


class Replay:
    """One call of the Lambda function with an event of parked records, and the call's results."""

    def __init__(self, claimed: Mapping[int, Record], run: Redrive) -> None:
        self.run = run
        self.results: ClaimResults = {}
        self.passed: set[int] = set()
        """The indexes of the parked records that the function passed to the processor."""
        self._skipped: set[int] = set()
        """The indexes of records that reached the processor but were not fully processed. They must
        stay unsettled even if the function calls the processor again, possibly with another
        handler."""
        self._claimed = claimed
        self._id = os.urandom(8).hex()
        self._by_number: dict[str, list[int]] = defaultdict(list)
        for index in sorted(claimed, key=lambda index: get_stream_sort_key(claimed[index])):
            self._by_number[claimed[index].sequence_number].append(index)

    def event(self) -> dict[str, Any]:
        """Return a Lambda event that contains the parked records. Each event has a unique ID, so
        that ``@idempotent`` cannot skip a second attempt."""
        entries = []
        for indexes in self._by_number.values():
            split = self._find_split_entry(indexes)
            if split is None:
                entries += [self._build_entry(index) for index in indexes]
            else:
                source = copy_with_kinesis(split, get_metadata(split)[SOURCE_FIELD])
                if "eventID" in source:
                    source["eventID"] = source["eventID"].partition(".")[0]
                entries.append(source | {METADATA_KEY: {"replay": self._id}})
        return {"Records": entries}

    def select(self, passed: EventRecords) -> list[tuple[int, Record]]:
        """Match each record that reached the processor to the parked record it came from.

        If a parked record is missing or has failed, its key's later records are omitted to keep
        them in order.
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
            if self._has_failed(index) or not (index in matches or index in self.results):
                ended.add(key)
            if key not in ended:
                selected += [
                    (index, record.with_order_key(key)) for record in matches.get(index, ())
                ]
            elif index in matches:
                self._skip(index)
        return selected

    def add_results(
        self, indexes: Sequence[int], attempted: ClaimResults, policies: Policies
    ) -> None:
        """Store the results of one processor call. ``attempted`` has the results by position.

        If the function split a parked record, that record is settled only if all of its parts are.

        ``policies`` are those of the processor that called the handler.
        """
        parts = defaultdict(list)
        for position, index in enumerate(indexes):
            parts[index].append(position)
        for index, positions in parts.items():
            unsettled = [position for position in positions if not is_settled(attempted, position)]
            if self._has_failed(index) or (unsettled and unsettled[0] not in attempted):
                self._skip(index)
                continue
            errors = (attempted[position] for position in unsettled or positions)
            error = next(
                (part_error for part_error in errors if part_error is not None),
                self.results.get(index),
            )
            self.results[index] = error
            if len(unsettled) > 1:
                self._skip(index)
            elif error is not None and not _may_drop(policies, error):
                self._prevent_drop(index, "its processor does not drop it")

    def store_timeout(self, record: Record, error: Exception) -> None:
        """Store a hung call's error on the parked record that ``record`` came from.

        Parts that different batches parked can share a sub-sequence number. The processor then
        renumbers them, so that number cannot identify the parked record.
        """
        claimed = {f"{self._id}.{index}": parked for index, parked in self._claimed.items()}
        token = get_metadata(record.to_event()).get("replay", "")
        self.run.store_timeout(claimed.get(token, record), error)

    def _has_failed(self, index: int) -> bool:
        return index in self._skipped or (
            index in self.results and not is_settled(self.results, index)
        )

    def _skip(self, index: int) -> None:
        """Mark a record as not fully processed, so that it stays parked despite any earlier
        success."""
        self._skipped.add(index)
        if is_settled(self.results, index):
            del self.results[index]
        self._prevent_drop(index, "a part of it was not processed")

    def _prevent_drop(self, index: int, cause: str) -> None:
        """If the policy would drop the record, wrap its error so that the record stays parked."""
        error, policies = self.results.get(index), self.run.policies
        if error is not None and _may_drop(policies, error):
            reason = f"not dropped because {cause}: {policies.reason(error)}"
            self.results[index] = _create_function_error(reason, error)

    def _build_entry(self, index: int) -> dict[str, Any]:
        record = self._claimed[index]
        entry = deepcopy(dict(record.to_event()))
        entry[METADATA_KEY] = {"replay": f"{self._id}.{index}"}
        data = entry["kinesis"].get("data")
        if record.sub_sequence_number or str(data).startswith(AGGREGATE_BASE64):
            entry[METADATA_KEY]["sub_sequence_number"] = record.sub_sequence_number
        return entry

    def _find_split_entry(self, indexes: list[int]) -> Mapping[str, Any] | None:
        entries = (self._claimed[index].to_event() for index in indexes)
        return next((entry for entry in entries if SOURCE_FIELD in get_metadata(entry)), None)

    def _match(self, indexes: list[int], records: list[Record]) -> dict[int, list[Record]]:
        """Map each parked record's index to the records that the processor received for it.

        All records in the arguments have the same sequence number.
        """
        if self._find_split_entry(indexes) is not None:
            fresh = {record.sub_sequence_number: record for record in records}
            return {
                index: [_choose_record_for_part(self._claimed[index], fresh)] for index in indexes
            }
        if len(indexes) == 1:
            sub = self._claimed[indexes[0]].sub_sequence_number
            if len(records) == 1 and records[0].sub_sequence_number != sub:
                # Restore the parked sub-sequence number, so that the record keeps its event ID.
                records = [records[0].with_sub_sequence_number(sub)]
            return {indexes[0]: records}
        tokens = {f"{self._id}.{index}": index for index in indexes}
        claim_indexes = [
            tokens.get(get_metadata(record.to_event()).get("replay", "")) for record in records
        ]
        matches = defaultdict(list)
        for index, record in zip(claim_indexes, records, strict=True):
            if index is None:
                # The function rebuilt the entries, so they cannot be matched to parked records.
                # ``ClaimSender`` will send the records one at a time.
                return {}
            matches[index].append(record)
        return matches


def _choose_record_for_part(parked: Record, fresh: Mapping[int, Record]) -> Record:
    """Choose which record the handler receives for a parked part of a split record.

    The Lambda function splits the original record again in a redrive, and ``fresh`` has the new
    parts. Return the new part if it equals the parked part, or else a copy of the parked part.
    """
    candidate, data = fresh.get(parked.sub_sequence_number), decode_data(parked)
    if (
        candidate is not None
        and data is not None
        and (decode_data(candidate), candidate.partition_key) == (data, parked.partition_key)
    ):
        return candidate
    # Copy the entry, because the handler may modify it and a later event may need the original.
    return copy_with_entry(parked, deepcopy(parked.to_event()))


class ClaimSender:
    """Sends parked records to the Lambda function, and bisects a failed call to find the cause."""

    def __init__(
        self, claimed: Sequence[Record], invoke: Callable[[Replay], Any], run: Redrive
    ) -> None:
        self._claimed = claimed
        self._invoke = invoke
        self._run = run
        self._policies = run.policies
        self._may_start = run.may_start
        self._results: ClaimResults = {}

    def send_all(self, batch_size: int) -> ClaimResults:
        for indexes in split_into_events(self._claimed, self._results, batch_size, self._may_start):
            self._send(indexes)
        return self._results

    def _send(self, indexes: list[int]) -> None:
        replay = Replay({index: self._claimed[index] for index in indexes}, self._run)
        with releasing(replay.results):
            send_again = self._store_results(indexes, replay, self._call_function(replay))
        if send_again is not None:
            send_again()

    def _store_results(
        self, indexes: list[int], replay: Replay, error: FunctionError | None
    ) -> Callable[[], None] | None:
        """Store the results of a function call, and return any step that sends records again.

        The caller runs that step after it has released the call's errors, which can hold locks.
        """
        # Do not bisect if every record that has a result failed and will stay parked. No record can
        # be lost in that case, and the handlers' errors are assumed to have caused the function's
        # error.
        only_failures = bool(replay.results) and not any(
            result is None or _may_drop(self._policies, result)
            for result in replay.results.values()
        )
        if error is None or only_failures:
            self._results |= replay.results
            return partial(self._send_omitted, indexes, replay.passed)
        cause = error.__cause__
        is_outage = isinstance(cause, Exception) and self._policies.is_outage(cause)
        if len(indexes) > 1:
            if not is_outage and self._may_start():
                return partial(self._bisect_failure, indexes)
            # Put the number of records in the failure reason. Otherwise, the first record would
            # appear to be the cause.
            error = _create_function_error(
                f"in a call with {len(indexes)} records: {error.reason}", cause
            )
        self._results |= {lane[0]: error for lane in self._group_by_key(indexes)}
        return None

    def _send_omitted(self, indexes: list[int], passed: set[int]) -> None:
        """Send the records that the function did not pass to the processor, one at a time."""
        for lane in self._group_by_key(indexes):
            rest = [index for index in lane if not is_settled(self._results, index)]
            if rest and rest[0] not in passed:
                self._send_one_at_a_time(rest, was_sent_alone=len(indexes) == 1)

    def _call_function(self, replay: Replay) -> FunctionError | None:
        try:
            response = self._invoke(replay)
        except Exception as cause:
            return _create_function_error(self._policies.reason(cause), cause)
        # The processor reports no ``batchItemFailures`` in a redrive, so any that appear were added
        # by the user's function.
        if isinstance(response, Mapping) and response.get("batchItemFailures"):
            return FunctionError("the function reported it in batchItemFailures")
        return None

    def _send_one_at_a_time(self, lane: list[int], *, was_sent_alone: bool) -> None:
        if was_sent_alone:
            self._results[lane[0]] = FunctionError("the function did not pass it to the processor")
            return
        for index in lane:
            if self._may_start():
                self._send([index])
            if not is_settled(self._results, index):
                return

    def _bisect_failure(self, indexes: list[int]) -> None:
        """Retry the records of a failed function call in halves, to isolate the bad record.

        That record then blocks no other key. The records are split by key first, and then within a
        key.
        """
        lanes = self._group_by_key(indexes)
        middle = sum(map(len, lanes[: len(lanes) // 2])) or len(indexes) // 2
        ordered = [index for lane in lanes for index in lane]
        first_half = set(ordered[:middle])
        self._send([index for index in indexes if index in first_half])
        if self._may_start() and (len(lanes) > 1 or is_settled(self._results, ordered[middle - 1])):
            self._send([index for index in indexes if index not in first_half])

    def _group_by_key(self, indexes: list[int]) -> list[list[int]]:
        lanes = defaultdict(list)
        for index in indexes:
            lanes[self._claimed[index].order_key].append(index)
        return list(lanes.values())


def _may_drop(policies: Policies, error: Exception) -> bool:
    return policies.judge(error, 1, 0.0, last=True).action is Action.DROP


def _create_function_error(reason: str, cause: BaseException | None) -> FunctionError:
    error = FunctionError(reason)
    error.__cause__ = cause
    return error
