"""Synthesis warns if two enabled mappings read one stream consumer."""

from pathlib import Path

import pytest
from aws_cdk import App, Stack, aws_kinesis, aws_lambda
from aws_cdk.aws_lambda_event_sources import KinesisConsumerEventSource

from stacks.constructs import KeyedConsumer
from tests.stacks.cloud_assembly import CloudAssembly
from tests.stacks.construct_helpers import new_function, warnings_of

ARN = "arn:aws:kinesis:us-east-1:111122223333:stream/orders/consumer/billing:1700000000"
SHARED_WITH = {
    "shared": ["shared/Second/Mapping", "shared/First/Mapping"],
    "imported": ["imported/Second/Mapping", "imported/First/Mapping"],
    "plain": ["plain/Function/KinesisConsumerEventSource"],
    "owner": ["guest/Second/Mapping"],
    "guest": ["owner/First/Mapping"],
    "paused": [],
    "disabled": [],
    "polling": [],
}
"""The other mapping in each warning of a stack. All the stacks use the same construct IDs."""


def consume(stack, name, source, **arguments):
    function = new_function(stack, f"{name}Function")
    KeyedConsumer(
        stack, name, function=function, source=source, consumer=name, alarms=None, **arguments
    )


def event_source(source, **arguments):
    position = aws_lambda.StartingPosition.TRIM_HORIZON
    return KinesisConsumerEventSource(source, starting_position=position, **arguments)


@pytest.fixture(scope="module")
def synthesized_cases(tmp_path_factory):
    app = App(outdir=str(tmp_path_factory.mktemp("cdk")))

    def with_first_consumer(name):
        stack = Stack(app, name)
        stream = aws_kinesis.Stream(stack, "Orders")
        source = aws_kinesis.StreamConsumer(stack, "Efo", stream=stream, stream_consumer_name="efo")
        consume(stack, "First", source)
        return stack, source

    stack, source = with_first_consumer("shared")
    consume(stack, "Second", source, paused=False)
    stack, source = with_first_consumer("plain")
    new_function(stack).add_event_source(event_source(source))
    stack, source = with_first_consumer("owner")
    consume(Stack(app, "guest"), "Second", source)
    stack, source = with_first_consumer("paused")
    consume(stack, "Second", source, paused=True)
    stack, source = with_first_consumer("disabled")
    consume(stack, "Second", source, adopts=event_source(source, enabled=False))
    stack, source = with_first_consumer("polling")
    for name in ("Second", "Third"):
        consume(stack, name, source.stream)
    stack = Stack(app, "imported")
    for name in ("First", "Second"):
        source = aws_kinesis.StreamConsumer.from_stream_consumer_arn(stack, f"{name}Efo", ARN)
        consume(stack, name, source)
    return CloudAssembly(Path(app.synth().directory))


@pytest.mark.parametrize("stack", SHARED_WITH)
def test_the_warning_names_each_other_enabled_mapping(synthesized_cases, stack):
    warnings = [text for text in warnings_of(synthesized_cases, stack) if "shared-stream" in text]
    for warning, other in zip(warnings, SHARED_WITH[stack], strict=True):
        assert f"shares its stream consumer with {other}" in warning
        assert "StreamConsumer(" in warning
