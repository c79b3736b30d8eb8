"""The events that an EventBridge rule with a rate expression sends to a function.

Sources: "Schedule expressions using rate or cron" and "Amazon EventBridge input transformation",
Amazon EventBridge User Guide.
"""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from shardlane_lab.aws.intrinsics import Properties, function_name_of
from shardlane_lab.kinesis.account import LOCAL_ACCOUNT, LOCAL_REGION

_UNIT_S = {"minute": 60.0, "hour": 3_600.0, "day": 86_400.0}
_VARIABLE = re.compile(r"<([\w.-]+)>")
_STRING_OR_VARIABLE = re.compile(rf'"(?:[^"\\]|\\.)*"|{_VARIABLE.pattern}')


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleSpec:
    """A function that an EventBridge rule invokes at a fixed rate."""

    function: str
    every_s: float
    target: Properties
    """The rule's target, which may have an ``Input`` or an ``InputTransformer``."""

    @property
    def event(self) -> Mapping[str, Any]:
        """A sample of the events that the function receives."""
        return self.event_at(0)

    def event_at(self, now_ms: float) -> Mapping[str, Any]:
        """Returns the event for an invocation at ``now_ms``. Each call generates a new event ID."""
        event: dict[str, Any] = {
            "version": "0",
            "id": str(uuid.uuid4()),
            "detail-type": "Scheduled Event",
            "source": "aws.events",
            "account": LOCAL_ACCOUNT,
            "time": f"{datetime.fromtimestamp(now_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}",
            "region": LOCAL_REGION,
            "resources": [],
            "detail": {},
        }
        if "Input" in self.target:
            event = json.loads(self.target["Input"])
        elif "InputTransformer" in self.target:
            event = json.loads(_transform(event, self.target["InputTransformer"]))
        return event


def has_rate(rule: Properties) -> bool:
    return str(rule.get("ScheduleExpression")).startswith("rate(")


def schedules_of(rule: Properties) -> Iterator[ScheduleSpec]:
    count, unit = rule["ScheduleExpression"].removeprefix("rate(").rstrip(")").split()
    for target in rule.get("Targets", []):
        yield ScheduleSpec(
            function=function_name_of(target["Arn"]),
            every_s=int(count) * _UNIT_S[unit.rstrip("s")],
            target=target,
        )


def _transform(event: Mapping[str, Any], transformer: Properties) -> str:
    """Fills in an input transformer's template from the event. A variable is inserted as text
    inside a JSON string, and as a JSON value anywhere else."""
    values = {
        name: event.get(path.removeprefix("$."), "")
        for name, path in transformer.get("InputPathsMap", {}).items()
    }

    def substitute(match: re.Match[str]) -> str:
        if match[1] is not None:
            return json.dumps(values.get(match[1]))
        return _VARIABLE.sub(lambda variable: str(values.get(variable[1], variable[0])), match[0])

    return _STRING_OR_VARIABLE.sub(substitute, transformer["InputTemplate"])
