"""Tracks which of a trial's records are acknowledged and not parked."""

from __future__ import annotations

import base64
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from shardlane.parking.records import Parked, compute_digest


class EntryId(NamedTuple):
    """Identifies a delivered entry. The parts of an aggregate share their sequence number."""

    sequence_number: str
    partition_key: str
    digest: str


class HandledRecords:
    """The payloads that ``MappingTrial.handled`` returns."""

    def __init__(self) -> None:
        self.texts: list[str] = []
        self._delivered: dict[str, dict[EntryId, str]] = {}
        """The payload of every delivered entry, grouped by sequence number."""
        self._parked: list[EntryId] = []
        self._changed_numbers: set[str] = set()
        """The sequence numbers of the parked records that the function unpacked or changed. Every
        entry with such a number counts as parked."""

    def add_delivered(self, entries: Iterable[Mapping[str, Any]]) -> list[EntryId]:
        """Stores the payloads of an event's entries, and returns their IDs."""
        ids = []
        for entry in entries:
            kinesis = entry["kinesis"]
            number, data = kinesis["sequenceNumber"], base64.b64decode(kinesis["data"])
            ids.append(EntryId(number, kinesis.get("partitionKey", ""), compute_digest(data)))
            self._delivered.setdefault(number, {})[ids[-1]] = data.decode(errors="replace")
        return ids

    def acknowledge(self, ids: Sequence[EntryId]) -> None:
        """Counts the entries that are not parked as handled. If only some of an aggregate's
        identical parts are parked, the earlier ones count as handled."""
        remaining = Counter(ids) - Counter(self._parked)
        for entry_id in ids:
            if remaining[entry_id] and entry_id.sequence_number not in self._changed_numbers:
                remaining[entry_id] -= 1
                self.texts.append(self._delivered[entry_id.sequence_number][entry_id])

    def set_parked(self, records: Iterable[Parked]) -> None:
        """Replaces the parked entries, and counts those that have left the lot as handled."""
        previous_ids, self._parked = self._parked, []
        self._changed_numbers.clear()
        for record in records:
            number = record.sequence_number
            key = record.key if record.partition_key is None else record.partition_key
            entry_id = EntryId(number, key, record.delivered_digest)
            payloads = self._delivered.get(number, {})
            if entry_id in payloads:
                self._parked.append(entry_id)
            elif number not in self._changed_numbers:
                self._changed_numbers.add(number)
                self._parked += payloads
        self.acknowledge(previous_ids)
