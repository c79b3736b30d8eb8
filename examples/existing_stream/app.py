"""Connects a function to an existing stream: `npx aws-cdk@2 deploy -c stream_arn=ARN`."""

from pathlib import Path

from aws_cdk import App, Duration, Stack
from aws_cdk import aws_kinesis as kinesis
from aws_cdk import aws_lambda as lambda_
from shardlane_cdk import ConsumerDashboard, KeyedConsumer, ShardlaneLayer

STREAM = "arn:aws:kinesis:eu-west-1:111122223333:stream/order-events"
CODE = Path(__file__).parent / "function"


def build(app: App) -> Stack:
    stack = Stack(app, "billing")
    function = lambda_.Function(
        stack,
        "Function",
        function_name="billing",
        runtime=lambda_.Runtime.PYTHON_3_13,
        code=lambda_.Code.from_asset(str(CODE), exclude=["**/__pycache__"]),
        handler="billing.lambda_handler",
        layers=[ShardlaneLayer(stack, "Shardlane")],
        timeout=Duration.seconds(30),
    )
    stream_arn = app.node.try_get_context("stream_arn") or STREAM
    stream = kinesis.Stream.from_stream_arn(stack, "Stream", stream_arn)
    consumer = KeyedConsumer(
        stack, "Billing", function=function, source=stream, consumer="billing", latency_metric=True
    )
    ConsumerDashboard(stack, "Dashboard", consumer=consumer)
    return stack


if __name__ == "__main__":
    build(app := App())
    app.synth()
