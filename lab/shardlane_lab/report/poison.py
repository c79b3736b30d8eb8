"""The comparison of failure policies for one failing key."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import get_args

from pydantic import TypeAdapter, ValidationError

from shardlane.support.tracebacks import summarize_validation_error
from shardlane_cli.common.files import read_json
from shardlane_lab.experiment.poison import (
    REMEDY_RETRIES,
    PoisonRun,
    PoisonSetting,
    Policy,
    run_poison,
)
from shardlane_lab.report.tables import Group, Table, cells
from shardlane_lab.report.words import count_text, duration_text, ms_text

POISON = "poison.json"
"""The name of the file that stores a comparison. Like a run, a comparison has its own folder."""

SCHEMA = 2

SHORT = PoisonSetting(keys=500, records_per_s=60, seconds=80.0, poison_from_s=10.0, fixed_s=50.0)
"""The scenario of the demo and the README, which takes a few seconds to simulate."""

HELD_UP_MS = 5_000.0
"""A key counts as delayed if one of its records is handled this long after its arrival."""

MOST_DOTS = 1_500
"""The maximum number of the healthy keys' records to plot. All of the poison key's are plotted."""

Dot = tuple[float, float]
"""A record's arrival time in seconds and its delay in milliseconds."""

NAMES: dict[Policy, str] = {
    "none": "No failure",
    "park": "shardlane, park",
    "stop": "shardlane, stop",
    "powertools": "Powertools",
    "remedy": "Powertools + bisect",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyFigures:
    """The results of one policy. All policies receive the same records."""

    policy: Policy
    keys: int
    """The number of keys that had at least one record."""
    held_up: int
    """The number of keys, including the poison key, with a delay of ``HELD_UP_MS`` or more."""
    p50_ms: float
    p99_ms: float
    max_ms: float
    """The longest delay. Like ``p50_ms`` and ``p99_ms``, it excludes the poison key."""
    poison_max_ms: float
    inversions: int
    """How often a record started before an earlier record of its key had been handled."""
    given_up: int = 0
    """Records that went to the on-failure destination and were never handled."""
    duplicates: int | None = None
    """Successful handler calls beyond each record's first. None if an older file lacks it."""
    repeated: int | None = None
    """The number of healthy keys' records that succeeded more than once."""
    most_effects: int | None = None
    """The largest number of times that a healthy key's record succeeded."""
    dots: tuple[Dot, ...]
    poison_dots: tuple[Dot, ...]

    @property
    def keys_held_up(self) -> str:
        """The delayed keys as text, such as ``1 of 500`` or ``all 500``."""
        if self.held_up == self.keys:
            return f"all {count_text(self.keys)}"
        return f"{count_text(self.held_up)} of {count_text(self.keys)}"

    @property
    def caption(self) -> str:
        times = f"p50 {duration_text(self.p50_ms)}, p99 {duration_text(self.p99_ms)}"
        return f"{self.keys_held_up} keys delayed; healthy keys: {times}"


@dataclass(frozen=True, slots=True, kw_only=True)
class PoisonFigures:
    seed: int
    setting: PoisonSetting
    policies: tuple[PolicyFigures, ...]
    """The results of each policy, starting with the baseline that has no failing key."""


def poison_figures(
    setting: PoisonSetting = SHORT,
    *,
    seed: int = 1,
    on_policy: Callable[[Policy], object] = lambda _: None,
) -> PoisonFigures:
    """Runs every policy, and calls ``on_policy`` before each."""
    results = []
    for policy in get_args(Policy):
        on_policy(policy)
        results.append(policy_figures(run_poison(policy, seed=seed, setting=setting)))
    return PoisonFigures(seed=seed, setting=setting, policies=tuple(results))


def policy_figures(run: PoisonRun) -> PolicyFigures:
    worst_ms = [max(delays) for delays in run.delays_ms.values()]
    dots = {
        is_poison: [
            (round(record.arrival_s, 2), round(record.delay_ms, 1))
            for record in run.records
            if record.delay_ms is not None and (record.key == run.poison_key) is is_poison
        ]
        for is_poison in (False, True)
    }
    return PolicyFigures(
        policy=run.policy,
        keys=len({record.key for record in run.records}),
        held_up=sum(delay_ms >= HELD_UP_MS for delay_ms in worst_ms),
        p50_ms=run.others_delay_ms(50),
        p99_ms=run.others_delay_ms(99),
        max_ms=run.others_delay_ms(100),
        poison_max_ms=max(run.delays_ms.get(run.poison_key, ()), default=0.0),
        inversions=run.inversions,
        given_up=sum(record.done_s is None for record in run.records),
        duplicates=run.duplicates,
        repeated=sum(record.effects > 1 for record in run.others),
        most_effects=max(record.effects for record in run.others),
        dots=tuple(_sample_dots(dots[False])),
        poison_dots=tuple(dots[True]),
    )


def _sample_dots(dots: Sequence[Dot]) -> Sequence[Dot]:
    """Returns a deterministic random sample of the dots, in order of arrival."""
    return dots if len(dots) <= MOST_DOTS else sorted(random.Random(0).sample(dots, MOST_DOTS))


# --- the file ---------------------------------------------------------------------------------


def write_poison(folder: Path, figures: PoisonFigures) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    text = json.dumps({"schema": SCHEMA, **asdict(figures)}, separators=(",", ":"))
    (folder / POISON).write_text(text + "\n", encoding="utf-8")


def holds_poison(folder: Path) -> bool:
    return (folder / POISON).is_file()


def read_poison(folder: Path) -> PoisonFigures:
    """Read a file of any released schema. Raises ``InputError`` or ``ValueError`` if invalid."""
    path = folder / POISON
    values = read_json(path)
    if not isinstance(values, dict) or values.get("schema") not in (1, SCHEMA):
        raise ValueError(f"{path} is not a poison comparison: schema must be 1 or {SCHEMA}")
    try:
        figures = TypeAdapter(PoisonFigures).validate_python(values)
    except ValidationError as error:
        raise ValueError(
            f"{path} is not a poison comparison: {summarize_validation_error(error)}"
        ) from None
    if missing := {"none", "park", "powertools"} - {result.policy for result in figures.policies}:
        raise ValueError(f"{path} is not a poison comparison: policies lacks {sorted(missing)}")
    return figures


# --- the text ---------------------------------------------------------------------------------


def poison_finding(figures: PoisonFigures) -> str:
    results = {result.policy: result for result in figures.policies}
    return (
        f"In a simulation, one failing key delayed {results['park'].keys_held_up} keys with "
        f"the shardlane park policy and {count_text(results['powertools'].held_up)} "
        "with Powertools."
    )


def poison_harm(figures: PoisonFigures) -> str:
    results = {result.policy: result for result in figures.policies}
    powertools, park = results["powertools"], results["park"]
    if powertools.repeated is None:
        return (
            f"Powertools caused {_format_count(powertools.duplicates)} duplicates; "
            f"the park policy caused {_format_count(park.duplicates)}."
        )
    return (
        f"Powertools processed {_format_count(powertools.repeated)} healthy records more than once "
        f"(up to {powertools.most_effects} times); "
        f"the park policy repeated {_format_count(park.repeated)}."
    )


def poison_conditions(figures: PoisonFigures) -> str:
    setting = figures.setting
    return (
        f"One shard receives {setting.records_per_s} records per second for {setting.seconds:g} s, "
        f"spread over {count_text(setting.keys)} keys. The records of one key fail from "
        f"{setting.poison_from_s:g} s until the fix at {setting.fixed_s:g} s. {MAPPING}"
    )


MAPPING = (
    "The mapping retries without limit; with bisect, it discards records to a queue after "
    f"{REMEDY_RETRIES} retries."
)


def poison_table(figures: PoisonFigures) -> Table:
    has_total = figures.policies[0].duplicates is not None
    rows = [
        cells(
            NAMES[result.policy],
            f"{count_text(result.held_up)} of {count_text(result.keys)}",
            ms_text(result.p99_ms),
            _format_count(result.duplicates if has_total else result.repeated),
            *map(count_text, (result.given_up, result.inversions)),
        )
        for result in figures.policies
    ]
    return Table(
        name="poison",
        title="Effect of one failing key on the other keys",
        columns=(
            *("consumer", f"keys delayed ≥ {HELD_UP_MS / 1000:.0f} s", "healthy p99 ms"),
            *("duplicates" if has_total else "repeated records", "discarded", "out of order"),
        ),
        groups=[Group("", "", rows)],
        note="The real processors run against a simulated event source mapping in virtual time.",
    )


def _format_count(value: int | None) -> str:
    return "n/a" if value is None else count_text(value)
