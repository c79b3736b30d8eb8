"""Tests that a local run collects its samples whatever the app's log level and payloads."""

from dataclasses import replace
from functools import partial

import pytest

from shardlane_lab.aws.template import read_assembly
from shardlane_lab.cli.experiments import play
from shardlane_lab.experiment.file import Experiment
from shardlane_lab.experiment.local import LocalRun, wire
from shardlane_lab.experiment.record import Journal

VARIABLE = "POWERTOOLS_LOG_LEVEL"
EXPERIMENT = Experiment(
    name="quiet",
    title="Quiet functions",
    seconds=1,
    load={"rate_per_s": 5},
    consumers=[{"kind": "lambda-standard"}, {"kind": "lambda-efo", "count": 2}],
)


def read_with_level(assembly, level, **variables):
    template = read_assembly(assembly)
    functions = (
        replace(function, environment={**function.environment, VARIABLE: level, **variables})
        for function in template.functions
    )
    return replace(template, functions=tuple(functions))


@pytest.mark.parametrize(
    ("configured", "used"),
    [("DEBUG", "DEBUG"), ("WARNING", "INFO"), ("ERROR", "INFO"), ("CRITICAL", "INFO")],
)
def test_only_a_level_above_info_is_changed(assembly, configured, used):
    wired, consumers = wire(EXPERIMENT, read_with_level(assembly, configured))
    assert {wired.function(each.function).environment[VARIABLE] for each in consumers} == {used}


@pytest.mark.long("it runs the functions on the local stack")
def test_no_record_is_missing_with_the_level_warning_and_any_payload(assembly, tmp_path):
    world = partial(LocalRun, template=read_with_level(assembly, "WARNING", PAYLOADS="any"))
    run = play(Journal(tmp_path), EXPERIMENT, world)
    expected = {(label, seq) for label, _ in EXPERIMENT.labels() for seq in range(5)}
    assert {(sample.label, sample.seq) for sample in run.samples} == expected
