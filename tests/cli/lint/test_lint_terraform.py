"""``lint`` on the plan that OpenTofu made of ``terraform/main.tf``."""

import json
import random
import zipfile
from pathlib import Path

import pytest

from shardlane_cli.main import main

FOLDER = Path(__file__).with_name("terraform")
MAPPING = "aws_lambda_event_source_mapping"
STREAM_ARN = "arn:aws:kinesis:eu-west-1:111122223333:stream/orders"


@pytest.fixture
def plan():
    return json.loads((FOLDER / "plan.json").read_text("utf-8"))


@pytest.fixture
def lint(tmp_path, capsys):
    """Returns the exit code, the unacknowledged rules by resource, and standard error."""

    def run(document):
        path = tmp_path / "plan.json"
        path.write_text(json.dumps(document), "utf-16")
        status = main(["lint", str(path), "--json", "--strict"])
        output, rules = capsys.readouterr(), {}
        for each in json.loads(output.out or "[]"):
            if each["acknowledged"] is None:
                rules.setdefault(each["where"].replace(f"{MAPPING}.", ""), set()).add(each["rule"])
        return status, rules, " ".join(output.err.split())

    return run


def change_of(plan, name):
    return next(each["change"] for each in plan["resource_changes"] if each["name"] == name)


def test_the_policy_of_a_planned_function_is_checked(lint, plan):
    variables = {"FAILURE_POLICY": "park"}
    change_of(plan, "private")["after"]["environment"] = [{"variables": variables}]
    change_of(plan, "careless")["after"]["function_name"] = "private"
    assert "policy-limits" in lint(plan)[1]["careless"]


@pytest.mark.parametrize("blocks", [[], [{"execution_timeout": 900, "retention_period": 7}]])
@pytest.mark.parametrize("name", ["PARKING_TABLE", "OTHER"])
def test_a_planned_durable_function_that_uses_shardlane_gets_a_warning(blocks, name, lint, plan):
    environment = [{"variables": {name: "value"}}]
    change_of(plan, "private")["after"] |= {"durable_config": blocks, "environment": environment}
    expected = bool(blocks) and name == "PARKING_TABLE"
    assert ("durable-function" in lint(plan)[1]["defaults"]) == expected


def test_every_rule_applies_to_a_plan(lint, plan):
    status, rules, notes = lint(plan)
    modules = ('sound["a.b"]', 'sound["c[0]"]', 'sound["d"]', "unknown", "unset")
    assert status == 1
    assert rules == {
        "defaults": {
            "endless-retries",
            "no-partial-responses",
            "latest",
            "log-level",
            "vpc",
            "small-function",
        },
        'optional["unlimited"]': {"endless-retries", "large-records"},
        'optional["limited"]': {"large-records"},
        "careless": {
            "no-on-failure",
            "few-retries",
            "tumbling-window",
            "empty-filter",
            "batch-over-6mb",
            "ignored-settings",
        },
        "module.unset.this": {"endless-retries"},
        ", ".join(["defaults", *(f"module.{each}.this" for each in modules)]): {"too-many-readers"},
        "aws_cloudwatch_metric_alarm.age[0]": {"alarm-without-dimensions"},
        "aws_cloudwatch_metric_alarm.query": {"alarm-without-dimensions"},
    }
    assert notes == (
        f'note: {MAPPING}.optional["limited"]: not checked, unknown until apply: '
        f'maximum_record_age_in_seconds note: {MAPPING}.optional["unlimited"]: not checked, '
        "unknown until apply: maximum_retry_attempts, maximum_record_age_in_seconds "
        f"note: {MAPPING}.queue: skipped because its source ARN belongs to the sqs service note: "
        f"module.unknown.{MAPPING}.this: not checked, unknown until apply: maximum_retry_attempts"
    )


def test_limits_that_each_value_omits_fail_only_a_strict_check(plan, tmp_path, capsys):
    plan["resource_changes"] = [x for x in plan["resource_changes"] if x["name"] == "optional"]
    (path := tmp_path / "plan.json").write_text(json.dumps(plan))
    assert main(["lint", str(path)]) == 0
    assert f'warning: {MAPPING}.optional["unlimited"]: each.value' in capsys.readouterr().out
    assert main(["lint", str(path), "--strict"]) == 1
    assert main(["lint", str(path), "--strict", "--ignore", "endless-retries"]) == 0


def test_a_qualified_name_leads_to_the_function(lint, plan):
    resources = plan["configuration"]["root_module"]["resources"]
    (mapping,) = (each for each in resources if each["name"] == "defaults")
    mapping["expressions"]["function_name"]["references"].append("local.qualifier")
    assert "small-function" in lint(plan)[1]["defaults"]


@pytest.mark.parametrize(
    "before", ["[command]/usr/bin/terraform show -json tfplan\n", "\nAcquiring state lock.\n", "> "]
)
def test_text_before_a_plan_is_named(before, plan, tmp_path, capsys):
    (path := tmp_path / "plan.json").write_text(f"{before}{json.dumps(plan)}\n::debug::exitcode: 0")
    assert main(["lint", str(path)]) == 2
    assert f"the text {before.strip()!r} precedes the plan's JSON" in capsys.readouterr().err


def test_findings_use_terraform_names(capsys):
    main(["lint", str(FOLDER / "plan.json")])
    output = capsys.readouterr().out
    assert "starting_position is LATEST" in output
    assert "MaximumRetryAttempts" not in output


def test_without_the_configuration_an_unknown_limit_is_not_taken_for_omitted(lint, plan):
    del plan["configuration"]
    _, rules, notes = lint(plan)
    assert rules["defaults"] == {"no-on-failure", "no-partial-responses", "latest"}
    assert "unknown until apply: event_source_arn, maximum_retry_attempts" in notes
    assert "queue: skipped because it has no starting_position" in notes


def test_a_source_is_followed_through_a_module_output(lint, plan):
    root = plan["configuration"]["root_module"]
    table = {"references": ["aws_dynamodb_table.t.stream_arn", "aws_dynamodb_table.t"]}
    root["module_calls"]["db"] = {"module": {"outputs": {"arn": {"expression": table}}}}
    root["module_calls"]["unset"]["expressions"]["source_arn"] = {
        "references": ["module.db.arn", "module.db"]
    }
    _, rules, notes = lint(plan)
    assert "module.unset.this" not in rules
    assert "belongs to the dynamodb service" in notes


def test_a_tag_acknowledges_a_finding(lint, plan):
    before = lint(plan)[1]["defaults"]
    change_of(plan, "defaults")["after"]["tags"] = {"shardlane:acknowledged:latest": "Live data"}
    assert before - lint(plan)[1]["defaults"] == {"latest"}


def test_a_deleted_mapping_is_left_out_and_a_replaced_one_is_noted(lint, plan):
    change_of(plan, "defaults").update(actions=["delete"], after=None)
    change_of(plan, "careless").update(actions=["delete", "create"])
    _, rules, notes = lint(plan)
    assert "defaults" not in rules
    assert "careless: the plan replaces the mapping" in notes


def test_a_state_is_checked(lint, plan):
    values = {
        "event_source_arn": STREAM_ARN,
        "function_name": "private:live",
        "maximum_retry_attempts": 1,
    }
    root = {
        "resources": [
            {
                "address": "f",
                "type": "aws_lambda_function",
                "values": change_of(plan, "private")["after"] | {"timeout": 30},
            }
        ],
        "child_modules": [{"resources": [{"address": "m", "type": MAPPING, "values": values}]}],
    }
    rules = lint({"format_version": "1.0", "values": {"root_module": root}})[1]
    assert rules == {"m": {"few-retries", "no-on-failure", "no-partial-responses", "log-level"}}


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({}, "has no plan or state"),
        ({"format_version": "2.0"}, "format_version must be 0.x or 1.x, got '2.0'"),
        ({"errored": True}, "planning failed"),
        ({"resource_changes": [1]}, "resource_changes must be a list of objects"),
    ],
)
def test_an_unusable_plan_is_rejected(lint, fields, error):
    status, _, message = lint({"format_version": "1.2"} | fields)
    assert status == 2
    assert error in message


def test_other_terraform_files_get_the_command_to_run(tmp_path, capsys):
    with zipfile.ZipFile(tmp_path / "binary", "w") as archive:
        archive.writestr("tfplan", b"\x08\xff")
    (tmp_path / "log").write_text('{"@level":"info","@module":"terraform.ui"}\n' * 2)
    for path in (tmp_path / "binary", tmp_path / "log", FOLDER / "main.tf", FOLDER):
        assert main(["lint", str(path)]) == 2
        assert "terraform show -json tfplan" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(("text", "cause"), [("", "empty"), ("// plan\n{}", "comments")])
def test_a_damaged_export_names_the_cause(tmp_path, capsys, text, cause):
    (tmp_path / "plan.json").write_text(text)
    assert main(["lint", str(tmp_path / "plan.json")]) == 2
    assert cause in capsys.readouterr().err


def test_values_of_the_wrong_type_do_not_crash(lint, plan):
    draw = random.Random(1)

    def damaged(value):
        if draw.random() < 0.01:
            return draw.choice([None, True, 7, "text", [], [None], [[]], {}, {"a": 1}])
        if isinstance(value, dict):
            return {name: damaged(each) for name, each in value.items()}
        return list(map(damaged, value)) if isinstance(value, list) else value

    assert {lint(damaged(plan))[0] for _ in range(40)} >= {1, 2}
