"""Tests of the construct in a user's own app, with the user's function and stream."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.stacks.cloud_assembly import CloudAssembly, Resource
from tests.stacks.deployment import conflicts, lost

STREAM_ARN = "arn:aws:kinesis:eu-west-1:111122223333:stream/order-events"
CONSUMER_ARN = f"{STREAM_ARN}/consumer/billing:1780000000"
ROLE_ARN = "arn:aws:iam::111122223333:role/billing"
ACCOUNT = {"account": "111122223333", "region": "eu-west-1"}


def _function(stack: Any, name: str = "Function") -> Any:
    from aws_cdk import aws_lambda as lambda_

    return lambda_.Function(
        stack,
        name,
        runtime=lambda_.Runtime.PYTHON_3_13,
        code=lambda_.Code.from_inline("def handler(event, context): ..."),
        handler="index.handler",
    )


def _build(app: Any) -> None:
    """Adds one stack to the app for each way of using the construct."""
    from aws_cdk import Environment, Stack
    from aws_cdk import aws_kinesis as kinesis
    from aws_cdk import aws_kms as kms
    from aws_cdk import aws_lambda as lambda_

    from stacks.constructs import (
        KeyedConsumer,
        MappingProps,
        OnFailureBucket,
        ParkingLot,
        Policy,
    )

    plain = Stack(app, "plain")
    stream = kinesis.Stream.from_stream_arn(plain, "Stream", STREAM_ARN)
    KeyedConsumer(plain, "Billing", function=_function(plain), source=stream, consumer="billing")

    shared = Stack(app, "shared")
    lot = ParkingLot(shared, "Lot")
    pushed = kinesis.StreamConsumer.from_stream_consumer_arn(shared, "Pushed", CONSUMER_ARN)
    for name, policy in (("one", Policy.PARK), ("two", Policy.STOP)):
        KeyedConsumer(
            shared,
            name,
            function=_function(shared, f"{name}Function"),
            source=pushed,
            consumer=lot.part(name),
            mapping=MappingProps(policy=policy, batch_size=300),
            alarms=None,
        )

    foreign = Stack(app, "foreign", env=Environment(**ACCOUNT))
    imported = lambda_.Function.from_function_attributes(
        foreign,
        "Function",
        function_arn="arn:aws:lambda:eu-west-1:111122223333:function:billing",
        role=_role(foreign),
        same_environment=True,
    )
    key = kms.Key(foreign, "StreamKey")
    encrypted = kinesis.Stream(
        foreign, "Stream", encryption=kinesis.StreamEncryption.KMS, encryption_key=key
    )
    KeyedConsumer(
        foreign,
        "Billing",
        function=imported,
        source=encrypted,
        consumer="billing",
        mapping=MappingProps(starting_position="AT_TIMESTAMP", starting_timestamp_s=1_780_000_000),
        on_failure=OnFailureBucket(foreign, "GivenUp", key=kms.Key(foreign, "BucketKey")),
    )


def _role(stack: Any) -> Any:
    from aws_cdk import aws_iam as iam

    return iam.Role.from_role_arn(stack, "Role", ROLE_ARN)


Stacks = dict[str, CloudAssembly]


@pytest.fixture(scope="module")
def stacks(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], CloudAssembly]:
    from aws_cdk import App

    folder = tmp_path_factory.mktemp("apps") / "out"
    app = App(outdir=str(folder), analytics_reporting=False)
    _build(app)
    app.synth()
    return CloudAssembly(folder).stack


def _mapping(assembly: CloudAssembly) -> Resource:
    return assembly.one("AWS::Lambda::EventSourceMapping")


def _statements(assembly: CloudAssembly) -> list[dict[str, Any]]:
    return [
        statement
        for policy in assembly.of_type("AWS::IAM::Policy")
        for statement in policy.properties["PolicyDocument"]["Statement"]
    ]


def test_function_gets_the_parking_environment_variables(
    stacks: Callable[[str], CloudAssembly],
) -> None:
    plain = stacks("plain")
    function = plain.one("AWS::Lambda::Function")
    assert function.properties["Environment"]["Variables"] == {
        "FAILURE_POLICY": "park",
        "PARKING_TABLE": {"Ref": plain.one("AWS::DynamoDB::Table").logical_id},
        "PARKING_CONSUMER": "billing",
        "REDRIVE_BATCH_SIZE": "100",
    }


def test_the_mapping_waits_for_the_grants(stacks: Callable[[str], CloudAssembly]) -> None:
    for name in ("plain", "foreign"):
        policy = stacks(name).one("AWS::IAM::Policy")
        assert policy.logical_id in _mapping(stacks(name)).body["DependsOn"]


def test_two_consumers_share_a_lot_under_names_of_their_own(
    stacks: Callable[[str], CloudAssembly],
) -> None:
    shared = stacks("shared")
    variables = [
        each.properties["Environment"]["Variables"]
        for each in shared.of_type("AWS::Lambda::Function")
    ]
    assert [each["PARKING_CONSUMER"] for each in variables] == ["one", "two"]
    assert [each["FAILURE_POLICY"] for each in variables] == ["park", "stop"]
    assert variables[0]["PARKING_TABLE"] == variables[1]["PARKING_TABLE"]


def test_parking_policy_raises_the_retry_limits_of_the_mapping(
    stacks: Callable[[str], CloudAssembly],
) -> None:
    settings = [
        (each.properties["MaximumRetryAttempts"], each.properties["MaximumRecordAgeInSeconds"])
        for each in stacks("shared").of_type("AWS::Lambda::EventSourceMapping")
    ]
    assert settings == [(2_000, -1), (10, 3_600)]


def test_mapping_reads_a_registered_consumer_with_access_to_its_stream(
    stacks: Callable[[str], CloudAssembly],
) -> None:
    shared = stacks("shared")
    for mapping in shared.of_type("AWS::Lambda::EventSourceMapping"):
        assert mapping.properties["EventSourceArn"] == CONSUMER_ARN
    on = {str(statement["Resource"]) for statement in _statements(shared)}
    assert {STREAM_ARN, CONSUMER_ARN} <= on


def test_an_imported_function_is_granted_through_its_role(
    stacks: Callable[[str], CloudAssembly],
) -> None:
    foreign = stacks("foreign")
    assert foreign.one("AWS::IAM::Policy").properties["Roles"] == ["billing"]
    assert foreign.of_type("AWS::Lambda::Function") == []


def test_function_is_granted_the_kms_keys_of_the_stream_and_the_bucket(
    stacks: Callable[[str], CloudAssembly],
) -> None:
    foreign = stacks("foreign")
    granted = {
        foreign.follow(statement["Resource"])[0].logical_id[:9]: statement["Action"]
        for statement in _statements(foreign)
        if "kms:" in str(statement["Action"])
    }
    assert granted == {
        "StreamKey": "kms:Decrypt",
        "BucketKey": ["kms:Decrypt", "kms:GenerateDataKey"],
    }


def test_mapping_can_start_at_a_timestamp(stacks: Callable[[str], CloudAssembly]) -> None:
    properties = _mapping(stacks("foreign")).properties
    assert properties["StartingPosition"] == "AT_TIMESTAMP"
    assert properties["StartingPositionTimestamp"] == 1_780_000_000


def _connected(folder: Path, connect: Callable[[Any, Any, Any], Any]) -> CloudAssembly:
    """Synthesizes a stack whose function and stream are joined by ``connect(stack, function,
    stream)``.
    """
    from aws_cdk import App, Stack
    from aws_cdk import aws_kinesis as kinesis

    app = App(outdir=str(folder), analytics_reporting=False)
    stack = Stack(app, "orders")
    stream = kinesis.Stream(stack, "Stream")
    connect(stack, _function(stack), stream)
    app.synth()
    return CloudAssembly(folder)


def _cdks_own(stream: Any, **changed: Any) -> Any:
    from aws_cdk import aws_lambda as lambda_
    from aws_cdk.aws_lambda_event_sources import KinesisEventSource

    position = lambda_.StartingPosition.LATEST
    return KinesisEventSource(stream, starting_position=position, batch_size=10, **changed)


def test_existing_mapping_is_adopted_in_place(tmp_path: Path) -> None:
    from stacks.constructs import KeyedConsumer

    before = _connected(
        tmp_path / "before",
        lambda _, function, stream: function.add_event_source(_cdks_own(stream)),
    )
    after = _connected(
        tmp_path / "after",
        lambda stack, function, stream: KeyedConsumer(
            stack,
            "Billing",
            function=function,
            source=stream,
            consumer="billing",
            adopts=_cdks_own(stream),
        ),
    )
    assert lost(before, after) == conflicts(before, after) == []
    old, new = _mapping(before), _mapping(after)
    assert old.logical_id == new.logical_id
    assert (old.properties["BatchSize"], new.properties["BatchSize"]) == (10, 100)
    assert new.properties["StartingPosition"] == "LATEST"
    assert new.properties["FunctionResponseTypes"] == ["ReportBatchItemFailures"]


def test_existing_mapping_conflicts_with_its_replacement_unless_adopted(tmp_path: Path) -> None:
    from stacks.constructs import KeyedConsumer

    before = _connected(
        tmp_path / "before",
        lambda _, function, stream: function.add_event_source(_cdks_own(stream)),
    )
    after = _connected(
        tmp_path / "after",
        lambda stack, function, stream: KeyedConsumer(
            stack, "Billing", function=function, source=stream, consumer="billing"
        ),
    )
    assert lost(before, after) == ["AWS::Lambda::EventSourceMapping"]
    assert len(conflicts(before, after)) == 1


@pytest.mark.parametrize(
    ("case", "refusal"),
    [
        ("another source", r"adopts and source must refer to the same stream"),
        ("another position", r"the adopted mapping's 'LATEST', got 'TRIM_HORIZON'"),
        ("a window", r"adopts must not have a tumbling_window"),
    ],
)
def test_adopting_an_incompatible_mapping_is_rejected(
    tmp_path: Path, case: str, refusal: str
) -> None:
    def connect(stack: Any, function: Any, stream: Any) -> None:
        from aws_cdk import Duration
        from aws_cdk import aws_kinesis as kinesis

        from stacks.constructs import KeyedConsumer, MappingProps

        window = {"tumbling_window": Duration.seconds(30)} if case == "a window" else {}
        old = kinesis.Stream(stack, "Old") if case == "another source" else stream
        KeyedConsumer(
            stack,
            "Billing",
            function=function,
            source=stream,
            consumer="billing",
            adopts=_cdks_own(old, **window),
            mapping=(
                MappingProps(starting_position="TRIM_HORIZON")
                if case == "another position"
                else None
            ),
        )

    with pytest.raises(ValueError, match=refusal):
        _connected(tmp_path, connect)


@pytest.mark.parametrize(
    ("props", "refusal"),
    [
        ({"batch_size": 0}, r"batch_size\n.*must be an integer from 1 to 10000, got 0"),
        ({"parallelization_factor": 11}, r"parallelization_factor\n.*from 1 to 10, got 11"),
        ({"batching_window_s": True}, r"batching_window_s\n.*from 0 to 300, got True"),
        ({"starting_position": "NOW"}, r"one of LATEST, TRIM_HORIZON, AT_TIMESTAMP, got 'NOW'"),
        ({"starting_position": "AT_TIMESTAMP"}, r"requires starting_timestamp_s"),
        ({"starting_timestamp_s": 1}, r"starting_position must be AT_TIMESTAMP when"),
        ({"tumbling_window_s": 30}, r"tumbling_window_s\n.*not permitted"),
        ({"max_record_age_s": 3_600}, r"max_record_age_s must be -1 .* park, got 3600"),
        ({"retry_attempts": 99}, r"retry_attempts must be .* from 100 to .* park, got 99"),
        ({"policy": "drop", "retry_attempts": -1}, r"retry_attempts .* from 0 to .* drop, got -1"),
        ({"policy": "drop", "max_record_age_s": -1}, r"max_record_age_s .* from 60 to .* got -1"),
    ],
)
def test_a_mapping_that_cannot_keep_the_contract_is_refused(
    props: dict[str, Any], refusal: str
) -> None:
    from stacks.constructs import MappingProps, Policy

    chosen = props | {"policy": Policy(props.get("policy", "park"))}
    with pytest.raises(ValueError, match=refusal):
        MappingProps(**chosen)


def test_invalid_consumer_name_is_rejected() -> None:
    from stacks.constructs import LotPart

    with pytest.raises(ValueError, match=r"consumer must be 1 to 100 letters.* got 'b#c'"):
        LotPart(None, "b#c")  # type: ignore[arg-type]


def _billing(stack, function, source, **arguments):
    from stacks.constructs import KeyedConsumer

    return KeyedConsumer(
        stack, "Billing", function=function, source=source, consumer="billing", **arguments
    )


@pytest.mark.parametrize("kind", ["alias", "version"])
def test_alarms_of_a_qualified_function_use_its_plain_name(tmp_path, kind):
    def connect(stack, function, stream):
        target = function.add_alias("live") if kind == "alias" else function.current_version
        for name, value in _billing(stack, target, stream).environment.items():
            function.add_environment(name, value)

    app = _connected(tmp_path, connect)
    values = [
        each["Value"]
        for alarm in app.of_type("AWS::CloudWatch::Alarm")
        for each in alarm.properties.get("Dimensions", ())
        if each["Name"] in ("FunctionName", "function")
    ]
    name = {"Ref": app.one("AWS::Lambda::Function").logical_id}
    if kind == "alias":  # arn:aws:lambda:REGION:ACCOUNT:function:NAME:live
        arn = {"Ref": app.one("AWS::Lambda::Alias").logical_id}
        name = {"Fn::Select": [6, {"Fn::Split": [":", arn]}]}
    assert values == [name] * 7
    assert app.one("AWS::Lambda::EventInvokeConfig").properties["Qualifier"] != "$LATEST"


@pytest.mark.parametrize(
    ("account", "count", "conditional"),
    [("111122223333", 3, False), ("444455556666", 0, False), (None, 3, True)],
)
def test_fan_out_alarms_exist_only_in_the_streams_account(tmp_path, account, count, conditional):
    from aws_cdk import App, Environment, Stack, aws_kinesis

    from stacks.constructs import ConsumerDashboard

    app = App(outdir=str(tmp_path))
    stack = Stack(app, "orders", env=Environment(account=account, region="eu-west-1"))
    source = aws_kinesis.StreamConsumer.from_stream_consumer_arn(stack, "Efo", CONSUMER_ARN)
    ConsumerDashboard(stack, "Dashboard", consumer=_billing(stack, _function(stack), source))
    app.synth()
    made = CloudAssembly(tmp_path)
    alarms = made.of_type("AWS::CloudWatch::Alarm")
    of_stream = [each for each in alarms if each.properties.get("Namespace") == "AWS/Kinesis"]
    assert ["Condition" in each.body for each in of_stream] == [conditional] * count
    conditions = list(made.templates["orders"].get("Conditions", {}).values())
    same_account = {"Fn::Equals": [{"Ref": "AWS::AccountId"}, "111122223333"]}
    assert (same_account in conditions) is conditional
    dashboard = made.one("AWS::CloudWatch::Dashboard", DashboardName="orders-billing-eu-west-1")
    for alarm in alarms:
        assert (alarm.logical_id in str(dashboard.body)) is ("Condition" not in alarm.body)


def test_the_app_can_configure_async_invocation_afterwards(tmp_path):
    def connect(stack, function, stream):
        _billing(stack, function, stream, alarms=None)
        function.configure_async_invoke(retry_attempts=2)

    config = _connected(tmp_path, connect).one("AWS::Lambda::EventInvokeConfig")
    assert config.properties["MaximumRetryAttempts"] == 2


def test_risky_limits_are_deployed_with_a_warning(tmp_path):
    from stacks.constructs import MappingProps

    def connect(stack, function, stream):
        function.node.default_child.reserved_concurrent_executions = 1
        _billing(stack, function, stream, mapping=MappingProps(retry_attempts=100), alarms=None)
        stack.node.root.synth()  # Template tests often synthesize an app twice.

    app = _connected(tmp_path, connect)
    assert _mapping(app).properties["MaximumRetryAttempts"] == 100
    assert "retry_attempts is 100" in app.annotations
    assert "reserved_concurrent_executions is 1" in app.annotations


def test_alarms_can_be_created_separately_with_a_prefix_and_without_parking(tmp_path):
    from dataclasses import replace

    from stacks.constructs import AlarmProps, ConsumerAlarms

    def connect(stack, function, stream):
        consumer = _billing(stack, function, stream, alarms=None)
        assert (consumer.alarms, consumer.source.arn) == (None, stream.stream_arn)
        watched = replace(consumer.watched, parks=False)
        ConsumerAlarms(stack, "Alarms", watched, AlarmProps(name_prefix=""))

    app = _connected(tmp_path, connect)
    names = {each.properties["AlarmName"] for each in app.of_type("AWS::CloudWatch::Alarm")}
    assert "billing-failed" in names
    assert not names & {"billing-parked", "billing-parked-age", "billing-resting"}
    assert "billing-mostly-parked" not in names


def test_wrong_arguments_are_named():
    from aws_cdk import Stack

    from stacks.constructs import ConsumerDashboard

    stack = Stack()
    with pytest.raises(ValueError, match=r"redrive_every_min must be .* 1 to 1440, got 0"):
        _billing(stack, None, None, redrive_every_min=0)
    with pytest.raises(TypeError, match=r"source must be a Kinesis stream .* got 'arn:"):
        _billing(stack, None, STREAM_ARN)
    with pytest.raises(TypeError, match="consumer must be a KeyedConsumer, got 'billing'"):
        ConsumerDashboard(stack, "Dashboard", consumer="billing")
