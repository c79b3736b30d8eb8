"""Groups the parked records of a redrive into events that look like Lambda's Kinesis events."""

from __future__ import annotations

import heapq
import json
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from shardlane.batch.events.records import get_metadata
from shardlane.batch.events.source import SOURCE_FIELD, copy_with_kinesis
from shardlane.policy import Drop
from shardlane.record import Record, get_stream_sort_key

MAX_EVENT_BYTES = 6_000_000
"""Lambda's payload limit of 6 MB."""
_METADATA_BYTES = 128
"""The bytes reserved for the metadata that a redrive adds to each entry of an event."""

ClaimResults = dict[int, Exception | None]
"""Maps each redriven record's index to its error, or to None for a success. Records that were not
started are absent."""
_KeyQueue = tuple[tuple[int, int], deque[int]]
"""The stream position of a key's next record, and the indexes of its remaining records."""


@contextmanager
def releasing(results: ClaimResults) -> Iterator[ClaimResults]:
    """Yield ``results``, and empty them after the block, which must pass them on.

    An error's traceback refers to the variables of all the handler's callers. Results in such a
    variable would therefore keep the failed calls alive until the cycle collector runs. Emptying
    them cannot delete a record, because a record without a result stays parked.
    """
    try:
        yield results
    finally:
        results.clear()


def split_into_events(
    claimed: Sequence[Record], results: ClaimResults, batch_size: int, may_start: Callable[[], bool]
) -> Iterator[list[int]]:
    """Yield the indexes of each event's records, in stream order.

    The caller updates ``results`` before it requests the next event. After a key's first unsettled
    record, its later records are omitted. An event comes from one stream and has at most
    ``batch_size`` Kinesis records, each of which can be an aggregate.
    """
    by_key: dict[str, deque[int]] = defaultdict(deque)
    for index, record in enumerate(claimed):
        by_key[record.order_key].append(index)
    heap = sorted((get_stream_sort_key(claimed[lane[0]]), lane) for lane in by_key.values())
    ended: set[str] = set()
    while event := _take_next_event(claimed, heap, ended, batch_size):
        yield event
        if not (heap and may_start()):
            return
        ended.update(claimed[index].order_key for index in event if not is_settled(results, index))


def _take_next_event(
    claimed: Sequence[Record], heap: list[_KeyQueue], ended: set[str], batch_size: int
) -> list[int]:
    event: list[int] = []
    numbers: set[str] = set()
    other_sources: list[_KeyQueue] = []
    size_bytes = 0
    while heap:
        lane = heap[0][1]
        record = claimed[lane[0]]
        if record.order_key in ended:
            heapq.heappop(heap)
            continue
        if event and _get_source_arn(record) != _get_source_arn(claimed[event[0]]):
            other_sources.append(heapq.heappop(heap))
            continue
        size_bytes += _estimate_entry_bytes(
            record, is_first_part=record.sequence_number not in numbers
        )
        numbers.add(record.sequence_number)
        if event and (len(numbers) > batch_size or size_bytes > MAX_EVENT_BYTES):
            break
        heapq.heappop(heap)
        event.append(lane.popleft())
        if lane:
            heapq.heappush(heap, (get_stream_sort_key(claimed[lane[0]]), lane))
    for waiting in other_sources:
        heapq.heappush(heap, waiting)
    return event


def _get_source_arn(record: Record) -> object:
    return record.source_arn or record.to_event().get("eventSourceARN")


def _estimate_entry_bytes(record: Record, *, is_first_part: bool) -> int:
    entry = record.to_event()
    if (original := get_metadata(entry).get(SOURCE_FIELD)) is not None:
        if not is_first_part:
            # An event contains a split record only once, and its size was counted with the first
            # part.
            return 0
        entry = copy_with_kinesis(entry, original)
    return len(json.dumps(entry)) + _METADATA_BYTES


def is_settled(results: ClaimResults, index: int) -> bool:
    return index in results and (results[index] is None or isinstance(results[index], Drop))
