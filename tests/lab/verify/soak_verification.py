"""The whole verification on the local stack, and on local stacks that break its assumptions."""

import re
from dataclasses import replace

import pytest

from shardlane_lab.aws import mapping, sandbox
from shardlane_lab.aws.functions import LocalFunction
from shardlane_lab.aws.mapping_config import Undocumented
from shardlane_lab.aws.template import read_assembly
from shardlane_lab.cli.main import main
from shardlane_lab.verify.checks import ONLY_AWS
from shardlane_lab.verify.plan import PARK, PARK_FAN_OUT, STOP, STOP_FAN_OUT
from shardlane_lab.verify.report import PASSED, report, statuses
from tests.lab.verify.runs import NAME, SHORT, failed, resume_at_last_part, run, synthesized

IMPATIENT = replace(SHORT, max_wait_s=70)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return synthesized(tmp_path_factory.mktemp("verification"))


def with_mappings(template, *labels, enabled=True, **config):
    functions = {f"{NAME}-{label}" for label in labels}
    mappings = [
        replace(each, enabled=enabled, config=replace(each.config, **config))
        if each.function in functions
        else each
        for each in template.mappings
    ]
    return replace(template, mappings=tuple(mappings))


def judged(folder, template, plan=IMPATIENT):
    evidence = run(folder, plan, template)
    print(report("", evidence, [], ""))
    return evidence


def test_the_command_checks_everything_that_does_not_need_aws(tmp_path):
    assert main(["verify", "--out", str(tmp_path)]) == 0
    text = " ".join((tmp_path / "report.txt").read_text("utf-8").split())
    assert "9 passed, 0 failed, 4 partly checked, 1 not checked" in text
    assert len(re.findall("- not checked", text)) == text.count(ONLY_AWS) + 1 == 5
    assert "not checked: A response that advances restores the used retries" in text


def test_a_mapping_that_does_not_deliver_ends_the_run(folder):
    template = with_mappings(read_assembly(folder), STOP_FAN_OUT, enabled=False)
    evidence = judged(folder, template, replace(SHORT, max_wait_s=10))
    assert failed(evidence) == {"deploy"}
    assert evidence.finished == {"start"}


def test_services_that_behave_differently_fail_only_their_checks(folder, monkeypatch):
    template = read_assembly(folder)
    for each in template.schedules:
        each.target["InputTransformer"]["InputPathsMap"].clear()
    no_restart = Undocumented(progress_restarts_retries=False)
    template = with_mappings(template, STOP, undocumented=no_restart)
    everyone = (PARK, PARK_FAN_OUT, STOP, STOP_FAN_OUT)
    template = with_mappings(template, *everyone, event_count_metrics=False)
    mappings = [replace(x, on_failure=None) if x.consumer else x for x in template.mappings]
    new_sandbox, ended = LocalFunction._create_sandbox, sandbox.ended
    monkeypatch.setattr(LocalFunction, "_create_sandbox", lambda self, **_: new_sandbox(self))
    monkeypatch.setattr(sandbox, "ended", lambda *x: ended("Runtime.ExitError", "exited", x[-1]))

    evidence = judged(folder, replace(template, mappings=tuple(mappings)))
    expected = {"schedule", "retries", "timeout", "environment", "on-failure", "metrics"}
    assert failed(evidence) == expected
    assert statuses(evidence)["parking"] == PASSED


def test_mappings_that_lose_records_fail_the_checks_for_loss(folder):
    template = with_mappings(read_assembly(folder), PARK, maximum_retry_attempts=0)
    template = with_mappings(template, PARK, bisect_batch_on_function_error=False)
    template = with_mappings(template, PARK_FAN_OUT, maximum_retry_attempts=0)
    free_split = Undocumented(
        progress_restarts_retries=False, partial_split_is_free=True, first_reported_is_halved=False
    )
    template = with_mappings(template, STOP, STOP_FAN_OUT, undocumented=free_split)
    assert failed(judged(folder, template)) >= {"parking", "recovery", "outage", "retries"}


def test_a_mapping_that_skips_parts_fails_only_the_aggregate_check(folder, monkeypatch):
    monkeypatch.setattr(mapping, "handled_count", resume_at_last_part)
    assert failed(judged(folder, read_assembly(folder))) == {"aggregate"}


def test_alarms_without_their_metrics_and_crashes_without_bisecting_fail(tmp_path):
    plan = replace(IMPATIENT, is_short=False, idle_s=360)
    template = read_assembly(synthesized(tmp_path, plan))
    template = with_mappings(template, PARK, PARK_FAN_OUT, event_count_metrics=False)
    template = with_mappings(
        template, PARK, bisect_batch_on_function_error=False, maximum_batching_window_s=2
    )
    evidence = judged(tmp_path, template, plan)
    assert failed(evidence) >= {"alarms", "recovery"}
    assert ("Park-dead", "ALARM") in {each[1:] for each in evidence.transitions}
