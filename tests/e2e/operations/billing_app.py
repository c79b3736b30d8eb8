"""The source of the CDK app that the operational soak tests deploy."""

APP = """
from aws_cdk import App, Duration, Stack, aws_kinesis, aws_lambda
from shardlane_cdk import KeyedConsumer, ShardlaneLayer

app = App()
stack = Stack(app, "billing")
stream = aws_kinesis.Stream(stack, "Orders", stream_name="orders", shard_count=1)
function = aws_lambda.Function(
    stack, "Function", function_name="billing", runtime=aws_lambda.Runtime.PYTHON_3_13,
    code=aws_lambda.Code.from_asset("function"), handler="billing.handler",
    timeout=Duration.seconds(30), layers=[ShardlaneLayer(stack, "Shardlane")],
)
KeyedConsumer(stack, "Billing", function=function, source=stream, consumer="billing")
app.synth()
"""
