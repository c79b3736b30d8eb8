"""Presents the results of simulated incidents."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

from shardlane_lab.incidents.play import IncidentResult, SinkResult
from shardlane_lab.incidents.scenarios import INCIDENTS, Incident
from shardlane_lab.incidents.simulation import BISECT_RETRIES
from shardlane_lab.incidents.struggling import OVERDUE_S, SINK_INCIDENTS, SinkIncident
from shardlane_lab.report.tables import Group, Row, Table, cells
from shardlane_lab.report.words import count_text

Results = dict[str, dict[str, IncidentResult]]
"""By incident name, then by consumer."""
SinkResults = dict[str, dict[str, SinkResult]]


def incident_table(results: Results, shards: int | None = None) -> Table:
    groups = [
        Group(
            f"{_title(INCIDENTS[name], shards)}; fixed after {_duration(INCIDENTS[name].fixed_s)}",
            f"{name}, {INCIDENTS[name].records_per_s} records/s",
            [_row(label, result) for label, result in by_consumer.items()],
        )
        for name, by_consumer in results.items()
    ]
    return Table(
        name="incidents",
        title="Simulated incidents",
        columns=(
            *("consumer", "healthy keys wait", "recovery", "parked keys"),
            *("discarded", "duplicates", "out of order"),
        ),
        groups=groups,
        note="Waits and parked keys are maximums. Recovery is the time from the fix until no "
        "recoverable record is waiting. Powertools retries without limit; with bisect, the mapping "
        f"discards records to a queue after {BISECT_RETRIES} retries.",
    )


def sink_table(results: SinkResults, shards: int | None = None) -> Table:
    groups = [
        Group(
            _title(SINK_INCIDENTS[name], shards),
            f"{name}, {SINK_INCIDENTS[name].records_per_s} records/s",
            [_sink_row(label, result) for label, result in by_consumer.items()],
        )
        for name, by_consumer in results.items()
    ]
    return Table(
        name="sinks",
        title="Sinks that throttle or fail now and then",
        columns=(
            *("consumer", "longest wait", "overdue", "parked keys"),
            *("sent per record", "duplicates", "out of order"),
        ),
        groups=groups,
        note=f"Overdue records have waited for more than {_duration(OVERDUE_S)} when the run ends. "
        "Waits do not include the keys of a dead tenant.",
    )


def write_incidents(folder: Path, results: Results, sinks: SinkResults, seed: int) -> Path:
    path = folder / "incidents.json"
    content = {"seed": seed, "incidents": results, "sinks": sinks}
    text = json.dumps(content, default=asdict, indent=2)
    path.write_text(text + "\n", encoding="utf-8")
    return path


def _title(incident: Incident | SinkIncident, shards: int | None) -> str:
    shards = shards or incident.shards
    return f"{incident.title}; {shards} shards" if shards > 1 else incident.title


def _row(label: str, result: IncidentResult) -> Row:
    wait = "n/a" if result.healthy_wait_s is None else _duration(result.healthy_wait_s)
    if result.recovery_s is None:
        wait, recovery = wait if wait == "n/a" else f"≥ {wait}", "blocked"
    else:
        recovery = _duration(result.recovery_s)
    counts = (result.max_parked_keys, result.discarded, result.duplicates, result.out_of_order)
    return cells(label, wait, recovery, *map(count_text, counts))


def _sink_row(label: str, result: SinkResult) -> Row:
    return cells(
        label,
        f"{'≥ ' if result.overdue else ''}{_duration(result.longest_wait_s)}",
        *map(count_text, (result.overdue, result.max_parked_keys)),
        f"{result.sent / result.records:.1f}",
        *map(count_text, (result.duplicates, result.out_of_order)),
    )


def _duration(seconds: float) -> str:
    if seconds >= 180:
        return f"{seconds / 60:.0f} min"
    return f"{seconds:.{1 if seconds < 10 else 0}f} s"
