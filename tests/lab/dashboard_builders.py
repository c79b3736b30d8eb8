"""Builds small dashboards, alarms and metric data for the tests of the lab's dashboard page."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from shardlane_lab.dashboard import (
    Alarm,
    Dashboard,
    Recorded,
    parse_alarm,
    parse_widgets,
    write_dashboard,
)
from shardlane_lab.metric import Datum, dimensions, per_minute

START_MS = 1_780_000_000_000.0
AGE = ["Own", "Age", "label", "x"]
MOST = {"stat": "Maximum", "period": 60, "label": "age", "id": "m1"}


def recorded(*by_minute: Sequence[float]) -> Recorded:
    """Return data for the ``AGE`` metric. Each argument has the values of one minute."""
    data = [
        Datum("Own", "Age", dimensions(label="x"), value, START_MS + minute * 60_000)
        for minute, values in enumerate(by_minute)
        for value in values
    ]
    return Recorded(rows=per_minute(data, START_MS), start_ms=START_MS, minutes=len(by_minute))


def dashboard(*widgets: dict[str, Any], alarms: tuple[Alarm, ...] = ()) -> Dashboard:
    return Dashboard(
        name="by-hand", widgets=parse_widgets(json.dumps({"widgets": widgets})), alarms=alarms
    )


def graph(*metrics: Sequence[Any], **place: Any) -> dict[str, Any]:
    return {"type": "metric", **place, "properties": {"title": "A graph", "metrics": metrics}}


def alarm(threshold: float = 100, **rule: Any) -> Alarm:
    """Return an alarm on the ``AGE`` metric. ``rule`` overrides its CloudFormation properties."""
    properties: dict[str, Any] = {
        "MetricName": "Age",
        "Namespace": "Own",
        "Dimensions": [{"Name": "label", "Value": "x"}],
        "Statistic": "Maximum",
        "Period": 60,
        "Threshold": threshold,
        "ComparisonOperator": "GreaterThanThreshold",
        "EvaluationPeriods": 3,
        "DatapointsToAlarm": 2,
    }
    return parse_alarm("late", properties | rule)


def rendered(tmp_path, shown, metrics):
    write_dashboard(shown, metrics, tmp_path / "page.html", source="a test")
    return (tmp_path / "page.html").read_text(encoding="utf-8")
