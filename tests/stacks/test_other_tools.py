"""The CloudFormation template, the SAM example and the Terraform module match the construct."""

import json
import re
import shutil
from datetime import datetime
from operator import itemgetter

import pytest

from shardlane_cli.main import main
from stacks.constructs.mapping_props import MAX_TIMESTAMP_S
from stacks.synth import ROOT
from tests.stacks.cloud_assembly import CloudAssembly
from tests.stacks.construct_helpers import warnings_of
from tests.stacks.resolved_templates import REQUIRED, SAM, TEMPLATE, deployed, load
from tests.support.releases import RELEASES, checkout
from tools.check_terraform import (
    ALARMS,
    ALL_VARIANTS,
    MAPPING_ID,
    MODULE,
    REFERENCE,
    read_recording,
)
from tools.template import generator
from tools.template import reference_app as app

PARAMETERS = {
    "polled": {"CreateDashboard": "true"},
    "pushed": {"CreateDashboard": "true", "StreamConsumerArn": app.FAN_OUT_ARN},
    "tuned": {
        "FunctionAlias": "live",
        "StreamArn": app.FOREIGN_STREAM_ARN,
        "StreamConsumerArn": app.FOREIGN_FAN_OUT_ARN,
        "StreamKeyArn": app.KEY_ARN,
        "AlarmTopicArn": app.TOPIC_ARN,
        "BatchSize": 250,
        "MaximumBatchingWindowInSeconds": 2,
        "ParallelizationFactor": 3,
        "MaximumRetryAttempts": 400,
        "StartingPosition": "AT_TIMESTAMP",
        "StartingPositionTimestamp": 1_780_000_000,
        "LagWindowMinutes": 21,
        "ParkedKeysThreshold": 50,
        "FilterPattern2": app.FILTERS[0],
        "FilterPattern5": app.FILTERS[1],
    },
    "paused": {
        "StreamConsumerArn": app.FAN_OUT_ARN,
        "Paused": "true",
        "StartingPosition": "LATEST",
        "MaximumRetryAttempts": 100,
    },
    "waiting": {
        "StreamArn": app.FOREIGN_STREAM_ARN,
        "StreamConsumerArn": app.FOREIGN_FAN_OUT_ARN,
        "Paused": "true",
        "PauseAlarmHours": 84,
    },
}


@pytest.fixture(scope="module")
def assembly(tmp_path_factory):
    return CloudAssembly(app.synthesize(tmp_path_factory.mktemp("reference")))


@pytest.fixture(scope="module")
def templates(assembly):
    return assembly.templates


def permissions(policy):
    return sorted(
        json.dumps(each | {"Action": action}, sort_keys=True)
        for each in policy["Statement"]
        for action in ([each["Action"]] if isinstance(each["Action"], str) else each["Action"])
    )


# --- CloudFormation and SAM -------------------------------------------------------------------


def test_the_template_is_generated_from_the_construct(templates):
    """After an intended change, run `make format`."""
    text = generator.generate(templates["polled"], templates["pushed"])
    assert (ROOT / TEMPLATE).read_text("utf-8") == text
    assert not re.search(rf"billing|\bmy-|{app.ACCOUNT}|{app.REGION}", text)
    assert len(text.replace("\n", "\r\n").encode()) < 51_200, "a larger one needs S3"
    assert main(["lint", "--strict", str(ROOT / TEMPLATE)]) == 0


@pytest.mark.parametrize("name", PARAMETERS)
def test_parameters_have_the_effect_of_the_construct_arguments(templates, name):
    expected = deployed(name, generator.renamed(templates[name]))
    actual = deployed(name, load(TEMPLATE), **REQUIRED | PARAMETERS[name])
    expected["Mapping"]["Enabled"] = json.dumps(expected["Mapping"].get("Enabled", True))
    dead = expected.get("Alarmsdead", {})
    if "paused" in dead.get("AlarmDescription", ""):  # A template cannot double PauseAlarmHours.
        dead["AlarmDescription"] = re.sub(r" of \d+ hours \(.*?\)", "", dead["AlarmDescription"])
    if name == "waiting":  # Outside a pause, the template assumes a retention period of 24 hours.
        assert (
            actual.pop("Alarmslosing")["Threshold"] * 7 == expected.pop("Alarmslosing")["Threshold"]
        )
    expected["Grants"]["PolicyName"] = f"{name}-{app.REGION}"
    if dashboard := expected.get("Dashboard"):
        body = dashboard["DashboardBody"].replace("latency_metric=True", "LATENCY_METRIC=true")
        dashboard.update(DashboardName=f"{name}-{app.REGION}", DashboardBody=body)
    for each in (expected, actual):
        each["Grants"]["PolicyDocument"] = permissions(each["Grants"]["PolicyDocument"])
    assert actual == expected


@pytest.mark.long("it runs an earlier release from the Git history")
@pytest.mark.parametrize("release", RELEASES)
def test_a_stack_of_an_earlier_template_keeps_its_data_and_position(release):
    old, new = load(TEMPLATE, checkout(release)), load(TEMPLATE)
    for part in ("Parameters", "Outputs"):
        assert set(old[part]) <= set(new[part])
    before, after = (deployed("app", each, **REQUIRED) for each in (old, new))
    assert set(before) <= set(after)
    assert (before["LotTable"], before["OnFailure"]) == (after["LotTable"], after["OnFailure"])
    for name in ("EventSourceArn", "FunctionName", "StartingPosition", "StartingPositionTimestamp"):
        assert before["Mapping"].get(name) == after["Mapping"].get(name)
    assert "FilterCriteria" not in after["Mapping"]


@pytest.mark.parametrize(("paused", "schedule"), [("false", "ENABLED"), ("true", "DISABLED")])
def test_a_disabled_mapping_stays_disabled_and_only_a_pause_stops_redrives(paused, schedule):
    resources = deployed("app", load(TEMPLATE), **REQUIRED, MappingEnabled="false", Paused=paused)
    assert (resources["Mapping"]["Enabled"], resources["Redrive"]["State"]) == ("false", schedule)


@pytest.mark.parametrize("fan_out", ["false", "true"])
def test_the_sam_example_configures_the_function_for_its_nested_stack(templates, fan_out):
    example = load(SAM)
    example["Resources"]["BillingRole"] = {"Type": "AWS::IAM::Role"}  # SAM generates it.
    parent = deployed("app", example, StreamArn=app.STREAM_ARN, EnhancedFanOut=fan_out, BatchSize=7)
    template = load(parent["Consumer"]["TemplateURL"], (ROOT / SAM).parent)
    nested = deployed("nested", template, **parent["Consumer"]["Parameters"])
    variables = parent["Billing"]["Environment"]["Variables"]
    assert set(templates["polled"]["Metadata"]["Environment"]) <= set(variables)
    assert variables["REDRIVE_BATCH_SIZE"] == nested["Mapping"]["BatchSize"] == 7
    assert variables["PARKING_CONSUMER"] == nested["Alarmsparked"]["Dimensions"][0]["Value"]
    assert f':table/{variables["PARKING_TABLE"]}"' in json.dumps(nested["Grants"])
    assert parent["ParkingTable"] == template["Resources"]["LotTable"]["Properties"]
    assert ("/consumer/" in nested["Mapping"]["EventSourceArn"]) is (fan_out == "true")
    assert {"LotTable", "Dashboard"} & set(nested) == {"Dashboard"}
    (topic,) = {each["AlarmActions"][0] for each in nested.values() if "AlarmName" in each}
    assert topic.endswith("app-AlarmTopic")
    assert parent["Billing"]["LoggingConfig"] == {"LogGroup": "app-Logs"}
    assert parent["Logs"] == {"RetentionInDays": 30}


@pytest.mark.parametrize(("limit", "threshold"), [("", 100), ("50", 50)])
def test_the_sam_example_passes_the_limit_to_the_function_and_the_alarm(limit, threshold):
    example = load(SAM)
    example["Resources"]["BillingRole"] = {"Type": "AWS::IAM::Role"}
    parent = deployed(
        "app", example, StreamArn=app.STREAM_ARN, MaxParkedKeys=limit, ParkedKeysThreshold=threshold
    )
    nested = deployed("nested", load(TEMPLATE), **parent["Consumer"]["Parameters"])
    variables = parent["Billing"]["Environment"]["Variables"]
    assert variables["MAX_PARKED_KEYS"] == limit
    assert int(nested["Alarmsparked"]["Threshold"]) == threshold
    _, *metrics = nested["Alarmstablethrottling"]["Metrics"]
    table = [{"Name": "TableName", "Value": variables["PARKING_TABLE"]}]
    assert [each["MetricStat"]["Metric"]["Dimensions"] for each in metrics] == [table] * 2


@pytest.mark.parametrize("path", [TEMPLATE, SAM])
def test_a_templates_start_time_has_the_limit_of_the_construct(path):
    assert int(load(path)["Parameters"]["StartingPositionTimestamp"]["MaxValue"]) == MAX_TIMESTAMP_S


def test_the_policy_name_is_valid_in_a_nested_stack_with_the_longest_name():
    nested = deployed("n" * 128, load(TEMPLATE), **REQUIRED, ParkingTableName="parking")
    assert re.fullmatch(r"[\w+=,.@-]{1,128}", nested["Grants"]["PolicyName"])


# --- Terraform --------------------------------------------------------------------------------


def as_arguments(value):
    """Rewrites CloudFormation properties as Terraform arguments and blocks."""
    return {
        re.sub(r"(?<=.)(?=[A-Z][a-z])", "_", name).lower(): [as_arguments(each)]
        if isinstance(each, dict)
        else each
        for name, each in value.items()
    }


@pytest.fixture(params=ALL_VARIANTS)
def both(request, templates):
    """The construct's resources and the module's plan, which uses the construct's names."""
    name, text = request.param, read_recording()
    for ours, theirs in (("parking", "LotTable"), ("redrive", "Redrive")):
        text = text.replace(f"{name}-billing-{ours}", f"{name}-{theirs}")
    queue = rf'(:|"QueueName": "){name}-billing-on-failure'
    recording = json.loads(re.sub(queue, rf"\1{name}-OnFailure", text))
    source = json.dumps(generator.renamed(templates[name]))
    template = json.loads(source.replace('{"Ref": "Mapping"}', f'"{MAPPING_ID}"'))
    template["Resources"]["Environment"] = {"Properties": template["Metadata"]["Environment"]}
    module = recording["modules"][name] | {"environment": recording["environments"][name]}
    return deployed(name, template), module


def test_terraform_has_the_same_mapping_and_variables(both):
    construct, module = both
    (mapping,) = module["aws_lambda_event_source_mapping"]
    on_failure = mapping["destination_config"][0]["on_failure"][0]
    on_failure["destination"] = on_failure.pop("destination_arn")
    if start := mapping.get("starting_position_timestamp"):
        mapping["starting_position_timestamp"] = datetime.fromisoformat(start).timestamp()
    for criteria in mapping.get("filter_criteria", ()):
        criteria["filters"] = [{"Pattern": each["pattern"]} for each in criteria.pop("filter")]
    # The provider needs the ARN to notice that an alias was removed.
    target = construct["Mapping"]["FunctionName"].replace(app.FUNCTION, app.FUNCTION_ARN)
    expected = as_arguments(construct["Mapping"]) | {"function_name": target}
    assert mapping == {"enabled": True} | expected
    assert module["environment"] == construct["Environment"]


def test_terraform_has_the_same_permissions(both):
    construct, module = both
    for kind, name in (("iam_role_policy", "Grants"), ("sqs_queue_policy", "OnFailurePolicy")):
        (policy,) = module[f"aws_{kind}"]
        assert permissions(json.loads(policy["policy"])) == permissions(
            construct[name]["PolicyDocument"]
        )
    assert [module["aws_iam_role_policy"][0]["role"]] == construct["Grants"]["Roles"]
    (invoke,) = module["aws_lambda_permission"]
    if "qualifier" in invoke:
        invoke["function_name"] += f":{invoke.pop('qualifier')}"
    assert invoke == as_arguments(construct["RedriveMayInvoke"])


def test_terraform_has_the_same_schedule(both):
    construct, module = both
    (expected,) = construct["Redrive"].pop("Targets")
    (rule,), (target,) = module["aws_cloudwatch_event_rule"], module["aws_cloudwatch_event_target"]
    assert as_arguments(construct["Redrive"]).items() <= rule.items()
    assert (target["rule"], target["arn"]) == (rule["name"], expected["Arn"])
    assert target["retry_policy"] == [as_arguments(expected["RetryPolicy"])]
    (ours,), theirs = target["input_transformer"], expected["InputTransformer"]
    assert ours["input_paths"] == theirs["InputPathsMap"]
    assert json.loads(ours["input_template"]) == json.loads(theirs["InputTemplate"])
    assert "<id>" in ours["input_template"]
    (config,) = module["aws_lambda_function_event_invoke_config"]
    assert {"qualifier": "$LATEST"} | config == as_arguments(construct["RedriveOnce"])


def as_query(given):
    """Rewrites an element of an alarm's Metrics as the values that are set in a metric_query."""
    query = as_arguments(given)
    for stat in query.pop("metric_stat", ()):
        (metric,) = stat.pop("metric")
        dimensions = {each["Name"]: each["Value"] for each in metric["dimensions"]}
        query["metric"] = [metric | stat | {"dimensions": dimensions, "unit": ""}]
    return {name: value for name, value in query.items() if value}


def test_terraform_has_the_same_alarms(both):
    construct, module = both
    expected, by_id = {}, itemgetter("id")
    for name in ("Alarmsmostlyparked", "Alarmstablethrottling", "Alarmsonfailurequeue"):
        alarm = as_arguments(construct.pop(name))
        alarm["metric_query"] = sorted(map(as_query, alarm.pop("metrics")), key=by_id)
        expected[alarm["alarm_name"]] = alarm | {"actions_enabled": True}
    for planned in (x for x in module["aws_cloudwatch_metric_alarm"] if "metric_query" in x):
        queries = sorted(planned["metric_query"], key=by_id)
        planned["metric_query"] = [{x: y for x, y in each.items() if y} for each in queries]
    for alarm in (as_arguments(each) for each in construct.values() if "AlarmName" in each):
        dimensions = {each["Name"]: each["Value"] for each in alarm.pop("dimensions")}
        alarm.pop("warm_up_configuration", None)  # Earlier providers reject this setting.
        # A plan does not know the UUID. tools/check_terraform.py checks it after an apply.
        if "EventSourceMappingUUID" not in dimensions:
            alarm["dimensions"] = dimensions
        expected[alarm["alarm_name"]] = alarm | {"actions_enabled": True}
    assert {each["alarm_name"]: each for each in module["aws_cloudwatch_metric_alarm"]} == expected


def edited_module(folder, old, new):
    """Return a folder with a copy of the plan's sources, in which the alarms have one change."""
    for name in (MODULE, REFERENCE):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns(".*"))
    (folder / ALARMS).write_text((ROOT / ALARMS).read_text("utf-8").replace(old, new, 1), "utf-8")
    return folder


def test_the_recorded_plan_follows_the_wording_of_an_alarm(tmp_path):
    sentence = "Is 5% of `orders` late? Ask [the team]: now. "
    text = read_recording(edited_module(tmp_path, 'reason = "', f'reason = "{sentence}'))
    assert sentence in text
    assert text.replace(sentence, "") == read_recording()


@pytest.mark.parametrize(
    ("old", "new"),
    [("[3, 5]", "[4, 5]"), ('"Throttles"', '"Errors"'), ("${local.target}", "${var.name}")],
)
def test_any_other_change_of_an_alarm_needs_a_new_recording(tmp_path, old, new):
    with pytest.raises(ValueError, match=r"check_terraform\.py --update"):
        read_recording(edited_module(tmp_path, old, new))


def test_terraform_warns_unless_a_warning_is_acknowledged():
    warnings = json.loads(read_recording())["warnings"]
    assert {each.removeprefix("module.").replace(".check.", " ") for each in warnings} == {
        *(f"{name} no_alarm_actions" for name in ("polled", "pushed", "stopping", "aging")),
        *("paused paused", "aging paused", "aging small_function", "tuned data_filter"),
        *("unlimited paused", "equal paused", "brief paused", "brief short_record_age"),
        *("paused paused_at_latest", "paused few_retries"),
        *("tuned unsupported_filter", "aging unsupported_filter"),
    }
    assert "retention period of 24 hours" in warnings["module.paused.check.paused"]
    assert "maximum record age of 1 hour" in warnings["module.aging.check.paused"]
    assert "retention period of 72 hours" in warnings["module.unlimited.check.paused"]


@pytest.mark.parametrize("name", ALL_VARIANTS)
def test_terraform_has_the_constructs_warnings_about_the_mapping(assembly, name):
    """Both texts are the same up to the sentence on how to acknowledge the warning."""
    planned = json.loads(read_recording())["warnings"]
    for what in ("data-filter", "unsupported-filter", "paused-at-latest", "few-retries"):
        ours = [each for each in warnings_of(assembly, name) if f"shardlane:{what}]" in each]
        theirs = planned.get(f"module.{name}.check.{what.replace('-', '_')}")
        assert len(ours) == bool(theirs)
        assert not theirs or ours[0].startswith(theirs.partition(" If your producers")[0])


def test_terraform_has_the_same_table_and_queue(both):
    construct, module = both
    (table,), (queue,) = module["aws_dynamodb_table"], module["aws_sqs_queue"]
    assert construct["LotTable"] == {
        "AttributeDefinitions": [
            {"AttributeName": each["name"], "AttributeType": each["type"]}
            for each in table["attribute"]
        ],
        "KeySchema": [
            {"AttributeName": table[f"{each}_key"], "KeyType": each.upper()}
            for each in ("hash", "range")
        ],
        "BillingMode": table["billing_mode"],
        "DeletionProtectionEnabled": table["deletion_protection_enabled"],
        "PointInTimeRecoverySpecification": {
            "PointInTimeRecoveryEnabled": table["point_in_time_recovery"][0]["enabled"]
        },
        "SSESpecification": {"SSEEnabled": table["server_side_encryption"][0]["enabled"]},
    }
    assert construct["OnFailure"] == {
        "MessageRetentionPeriod": queue["message_retention_seconds"],
        "SqsManagedSseEnabled": queue["sqs_managed_sse_enabled"],
    }
