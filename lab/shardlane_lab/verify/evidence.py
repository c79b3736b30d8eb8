"""What a verification sent and observed. The checks read nothing else."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass, field, fields
from typing import Any, NamedTuple

from shardlane_lab.verify.aggregate import PARTS
from shardlane_lab.verify.plan import STOP_FAN_OUT, Plan

Event = dict[str, Any]
"""A log line of ``functions/verification``."""


class Sent(NamedTuple):
    key: str
    faults: dict[str, str]
    """The fault that the record triggers in each consumer, by the consumer's label."""


class Transition(NamedTuple):
    at_ms: float
    alarm: str
    """The consumer and the alarm's short name, such as ``Stop-dead``."""
    state: str


@dataclass(frozen=True, kw_only=True)
class Delivery:
    """One invocation of the verification function."""

    request: str
    started_ns: int
    ended_ns: int
    """The time of its last log line."""
    source: str
    records: list[int]
    event_id: str
    environment: str
    process: str
    notes: int
    remaining_ms: int
    last_event: str
    """``end`` if the function returned, ``hang`` or ``crash`` if a record prevented that."""
    reported: int | None = None
    """The number of the record that the partial batch response reported as failed."""
    error: str = ""
    entry_count: int = 0
    """The number of entries in the Lambda event. An aggregate that Lambda did not unpack is one
    entry, but several ``records``."""
    field_names: list[str] = field(default_factory=list)
    differing_fields: list[str] = field(default_factory=list)
    """The fields whose value is not the same in every entry."""
    source_arn: str = ""


@dataclass(kw_only=True)
class Evidence:
    on_aws: bool
    plan: Plan
    started_ms: dict[str, float] = field(default_factory=dict)
    """When each step of the scenario began."""
    finished: set[str] = field(default_factory=set)
    """The steps that ran to their end."""
    deploy_error: str = ""
    sent: list[Sent] = field(default_factory=list)
    """The records that were sent. A record's number is its index in this list."""
    sent_while_disabled: list[int] = field(default_factory=list)
    """The numbers of the records that were sent while the mappings were disabled. They are not in
    ``sent``, so only the resume check expects them."""
    deliveries_before_resume: dict[str, int] = field(default_factory=dict)
    lines: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    """The log of each consumer."""
    parked: dict[str, dict[str, str]] = field(default_factory=lambda: defaultdict(dict))
    """For each consumer, the error class of every key that was seen in its parking lot."""
    still_parked: dict[str, int] = field(default_factory=dict)
    resent: dict[str, tuple[int, str]] = field(default_factory=dict)
    """The last exit code and the output of ``shardlane redrive --from-sqs``."""
    metrics: dict[str, bool] = field(default_factory=dict)
    """Whether each metric of the dashboards and alarms has data."""
    dashboard_messages: list[str] = field(default_factory=list)
    transitions: list[Transition] = field(default_factory=list)

    def with_fault(self, label: str, fault: str) -> list[int]:
        return [seq for seq, record in enumerate(self.sent) if record.faults.get(label) == fault]

    def events(self, label: str) -> list[Event]:
        events = (json.loads(line) for line in self.lines[label] if line.startswith('{"probe": '))
        return sorted(events, key=lambda event: event["at_ns"])

    def handled(self, label: str) -> dict[int, str]:
        """Maps each handled record's number to the source of the invocation that first handled it,
        such as ``mapping`` or ``schedule``. The entries are in the order of handling."""
        source_by_seq: dict[int, str] = {}
        for event in self.events(label):
            if event["probe"] == "handled" and event["seq"] < len(self.sent):
                source_by_seq.setdefault(event["seq"], event["source"])
        return source_by_seq

    def handled_parts(self) -> list[int]:
        """Returns the aggregate's parts in the order in which they were first handled. Only
        deliveries by the mapping count, because a part that was resent by a redrive would hide that
        the mapping had skipped it."""
        successes = (
            event["seq"]
            for event in self.events(STOP_FAN_OUT)
            if event["probe"] == "handled" and event["source"] == "mapping"
        )
        return [seq for seq in dict.fromkeys(successes) if seq in PARTS]

    def delivered_after_resume(self, label: str) -> set[int]:
        deliveries = self.deliveries(label)[self.deliveries_before_resume[label] :]
        return {seq for delivery in deliveries for seq in delivery.records}

    def deliveries(self, label: str, source: str = "mapping") -> list[Delivery]:
        invocations: dict[str, Event] = defaultdict(dict)
        for event in self.events(label):
            if event["source"] == source and event["probe"] != "handled":
                invocations[event["invocation"]].setdefault("started_ns", event["at_ns"])
                end_fields = {"last_event": event["probe"], "ended_ns": event["at_ns"]}
                invocations[event["invocation"]] |= event | end_fields
        names = {member.name for member in fields(Delivery)}
        return [
            Delivery(**{name: invocation[name] for name in names & invocation.keys()})
            for invocation in invocations.values()
            if "request" in invocation  # Skip an invocation until its first log line arrives.
        ]
