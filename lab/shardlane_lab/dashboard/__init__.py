"""Previews the CloudWatch dashboard of a CDK app with local metrics.

The format is described in "Dashboard body structure and syntax", CloudWatch API Reference. Metric
math is limited to arithmetic. The page marks any widget that it cannot render.
"""

from shardlane_lab.dashboard.definition import (
    Alarm,
    Dashboard,
    Line,
    Widget,
    parse_alarm,
    parse_widgets,
    read_dashboard,
)
from shardlane_lab.dashboard.metrics import Metric, Recorded, local_metrics, run_metrics
from shardlane_lab.dashboard.page import drawn_lines, write_dashboard

__all__ = [
    "Alarm",
    "Dashboard",
    "Line",
    "Metric",
    "Recorded",
    "Widget",
    "drawn_lines",
    "local_metrics",
    "parse_alarm",
    "parse_widgets",
    "read_dashboard",
    "run_metrics",
    "write_dashboard",
]
