"""Follows the Terraform form of each procedure with OpenTofu against moto. `make peers` runs this.

The ``hcl`` blocks and the commands come from the manual. It needs what ``tools/check_terraform.py``
needs. Most of its time is spent in the provider's waits for queues and streams.
"""

import json
import logging
import re
from datetime import datetime

import pytest
from moto.core.model_instances import reset_model_data
from moto.moto_api._internal.models import moto_api_backend
from moto.server import ThreadedMotoServer

from tests.e2e.docs.blocks import named
from tests.e2e.operations.conversion_page import disable, settings, state
from tests.e2e.operations.terraform_operator import (
    TerraformOperator,
    cloudwatch_in_cbor,
    complete_mappings,
    running_provider,
)
from tools.check_terraform import Tofu, installed

NOTHING_PARKED = "No keys are parked for billing.\n"
ALARMS = 15
WEEK_S = 604_800
PARKED = {"pk": {"S": "lot#shipping#0a"}, "sk": {"S": "1"}}
"""A record of another consumer that shares the table."""
STOP_BEHIND_PARK = """
module "billing" {
  policy         = "park"
  retry_attempts = 10000
}

resource "aws_lambda_function" "billing" {
  environment {
    variables = merge(module.billing.environment, { FAILURE_POLICY = "stop" })
  }
}
"""
"""How the manual removed the age limit before the module had ``max_record_age_s``."""


@pytest.fixture
def configured(tmp_path, monkeypatch, capsys, caplog):
    """An operator whose configuration has not been applied."""
    caplog.set_level(logging.ERROR, "werkzeug")
    monkeypatch.chdir(tmp_path)
    complete_mappings(monkeypatch)
    program, provider = installed()
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    try:
        endpoint = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
        monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
        tofu = Tofu(program, provider, tmp_path, endpoint)
        with (
            cloudwatch_in_cbor(tofu.client("cloudwatch")) as cloudwatch,
            running_provider(provider, tofu) as variables,
        ):
            tofu.endpoints["cloudwatch"] = cloudwatch
            tofu.environment |= variables
            yield TerraformOperator(tofu, capsys)
    finally:
        server.stop()
        moto_api_backend.reset()
        reset_model_data()


@pytest.fixture
def operator(configured):
    configured.apply()
    configured.record_names()
    return configured


def mapping(operator):
    (only,) = operator.client("lambda").list_event_source_mappings()["EventSourceMappings"]
    return only


def variables(operator):
    function = operator.client("lambda").get_function_configuration(FunctionName="billing")
    return function["Environment"]["Variables"]


def alarms(operator):
    return {x["AlarmName"] for x in operator.client("cloudwatch").describe_alarms()["MetricAlarms"]}


def tables(operator):
    return operator.client("dynamodb").list_tables()["TableNames"]


def queues(operator):
    urls = operator.client("sqs").list_queues().get("QueueUrls", ())
    return sorted(each.rpartition("/")[2] for each in urls)


def retention_hours(operator):
    summary = operator.client("kinesis").describe_stream_summary(StreamName="orders")
    return summary["StreamDescriptionSummary"]["RetentionPeriodHours"]


def granted(operator):
    """The pairs of an action and a resource's name that the function's role is allowed."""
    iam = operator.client("iam")
    (role,) = (each["RoleName"] for each in iam.list_roles()["Roles"])
    return {
        (action, re.split("[:/]", statement["Resource"])[-1])
        for name in iam.list_role_policies(RoleName=role)["PolicyNames"]
        for policy in [iam.get_role_policy(RoleName=role, PolicyName=name)["PolicyDocument"]]
        for statement in policy["Statement"]
        for actions in [statement["Action"]]
        for action in ([actions] if isinstance(actions, str) else actions)
    }


def assert_consumes(operator, queue, age_s=-1):
    """The first mapping still exists, and its role can read the stream and report to ``queue``."""
    found = mapping(operator)
    assert (found["UUID"], found["State"]) == (operator.values["UUID"], "Enabled")
    assert found["DestinationConfig"]["OnFailure"]["Destination"].endswith(f":{queue}")
    assert found["FunctionResponseTypes"] == ["ReportBatchItemFailures"]
    assert found["MaximumRecordAgeInSeconds"] == age_s
    assert queue in queues(operator)
    assert {("kinesis:GetRecords", "orders"), ("sqs:SendMessage", queue)} <= granted(operator)


def assert_nothing_is_replaced(operator):
    actions = {name: each["actions"] for name, each in operator.planned().items()}
    assert {name for name, each in actions.items() if {"create", "delete"} & set(each)} == set()


def set_input(operator, assignment):
    operator.change(f'module "billing" {{\n  {assignment}\n}}\n')


def stop_parking(operator):
    change = operator.change(named("highest-limits-terraform").text)
    operator.apply()
    assert variables(operator)["FAILURE_POLICY"] == "stop"
    assert mapping(operator)["MaximumRetryAttempts"] == 10_000
    assert_consumes(operator, operator.values["QUEUE"], WEEK_S)
    return change


def empty_the_queue_and_the_lot(operator):
    assert operator.follow("empty-queue-and-lot")[-1] == NOTHING_PARKED
    assert message_counts(operator) == ["0", "0"]


def message_counts(operator):
    url, counts = map(json.loads, operator.follow("queue-counts"))
    assert url["QueueUrl"] == operator.values["QUEUE_URL"]
    return list(counts["Attributes"].values())


def delete_what_is_unused(operator):
    """Runs each pair of blocks, the second only if the lists of the first are empty."""
    if not any(map(json.loads, operator.follow("old-table-users"))):
        operator.follow("old-table-delete")
    is_used = any(map(json.loads, operator.follow("old-queue-users")))
    if not is_used and message_counts(operator) == ["0", "0"]:
        operator.follow("old-queue-delete")


def replace_the_module(operator):
    operator.remove('module "billing"')
    operator.add(named("terraform-leave-resources").text)
    operator.change(named("terraform-leave-function").text)


def test_a_replay_keeps_the_raised_retention_and_leaving_keeps_its_mapping(configured):
    operator = configured
    operator.change('module "billing" {\n  policy = "stop"\n}\n')
    operator.apply()
    operator.record_names()
    limits = ("MaximumRetryAttempts", "MaximumRecordAgeInSeconds")
    assert [mapping(operator)[each] for each in limits] == [10, 3_600]
    operator.follow("runbook-raise-age")
    planned = operator.planned()
    losing = planned['module.billing.aws_cloudwatch_metric_alarm.this["losing"]']["after"]
    assert f"--uuid {operator.values['UUID']} " in losing["alarm_description"]
    change = planned["module.billing.aws_lambda_event_source_mapping.this"]
    ages = [change[side]["maximum_record_age_in_seconds"] for side in ("before", "after")]
    assert ages == [604_800, 3_600]
    stop_parking(operator)

    operator.follow("runbook-raise-retention")
    stream = operator.planned()["aws_kinesis_stream.orders"]
    assert [stream[each]["retention_period"] for each in ("before", "after")] == [168, 24]
    row = re.search(r"\| Terraform \| `(.*?)`.*\| `(.*?)`", named("retention-settings").text)
    operator.change(f'resource "aws_kinesis_stream" "orders" {{\n  {row[1]}\n}}\n')
    set_input(operator, row[2])
    pause, start = named("terraform-replay-pause").text, named("terraform-replay-start").text
    operator.change(pause)
    operator.apply()
    assert (mapping(operator)["State"], retention_hours(operator)) == ("Disabled", 168)
    empty_the_queue_and_the_lot(operator)

    # A time in the format of the CDK must fail before the old mapping is deleted.
    start_time = re.search(r'"(\d{4}-.*)"', start)[1]
    operator.change(start.replace(start_time, "1798156800"))
    with pytest.raises(SystemExit, match="RFC3339"):
        operator.follow("terraform-replay-apply")
    assert mapping(operator)["UUID"] == operator.values["UUID"]
    operator.change(start)
    unreplaced = operator.planned()["module.billing.aws_lambda_event_source_mapping.this"]
    assert unreplaced["actions"] == ["update"]
    operator.follow("terraform-replay-apply")

    stuck, dimensions = operator.follow("replay-check")
    replaying = mapping(operator)
    assert replaying["UUID"] != operator.values["UUID"]
    assert replaying["UUID"] in stuck
    assert replaying["StartingPositionTimestamp"] == datetime.fromisoformat(start_time)
    assert [each["Value"] for each in json.loads(dimensions)[0]] == [replaying["UUID"]]
    operator.record_names()
    assert_consumes(operator, "orders-billing-on-failure", WEEK_S)
    assert (len(alarms(operator)), retention_hours(operator)) == (ALARMS, 168)

    replace_the_module(operator)
    operator.follow("terraform-leave-apply")
    parked, stuck = operator.follow("leave-check")
    delete_what_is_unused(operator)

    assert parked == NOTHING_PARKED
    assert replaying["UUID"] in stuck
    assert_consumes(operator, "orders-billing-on-failure")
    assert mapping(operator)["MaximumRetryAttempts"] == 10_000
    assert variables(operator) == {"FAILURE_POLICY": "stop"}
    assert operator.client("events").list_rules()["Rules"] == []
    assert (tables(operator), retention_hours(operator)) == ([], 168)
    assert_nothing_is_replaced(operator)


def test_a_deleted_mapping_stays_paused_until_it_has_its_start_time(operator):
    operator.follow("replay-delete-mapping")
    unpaused = operator.planned()["module.billing.aws_lambda_event_source_mapping.this"]
    assert (unpaused["actions"], unpaused["after"]["enabled"]) == (["create"], True)

    operator.change(named("terraform-replay-pause").text)
    operator.apply()
    assert mapping(operator)["State"] == "Disabled"
    empty_the_queue_and_the_lot(operator)
    operator.change(named("terraform-replay-start").text)
    operator.follow("terraform-replay-apply")
    created = mapping(operator)
    assert (created["State"], created["StartingPosition"]) == ("Enabled", "AT_TIMESTAMP")


def test_the_age_input_can_replace_a_declared_park_policy_in_place(configured):
    operator = configured
    workaround = operator.change(STOP_BEHIND_PARK)
    operator.apply()
    operator.record_names()
    assert variables(operator)["FAILURE_POLICY"] == "stop"
    assert mapping(operator)["MaximumRetryAttempts"] == 10_000
    assert_consumes(operator, "orders-billing-on-failure")

    workaround.unlink()
    stop_parking(operator)
    set_input(operator, "max_record_age_s = -1")
    operator.apply()

    assert_consumes(operator, "orders-billing-on-failure")


def test_mistakes_while_leaving_keep_the_mapping_and_a_shared_table(operator):
    operator.client("dynamodb").put_item(TableName=operator.values["TABLE"], Item=PARKED)
    stop_parking(operator)
    empty_the_queue_and_the_lot(operator)
    replace_the_module(operator)

    misnamed = operator.change('resource "aws_sqs_queue" "discarded" {\n  name = "other"\n}\n')
    with pytest.raises(SystemExit, match="prevent_destroy"):
        operator.apply()
    misnamed.unlink()
    with pytest.raises(SystemExit, match=r"deleting .*DynamoDB Table"):
        operator.apply()  # The table is still in the state.
    assert_consumes(operator, "orders-billing-on-failure", WEEK_S)
    operator.follow("terraform-leave-apply")
    delete_what_is_unused(operator)

    assert_consumes(operator, "orders-billing-on-failure")
    assert operator.client("dynamodb").scan(TableName=operator.values["TABLE"])["Items"] == [PARKED]
    assert_nothing_is_replaced(operator)


def change_the_name(operator):
    """Steps 1 to 5."""
    stop = stop_parking(operator)
    empty_the_queue_and_the_lot(operator)
    operator.change(named("terraform-new-name").text)
    operator.client("sqs").send_message(QueueUrl=operator.values["QUEUE_URL"], MessageBody="late")
    operator.follow("terraform-new-name-apply")
    stop.unlink()
    operator.apply()

    assert_consumes(operator, "orders-invoicing-on-failure")
    assert variables(operator)["FAILURE_POLICY"] == "park"
    assert variables(operator)["PARKING_TABLE"] == "orders-invoicing-parking"
    assert ("dynamodb:PutItem", "orders-invoicing-parking") in granted(operator)
    assert [each.startswith("orders-invoicing-") for each in alarms(operator)] == [True] * ALARMS
    (rule,) = operator.client("events").list_rules()["Rules"]
    assert operator.client("events").list_targets_by_rule(Rule=rule["Name"])["Targets"]
    assert rule["Arn"] in operator.client("lambda").get_policy(FunctionName="billing")["Policy"]


def test_a_new_name_keeps_the_mapping_and_a_message_that_arrives_late(operator):
    change_the_name(operator)
    sqs, url = operator.client("sqs"), operator.values["QUEUE_URL"]
    (hidden,) = sqs.receive_message(QueueUrl=url, VisibilityTimeout=43_000)["Messages"]

    delete_what_is_unused(operator)
    assert operator.values["QUEUE"] in queues(operator)
    sqs.delete_message(QueueUrl=url, ReceiptHandle=hidden["ReceiptHandle"])
    assert message_counts(operator) == ["0", "0"]
    operator.follow("old-queue-delete")

    assert tables(operator) == ["orders-invoicing-parking"]
    assert queues(operator) == ["orders-invoicing-on-failure"]
    assert_nothing_is_replaced(operator)
    operator.record_names()
    delete_what_is_unused(operator)
    assert tables(operator) == ["orders-invoicing-parking"]
    assert queues(operator) == ["orders-invoicing-on-failure"]


def test_the_old_name_repairs_a_consumer_whose_name_was_changed_alone(operator):
    operator.client("dynamodb").put_item(TableName=operator.values["TABLE"], Item=PARKED)
    alone = operator.change(named("terraform-new-name").text)
    with pytest.raises(SystemExit, match=r"deleting .*DynamoDB Table"):
        operator.apply()
    assert alarms(operator) == set()
    assert ("kinesis:GetRecords", "orders") not in granted(operator)

    alone.unlink()
    operator.apply()

    assert_consumes(operator, "orders-billing-on-failure")
    assert len(alarms(operator)) == ALARMS
    change_the_name(operator)
    assert operator.client("dynamodb").scan(TableName=operator.values["TABLE"])["Items"] == [PARKED]


def test_a_module_can_be_renamed_switched_to_another_stream_and_removed(operator):
    stop_parking(operator)
    operator.replace("module.billing", "module.invoicing")
    operator.replace('module "billing"', 'module "invoicing"')
    operator.add(named("terraform-rename").text)
    assert re.search(
        r"0 added, \d+ changed, 0 destroyed", operator.follow("terraform-rename-apply")[-1]
    )
    assert_consumes(operator, "orders-billing-on-failure", WEEK_S)

    empty_the_queue_and_the_lot(operator)
    operator.add('resource "aws_kinesis_stream" "new" {\n  name = "new"\n  shard_count = 1\n}\n')
    operator.change('module "invoicing" {\n  stream_arn = aws_kinesis_stream.new.arn\n}\n')
    operator.apply()
    assert mapping(operator)["EventSourceArn"].endswith("/new")
    assert mapping(operator)["StartingPosition"] == "TRIM_HORIZON"
    assert ("kinesis:GetRecords", "new") in granted(operator)

    operator.values["billing"] = "invoicing"  # The commands name the module.
    for header in ('module "invoicing"', 'resource "aws_lambda_function" "billing"', "moved"):
        operator.remove(header)
    operator.follow("terraform-remove-consumer")
    assert (tables(operator), queues(operator)) == (
        [operator.values["TABLE"]],
        [operator.values["QUEUE"]],
    )
    delete_what_is_unused(operator)

    assert (tables(operator), queues(operator), alarms(operator)) == ([], [], set())
    assert set(operator.client("kinesis").list_streams()["StreamNames"]) == {"new", "orders"}


def convert_while_paused(operator):
    """Applies a plain mapping, and follows the first two steps of deploying.md under ``stop``.

    Returns the old resources and the old function's variables, as text.
    """
    module = operator.remove('module "billing"')
    resources = named("terraform-leave-resources").text
    function = named("terraform-leave-function").text
    plain = operator.add(resources.replace("TRIM_HORIZON", "LATEST").replace("-on-failure", ""))
    old_variables = operator.change(function)
    operator.remove("moved")
    operator.apply()
    operator.record_names()

    old_definition = plain.read_text()
    plain.unlink()
    old_variables.unlink()
    disable(operator)
    operator.add(module + named("terraform-keep-mapping").text)
    pause, retries, age, _ = settings("Terraform")
    for assignment in ('policy = "stop"', pause, retries, age):
        set_input(operator, assignment)
    operator.command("terraform", "init")
    operator.apply()
    assert state(operator) == "Disabled"
    return old_definition, function


def test_the_module_keeps_an_existing_mapping(configured):
    operator = configured
    convert_while_paused(operator)

    *_, resume = settings("Terraform")
    set_input(operator, resume)
    operator.apply()

    assert state(operator) == "Enabled"
    assert variables(operator)["FAILURE_POLICY"] == "stop"
    assert mapping(operator)["MaximumRetryAttempts"] == 10_000
    assert_consumes(operator, "orders-billing-on-failure", WEEK_S)
    assert len(alarms(operator)) == ALARMS


def test_a_postponed_conversion_keeps_the_mapping(configured):
    operator = configured
    resources, function = convert_while_paused(operator)

    operator.remove('module "billing"')
    operator.remove("moved")
    moved = named("terraform-keep-mapping").text
    operator.add(resources + moved.replace("from =", "to =").replace("to   =", "from ="))
    operator.change(function)
    operator.follow("terraform-remove-consumer")
    operator.follow("conversion-enable")

    assert_consumes(operator, "orders-billing")
