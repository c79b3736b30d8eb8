"""Connects a function to an existing stream: `npx aws-cdk@latest deploy -c stream_arn=ARN`."""

from pathlib import Path

from aws_cdk import App, Aws, CfnRule, Duration, Environment, Fn, RemovalPolicy, Stack
from aws_cdk import aws_kinesis as kinesis
from aws_cdk import aws_kms as kms
from aws_cdk import aws_lambda as lambda_
from aws_cdk import aws_logs as logs
from shardlane_cdk import AlarmProps, AlarmTopic, ConsumerDashboard, KeyedConsumer, ShardlaneLayer

PLACEHOLDER_ACCOUNT = "111122223333"
STREAM = f"arn:aws:kinesis:eu-west-1:{PLACEHOLDER_ACCOUNT}:stream/order-events"
CODE = Path(__file__).parent / "function"


def build(app: App) -> Stack:
    setting = app.node.try_get_context
    stack = new_stack(app, setting("stream_arn"))
    function = lambda_.Function(
        stack,
        "Function",
        function_name="billing",
        runtime=lambda_.Runtime.PYTHON_3_13,
        code=lambda_.Code.from_asset(str(CODE), exclude=["**/__pycache__"]),
        handler="billing.lambda_handler",
        layers=[ShardlaneLayer(stack, "Shardlane")],
        # A backlog fills the batches. Allow 512 MB if the records are KPL aggregates.
        memory_size=256,
        environment={"MALLOC_ARENA_MAX": "1"},  # Otherwise, memory grows with each worker.
        timeout=Duration.seconds(30),
        log_group=logs.LogGroup(
            stack,
            "Logs",
            retention=logs.RetentionDays.ONE_MONTH,
            removal_policy=RemovalPolicy.DESTROY,
        ),
    )
    key_arn = setting("stream_key_arn")
    stream = kinesis.Stream.from_stream_attributes(
        stack,
        "Stream",
        stream_arn=setting("stream_arn") or STREAM,
        encryption_key=kms.Key.from_key_arn(stack, "StreamKey", key_arn) if key_arn else None,
    )
    consumer = KeyedConsumer(
        stack,
        "Billing",
        function=function,
        source=stream,
        consumer="billing",
        alarms=AlarmProps(topic=AlarmTopic(stack, "Alarms", email=setting("alarm_email"))),
        latency_metric=True,
        paused=False,  # Reverting a later change to True then resumes the mapping.
    )
    ConsumerDashboard(stack, "Dashboard", consumer=consumer)
    return stack


def new_stack(app: App, stream_arn: str | None) -> Stack:
    """A stack in the stream's Region. Without a stream, it can be synthesized but not deployed."""
    if stream_arn:
        if stream_arn.count(":") != 5:
            raise ValueError(f"stream_arn must look like {STREAM}, got {stream_arn!r}")
        return Stack(app, "billing", env=Environment(region=stream_arn.split(":")[3]))
    stack = Stack(app, "billing")
    # CloudFormation checks a rule before it creates or changes any resource.
    CfnRule(stack, "StreamIsGiven").add_assertion(
        Fn.condition_equals(Aws.ACCOUNT_ID, PLACEHOLDER_ACCOUNT),
        "Pass the ARN of your stream with -c stream_arn=ARN",
    )
    return stack


if __name__ == "__main__":
    build(app := App())
    app.synth()
