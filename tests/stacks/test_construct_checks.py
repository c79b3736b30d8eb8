"""Functions with several streams, and the mistakes that synthesis reports."""

import json
import re

import pytest
from aws_cdk import (
    Annotations,
    App,
    CfnParameter,
    Duration,
    Environment,
    Stack,
    aws_cloudwatch_actions,
    aws_ec2,
    aws_kinesis,
    aws_kms,
    aws_lambda,
    aws_lambda_event_sources,
    aws_sns,
)

from shardlane_lab.dashboard import parse_alarm
from shardlane_lab.metric import Datum
from stacks.constructs import (
    AlarmProps,
    AlarmTopic,
    ConsumerDashboard,
    KeyedConsumer,
    MappingProps,
    ParkingLot,
)
from tests.stacks.cloud_assembly import CloudAssembly, recorded
from tests.stacks.construct_helpers import ALARM, imported, new_function, warnings_of
from tools.template.reference_app import FUNCTION_ARN, KEY_ARN, OTHER_ACCOUNT, STREAM_ARN


def connect(function, name="Orders", consumer="billing", alarms=None, limit=None, **mapping):
    stack = Stack.of(function)
    return KeyedConsumer(
        stack,
        name,
        function=function,
        source=aws_kinesis.Stream(stack, f"{name}Stream"),
        consumer=consumer,
        alarms=alarms,
        mapping=MappingProps(**mapping),
        max_parked_keys=limit,
    )


def add_shared_functions(app):
    function = new_function(stack := Stack(app, "shared"))
    alarms = AlarmProps(topic=aws_sns.Topic(stack, "Topic"))
    first = connect(function, alarms=alarms, batch_size=20)
    second = connect(function, "Refunds", first.part, alarms, batch_size=500)
    for each in (first, second):
        ConsumerDashboard(stack, f"{each.node.id}Dashboard", consumer=each)

    function = new_function(Stack(app, "separate"))
    for name, policy in (("orders", "park"), ("returns", "drop"), ("refunds", "drop")):
        connect(function, name, name, policy=policy)

    function = new_function(stack := Stack(app, "shared-aliases"))
    alarms = AlarmProps(topic=aws_sns.Topic(stack, "Topic"))
    first = connect(function.add_alias("blue"), alarms=alarms, batch_size=20)
    second = connect(function.add_alias("green"), "Refunds", first.part, alarms)
    for name, value in second.environment.items():
        function.add_environment(name, value)

    connect(function := new_function(Stack(app, "separate-alias")), "orders", "orders")
    connect(function.add_alias("live"), "refunds", "refunds", policy="drop")

    first = connect(function := new_function(Stack(app, "first-stack")), alarms=AlarmProps())
    stack = Stack(app, "second-stack")
    arguments = {"consumer": first.part, "on_failure": first.on_failure}
    source = aws_kinesis.Stream.from_stream_arn(stack, "Imported", STREAM_ARN)
    KeyedConsumer(stack, "Refunds", function=function, source=source, **arguments)


def add_limits(app):
    for limit in (50, 200):
        connect(new_function(Stack(app, f"limit{limit}")), alarms=AlarmProps(), limit=limit)
    first = connect(function := new_function(Stack(app, "limits")), limit=30)
    for name, limit in (("Refunds", 200), ("Returns", None)):
        connect(function, name, first.part, limit=limit)


def add_sizes(app):
    connect(new_function(Stack(app, "default-size"), timeout=None))
    connect(new_function(Stack(app, "small-alias"), timeout=Duration.seconds(29)).add_alias("live"))
    connect(new_function(Stack(app, "much-memory"), timeout=None, memory_size=1_280))
    memory = CfnParameter(stack := Stack(app, "unknown-memory"), "Memory", type="Number")
    connect(new_function(stack, timeout=None, memory_size=memory.value_as_number))
    for kib in (4_500, 4_501):
        stream = aws_kinesis.Stream(stack := Stack(app, f"records{kib}"), "Stream")
        stream.node.default_child.max_record_size_in_kib = kib
        source = aws_kinesis.StreamConsumer(stack, "Efo", stream=stream, stream_consumer_name="efo")
        arguments = {"function": new_function(stack), "source": source, "alarms": None}
        KeyedConsumer(stack, "Orders", consumer="billing", **arguments)


def add_alarms_without_topics(app):
    connect(new_function(Stack(app, "no-topic")), alarms=AlarmProps())
    consumer = connect(new_function(Stack(app, "acknowledged")), alarms=AlarmProps())
    Annotations.of(consumer).acknowledge_warning("shardlane:no-alarm-actions")
    consumer = connect(new_function(stack := Stack(app, "own-action")), alarms=AlarmProps())
    action = aws_cloudwatch_actions.SnsAction(aws_sns.Topic(stack, "Topic"))
    consumer.alarms.by_name["losing"].add_alarm_action(action)


def add_adoptions(app):
    tuned = {"batch_size": 1_000, "batching_window_s": 30, "parallelization_factor": 10}
    for name, mapping in {
        "adopted": {"policy": "stop", "batch_size": 7},
        "adopted-kept": tuned,
    }.items():
        stream = aws_kinesis.Stream(stack := Stack(app, name), "Stream")
        original = aws_lambda_event_sources.KinesisEventSource(
            stream,
            starting_position=aws_lambda.StartingPosition.LATEST,
            batch_size=1_000,
            max_batching_window=Duration.seconds(30),
            parallelization_factor=10,
        )
        arguments = {"function": new_function(stack), "source": stream, "alarms": None}
        props = MappingProps(**mapping)
        KeyedConsumer(stack, "Orders", consumer="b", adopts=original, mapping=props, **arguments)


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    folder = tmp_path_factory.mktemp("checks")
    app = App(outdir=str(folder), analytics_reporting=False)
    add_shared_functions(app)
    add_sizes(app)
    add_limits(app)
    add_alarms_without_topics(app)
    add_adoptions(app)
    for retries in (0, 1, 2):
        connect(
            new_function(Stack(app, f"retries{retries}")), policy="stop", retry_attempts=retries
        )
    slow = new_function(Stack(app, "slow"), timeout=Duration.minutes(5), function_name="slow")
    alarms = AlarmProps(topic=aws_sns.Topic(slow.stack, "Topic"))
    connect(slow, alarms=alarms, policy="drop", max_record_age_s=600)
    for name in ("vpc", "vpc-alias"):
        vpc = aws_ec2.Vpc(stack := Stack(app, name), "Vpc", nat_gateways=0, max_azs=1)
        function = new_function(stack, vpc=vpc)
        connect(function if name == "vpc" else function.add_alias("live"))
    connect(imported(Stack(app, "imported")))
    key = aws_kms.Key(stack := Stack(app, "imported-with-key"), "Key")
    connect(imported(stack), consumer=ParkingLot(stack, "Lot", key=key).part("billing"))
    connect(imported(Stack(app, "same-environment"), same_environment=True))
    for name in ("own-key", "own-topic", "imported-key"):
        stack = Stack(app, name)
        key = (
            aws_kms.Key(stack, "Key")
            if "own" in name
            else aws_kms.Key.from_key_arn(stack, "Key", KEY_ARN)
        )
        topic = (
            aws_sns.Topic(stack, "Topic", master_key=key)
            if name == "own-topic"
            else AlarmTopic(stack, "Topic", key=key)
        )
        connect(new_function(stack), alarms=AlarmProps(topic=topic))
    app.synth()
    return CloudAssembly(folder)


def variables_of(stack):
    return stack.one("AWS::Lambda::Function").properties["Environment"]["Variables"]


def test_two_streams_share_one_lot_and_the_smaller_batch_size(made):
    shared = made.stack("shared")
    assert variables_of(shared) == {
        "FAILURE_POLICY": "park",
        "PARKING_TABLE": {"Ref": shared.one("AWS::DynamoDB::Table").logical_id},
        "PARKING_CONSUMER": "billing",
        "REDRIVE_BATCH_SIZE": "20",
    }
    assert warnings_of(made, "shared") == []


@pytest.mark.parametrize(("limit", "threshold"), [(50, 50), (200, 100)])
def test_the_parked_alarm_fires_at_max_parked_keys_at_the_latest(made, limit, threshold):
    stack = made.stack(f"limit{limit}")
    assert variables_of(stack)["MAX_PARKED_KEYS"] == str(limit)
    assert stack.one(ALARM, MetricName="ParkedKeys").properties["Threshold"] == threshold


def test_the_lowest_max_parked_keys_of_a_function_applies(made):
    assert variables_of(made.stack("limits"))["MAX_PARKED_KEYS"] == "30"


@pytest.mark.parametrize("limit", [0, True, "200", 2.5])
def test_an_invalid_max_parked_keys_is_rejected(limit):
    with pytest.raises(ValueError, match="max_parked_keys must be an integer of at least 1, got"):
        KeyedConsumer(
            None, "Orders", function=None, source=None, consumer="b", max_parked_keys=limit
        )


@pytest.mark.parametrize("name", ["LATEST", "TRIM_HORIZON"])
def test_the_starting_position_can_be_the_cdks_enum(name):
    given = MappingProps(starting_position=aws_lambda.StartingPosition[name])
    assert given == MappingProps(starting_position=name)


def test_a_second_stream_gets_its_own_mapping_alarms_and_dashboard(made):
    shared = made.stack("shared")
    names = [each.properties["AlarmName"] for each in shared.of_type(ALARM)]
    assert len(set(names)) == len(names) == 21
    second = shared.one("AWS::Lambda::EventSourceMapping", BatchSize=500)
    for what in ("failed", "dropped", "on-failure", "dead"):
        alarm = shared.one(ALARM, AlarmName=f"shared-billing-Refunds-{what}")
        assert alarm.properties["Dimensions"][0]["Value"] == {"Ref": second.logical_id}
    one, other = shared.of_type("AWS::CloudWatch::Dashboard")
    assert one.properties["DashboardName"] != other.properties["DashboardName"]


def test_separate_lots_keep_the_last_one_and_name_what_is_overridden(made):
    variables = variables_of(made.stack("separate"))
    assert (variables["PARKING_CONSUMER"], variables["FAILURE_POLICY"]) == ("refunds", "drop")
    assert variables["PARKING_TABLE"]["Ref"].startswith("refundsLot")
    orders, policy, returns = warnings_of(made, "separate")
    assert "policy park is overridden by drop, because separate/refunds" in policy
    for name, text in (("orders", orders), ("returns", returns)):
        assert f"separate/{name}/Lot (consumer '{name}') is not used" in text
        assert "use separate/refunds/Lot" in text
        assert "those left in the old lot are no longer redriven" in text


def test_aliases_of_one_function_share_a_lot(made):
    shared = made.stack("shared-aliases")
    assert variables_of(shared)["REDRIVE_BATCH_SIZE"] == "20"
    assert len(shared.of_type(ALARM)) == 21
    assert warnings_of(made, "shared-aliases") == []


def test_separate_lots_of_a_function_and_its_alias_are_both_named(made):
    lot, policy = warnings_of(made, "separate-alias")
    for name in ("orders", "refunds"):
        assert f"separate-alias/{name}/Lot (consumer '{name}')" in lot
    assert "Only one of the policies park and drop applies" in policy


def test_a_second_stream_in_another_stack_keeps_its_alarm_names(made):
    names = {each.properties["AlarmName"] for each in made.stack("second-stack").of_type(ALARM)}
    assert {"second-stack-billing-failed", "second-stack-billing-parked"} <= names


@pytest.mark.parametrize(
    ("stack", "expected"),
    [
        ("retries0", "retry_attempts is 0"),
        ("retries1", "retry_attempts is 1"),
        ("slow", "max_record_age_s is 600"),
        ("vpc", "DynamoDB gateway endpoint"),
        ("vpc-alias", "DynamoDB gateway endpoint"),
        ("imported-key", "cloudwatch.amazonaws.com"),
        ("default-size", "a timeout of 3 seconds and 128 MB"),
        ("default-size", "at least 30 seconds, or at least 1280 MB"),
        ("small-alias", "a timeout of 29 seconds and 128 MB"),
        ("records4501", "records of 4501 KiB"),
        ("no-topic", "These 15 alarms notify nobody"),
        ("adopted", "batching_window_s from 30 to 0, parallelization_factor from 10 to 1."),
    ],
)
def test_a_risky_setting_gets_one_warning(made, stack, expected):
    (warning,) = warnings_of(made, stack)
    assert expected in warning


@pytest.mark.parametrize(
    "stack",
    [
        "retries2",
        "own-key",
        "own-topic",
        "imported",
        "much-memory",
        "unknown-memory",
        "records4500",
        "acknowledged",
        "own-action",
        "adopted-kept",
    ],
)
def test_sound_settings_get_no_warning(made, stack):
    assert warnings_of(made, stack) == []


def test_the_adoption_warning_prints_the_props_that_keep_the_mapping_as_it_was(made):
    (warning,) = warnings_of(made, "adopted")
    props = eval(re.search(r"MappingProps\(.*?\)", warning)[0])
    assert props == MappingProps(
        policy="stop", batch_size=7, batching_window_s=30, parallelization_factor=10
    )
    # Stacks of earlier releases already run with the defaults.
    made.stack("adopted").one("AWS::Lambda::EventSourceMapping", ParallelizationFactor=1)


def test_the_schedule_alarm_fires_when_the_rule_cannot_invoke_the_function(made):
    stack = made.stack("slow")
    properties = stack.one(ALARM, AlarmName="slow-billing-schedule").properties
    rule = {"Ref": stack.one("AWS::Events::Rule").logical_id}
    assert properties["Dimensions"] == [{"Name": "RuleName", "Value": rule}]
    metric = {"namespace": "AWS/Events", "name": "FailedInvocations", "dimensions": ()}
    failures = [Datum(**metric, at_ms=minute * 60_000, value=1) for minute in (1, 10, 11, 12)]
    alarm = parse_alarm("schedule", properties | {"Dimensions": []})
    assert alarm.history(recorded(failures, 0, 15)).index("ALARM") == 12


def test_a_rolled_back_first_deployment_deletes_the_queue(made):
    queue = made.stack("slow").one("AWS::SQS::Queue").body
    assert (queue["DeletionPolicy"], queue["UpdateReplacePolicy"]) == (
        "RetainExceptOnCreate",
        "Retain",
    )


@pytest.mark.parametrize("name", ["imported", "same-environment"])
def test_the_schedule_may_invoke_an_imported_function(made, name):
    stack = made.stack(name)
    permission = stack.one("AWS::Lambda::Permission", FunctionName=FUNCTION_ARN).properties
    assert permission["Principal"] == "events.amazonaws.com"
    assert stack.follow(permission["SourceArn"]) == (stack.one("AWS::Events::Rule"), "Arn")


def test_an_imported_function_may_use_the_apps_key_before_its_mapping_starts(made):
    stack = made.stack("imported-with-key")
    policy = stack.one("AWS::IAM::Policy")
    assert stack.one("AWS::KMS::Key").logical_id in json.dumps(policy.properties)
    assert policy.logical_id in stack.one("AWS::Lambda::EventSourceMapping").body["DependsOn"]


@pytest.mark.parametrize("stack", ["own-key", "own-topic"])
def test_alarms_may_use_the_key_of_their_topic(made, stack):
    _, added = made.stack(stack).one("AWS::KMS::Key").properties["KeyPolicy"]["Statement"]
    assert added["Principal"] == {"Service": "cloudwatch.amazonaws.com"}
    assert added["Action"] == ["kms:Decrypt", "kms:GenerateDataKey*"]


@pytest.mark.parametrize("what", ["iterator-age", "losing"])
def test_lag_alarms_fire_when_every_invocation_reaches_a_long_timeout(made, what):
    properties = made.stack("slow").one(ALARM, AlarmName=f"slow-billing-{what}").properties
    alarm = parse_alarm(what, properties | {"Dimensions": []})
    ages = [
        Datum(
            namespace="AWS/Lambda", name="IteratorAge", dimensions=(), at_ms=at_s * 1000, value=5e7
        )
        for at_s in range(0, 3_600, 316)
    ]
    assert set(alarm.history(recorded(ages, 0, 60))[11:]) == {"ALARM"}


def test_an_alias_that_is_imported_as_a_function_is_rejected():
    by_name = aws_lambda.Function.from_function_name(Stack(), "Function", "billing:live")
    for function in (imported(Stack(), f"{FUNCTION_ARN}:live"), by_name):
        with pytest.raises(ValueError, match="without a qualifier, got 'live'"):
            connect(function)


def test_a_function_of_another_account_is_rejected():
    with pytest.raises(ValueError, match=f"in the stack's account {OTHER_ACCOUNT}"):
        connect(imported(Stack(env=Environment(account=OTHER_ACCOUNT))))


def test_duplicate_alarm_names_are_rejected():
    stack = Stack(App(), "app")
    connect(new_function(stack), alarms=AlarmProps())
    connect(new_function(stack, "Second"), "Returns", alarms=AlarmProps(name_prefix="returns-"))
    with pytest.raises(ValueError, match="'app-billing-failed' from both app/Orders/Alarms and"):
        connect(new_function(stack, "Third"), "Refunds", alarms=AlarmProps())
