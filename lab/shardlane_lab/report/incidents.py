"""Presents the results of simulated incidents."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path

from shardlane_lab.incidents.large import RECORDS_PER_SHARD_AND_S, LargeIncident
from shardlane_lab.incidents.play import (
    DELAYED_S,
    MAX_CATCH_UP_S,
    MAX_LAG_S,
    IncidentResult,
    LargeResult,
    SinkResult,
)
from shardlane_lab.incidents.scenarios import Incident
from shardlane_lab.incidents.simulation import BISECT_RETRIES
from shardlane_lab.incidents.struggling import OVERDUE_S, SinkIncident
from shardlane_lab.report.tables import Group, Row, Table, cells
from shardlane_lab.report.words import count_text

Results = dict[str, dict[str, IncidentResult]]
"""The results, keyed by incident name and then by consumer."""
SinkResults = dict[str, dict[str, SinkResult]]
LargeResults = dict[str, dict[str, LargeResult]]


def incident_table(incidents: Mapping[str, Incident], results: Results) -> Table:
    groups = [
        Group(
            f"{_format_title(incident)}; fixed after {_format_duration(incident.fixed_s)}",
            f"{name}, {incident.records_per_s} records/s",
            [_build_incident_row(label, result) for label, result in results[name].items()],
        )
        for name, incident in incidents.items()
    ]
    return Table(
        name="incidents",
        title="Simulated incidents",
        columns=(
            *("consumer", "healthy keys wait", "delayed", "recovery", "parked keys"),
            *("discarded", "duplicates", "out of order"),
        ),
        groups=groups,
        note="Waits and parked keys are maximums. Delayed is the share of healthy records that "
        f"waited for more than {DELAYED_S} s. Recovery is the time from the fix until no "
        "recoverable record is waiting. Powertools retries without limit; with bisect, the mapping "
        f"discards records to a queue after {BISECT_RETRIES} retries.",
    )


def sink_table(incidents: Mapping[str, SinkIncident], results: SinkResults) -> Table:
    groups = [
        Group(
            _format_title(incident),
            f"{name}, {incident.records_per_s} records/s",
            [_build_sink_row(label, result) for label, result in results[name].items()],
        )
        for name, incident in incidents.items()
    ]
    return Table(
        name="sinks",
        title="Sinks that throttle or fail now and then",
        columns=(
            *("consumer", "longest wait", "overdue", "parked keys"),
            *("sent per record", "duplicates", "out of order"),
        ),
        groups=groups,
        note=f"Overdue records have waited for more than {_format_duration(OVERDUE_S)} when the "
        "run ends. Waits do not include the keys of a dead tenant.",
    )


def large_table(incidents: Mapping[str, LargeIncident], results: LargeResults) -> Table:
    groups = [
        Group(
            f"{_format_title(incident)}; fixed after {_format_duration(incident.fault_s)}",
            f"{name}, {RECORDS_PER_SHARD_AND_S} records/s per shard",
            [_build_large_row(label, result) for label, result in results[name].items()],
        )
        for name, incident in incidents.items()
    ]
    return Table(
        name="large-streams",
        title="Large streams",
        columns=(
            *("consumer", "caught up", "delayed", "parked keys", "retries"),
            *("lost", "duplicates", "out of order"),
        ),
        groups=groups,
        note=f"Caught up is the time from the fix until no shard is more than {MAX_LAG_S} s "
        "behind. Delayed is the share of the fault's healthy records that waited for more than "
        f"{DELAYED_S} s. Parked keys and the mapping's retries of one batch are maximums.",
    )


def write_incidents(
    folder: Path, results: Results, sinks: SinkResults, large: LargeResults, seed: int
) -> Path:
    path = folder / "incidents.json"
    content = {"seed": seed, "incidents": results, "sinks": sinks, "large_streams": large}
    text = json.dumps(content, default=asdict, indent=2)
    path.write_text(text + "\n", encoding="utf-8")
    return path


def _format_title(incident: Incident | SinkIncident | LargeIncident) -> str:
    parts = [incident.title]
    if incident.shards > 1:
        parts.append(f"{incident.shards} shards")
    if isinstance(incident, Incident) and incident.environments > 1:
        parts.append(f"{incident.environments} environments")
    if isinstance(incident, LargeIncident):
        keys = "unique" if incident.unique_keys else "recurring"
        parts.append(f"{keys} keys, {'new' if incident.new_environments else 'warm'} environments")
    return "; ".join(parts)


def _build_incident_row(label: str, result: IncidentResult) -> Row:
    wait = "n/a" if result.healthy_wait_s is None else _format_duration(result.healthy_wait_s)
    if result.recovery_s is None:
        wait, recovery = wait if wait == "n/a" else f"≥ {wait}", "blocked"
    else:
        recovery = _format_duration(result.recovery_s)
    counts = (result.max_parked_keys, result.discarded, result.duplicates, result.out_of_order)
    return cells(
        label, wait, _format_percent(result.delayed_share), recovery, *map(count_text, counts)
    )


def _build_large_row(label: str, result: LargeResult) -> Row:
    return cells(
        label,
        f"over {MAX_CATCH_UP_S} s" if result.catch_up_s is None else f"{result.catch_up_s} s",
        _format_percent(result.delayed_share),
        *map(count_text, (result.max_parked_keys, result.max_retries_used, result.lost)),
        *map(count_text, (result.duplicates, result.out_of_order)),
    )


def _build_sink_row(label: str, result: SinkResult) -> Row:
    return cells(
        label,
        f"{'≥ ' if result.overdue else ''}{_format_duration(result.longest_wait_s)}",
        *map(count_text, (result.overdue, result.max_parked_keys)),
        f"{result.sent / result.records:.1f}",
        *map(count_text, (result.duplicates, result.out_of_order)),
    )


def _format_percent(share: float | None) -> str:
    if share is None:
        return "n/a"
    return "< 0.1%" if 0 < share < 0.001 else f"{share:.{1 if 0 < share < 0.1 else 0}%}"


def _format_duration(seconds: float) -> str:
    if seconds >= 180:
        return f"{seconds / 60:.0f} min"
    return f"{seconds:.{1 if seconds < 10 else 0}f} s"
