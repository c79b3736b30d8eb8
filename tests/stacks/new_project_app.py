"""An app of several stacks that is checked by cdk-nag. Run it in a process of its own, because the
CDK's list of runtimes is global."""

import sys
from pathlib import Path

from aws_cdk import (
    Acknowledgment,
    App,
    Duration,
    NestedStack,
    Stack,
    Validations,
    aws_cloudwatch,
    aws_dynamodb,
    aws_iam,
    aws_kinesis,
    aws_lambda,
    aws_sqs,
)
from cdk_nag import AwsSolutionsChecks

from stacks import constructs as ours

HANDLER = """
import os

import boto3
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import KeyedBatchProcessor, failure_policy

processor = KeyedBatchProcessor(on_failure=failure_policy(os.environ))


def forward(record):
    body = record.kinesis.data_as_text()
    boto3.client("sqs").send_message(QueueUrl=os.environ["RESULTS"], MessageBody=body)


def handler(event, context):
    return process_partial_response(event, forward, processor, context)
"""


def accept(construct, rule):
    reason = "The finding is about the app's own resource."
    Validations.of(construct).acknowledge(
        Acknowledgment(id=f"AwsSolutions::AwsSolutions-{rule}", reason=reason)
    )


def add_function(scope, name, **arguments):
    principal = aws_iam.ServicePrincipal("lambda.amazonaws.com")
    return aws_lambda.Function(
        scope,
        name,
        runtime=aws_lambda.Runtime.PYTHON_3_14,
        code=aws_lambda.Code.from_asset(str(code)),
        handler="index.handler",
        timeout=Duration.seconds(60),
        role=aws_iam.Role(scope, f"{name}Role", assumed_by=principal),
        **arguments,
    )


code = Path(sys.argv[1])
(code / "index.py").write_text(HANDLER)
app = App(analytics_reporting=False)

data = Stack(app, "Data", stack_name="shop-data")
stream = aws_kinesis.Stream(data, "Orders", stream_name="orders")
results = aws_sqs.Queue(data, "Results", queue_name="results", enforce_ssl=True)
bucket = ours.OnFailureBucket(data, "Discarded")
lot = ours.ParkingLot(data, "Lot")
layer = ours.ShardlaneLayer(data, "Shardlane")
table = aws_dynamodb.Table(
    data,
    "Customers",
    partition_key=aws_dynamodb.Attribute(name="id", type=aws_dynamodb.AttributeType.STRING),
    stream=aws_dynamodb.StreamViewType.NEW_IMAGE,
)
for construct, rule in ((stream, "KDS3"), (results, "SQS3"), (bucket, "S1"), (table, "DDB3")):
    accept(construct, rule)

shop = Stack(app, "Shop", stack_name="shop-consumers")
arguments = {"layers": [layer], "environment": {"RESULTS": results.queue_url}}
billing = add_function(shop, "Billing", **arguments)
consumer = ours.KeyedConsumer(
    shop, "Orders", function=billing, source=stream, consumer=lot.part("billing"), on_failure=bucket
)
add_function(shop, "Report")
add_function(NestedStack(shop, "Monthly"), "Report")

changes = Stack(app, "Changes")
for name, arn in (("Customers", table.table_stream_arn), ("Orders", stream.stream_arn)):
    aws_lambda.EventSourceMapping(
        changes,
        name,
        target=billing,
        event_source_arn=arn,
        starting_position=aws_lambda.StartingPosition.TRIM_HORIZON,
        enabled=False,
    )

dead = consumer.alarms.by_name["dead"]
monitoring = Stack(app, "Monitoring")
ours.ConsumerDashboard(monitoring, "Dashboard", consumer=consumer)
widget = aws_cloudwatch.AlarmStatusWidget(alarms=[dead])
aws_cloudwatch.Dashboard(monitoring, "Status", widgets=[[widget]])
aws_cloudwatch.CompositeAlarm(Stack(app, "Paging"), "Down", alarm_rule=dead)

flows = Stack(app, "Flows")
durable = aws_lambda.DurableConfig(execution_timeout=Duration.minutes(15))
live = add_function(flows, "Flow", durable_config=durable, **arguments).add_alias("live")
refunds = aws_kinesis.Stream.from_stream_arn(
    flows, "Stream", flows.format_arn(service="kinesis", resource="stream/refunds")
)
flow = ours.KeyedConsumer(flows, "Refunds", function=live, source=refunds, consumer="refunds")
for name, value in flow.environment.items():
    live.lambda_.add_environment(name, value)

Validations.of(app).add_plugins(AwsSolutionsChecks())
app.synth()
