"""A stream consumer's name is unique only within its stream."""

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest

from shardlane_lab.aws.services import local_client
from shardlane_lab.aws.stack import LocalStack
from shardlane_lab.aws.template import ConsumerSpec, read_assembly
from shardlane_lab.experiment.file import Experiment
from shardlane_lab.experiment.local import wire
from tests.lab.aws.synthesized_app import (
    SynthesizedApp,
    attribute,
    consumer,
    function,
    mapping,
    ref,
    stream,
)

STREAMS = ("orders", "refunds")
HANDLER = """
import os

def handler(event, context):
    for record in event["Records"]:
        print("received", record["kinesis"]["partitionKey"], record["eventSourceARN"],
              os.environ["CONSUMER"])
"""


def read_app(folder, consumer_name):
    """Returns an app in which each stream has its own function and stream consumer."""
    resources = {}
    for name in STREAMS:
        reader = ref(f"{name}Consumer")
        variables = {"Variables": {"CONSUMER": reader}}
        resources |= {
            name: stream(name),
            f"{name}Consumer": consumer(consumer_name, attribute(name)),
            f"{name}Function": function(name, Timeout=60, Environment=variables),
            f"{name}Mapping": mapping(reader, name, StartingPosition="TRIM_HORIZON"),
        }
    SynthesizedApp(folder).stack("S", resources, assets=("code",))
    (folder / "asset.code" / "app.py").write_text(HANDLER, encoding="utf-8")
    return read_assembly(folder)


def put_one_record_each(stack):
    with closing(local_client("kinesis", stack.kinesis_endpoint)) as kinesis:
        for name in STREAMS:
            kinesis.put_record(StreamName=name, PartitionKey=name, Data=b"1")


@pytest.mark.long("it runs local services and functions in real time")
@pytest.mark.parametrize("consumer_name", ["billing", "orders"])
def test_each_mapping_reads_its_own_stream(tmp_path, consumer_name):
    async def receive():
        received = asyncio.Queue()

        def on_log(function_name, line):
            if line.startswith("received"):
                received.put_nowait((function_name, line.split()[1:]))

        async with LocalStack(read_app(tmp_path, consumer_name), on_log=on_log) as stack:
            await asyncio.to_thread(put_one_record_each, stack)
            async with asyncio.timeout(60):
                return stack.arns, dict([await received.get() for _ in STREAMS])

    arns, received = asyncio.run(receive())
    for name in STREAMS:
        key, source_arn, variable = received[name]
        assert key == name
        assert arns[name].endswith(f":stream/{name}")
        assert source_arn.startswith(f"{arns[name]}/consumer/{consumer_name}:")
        assert source_arn == variable == arns[f"{name}/{consumer_name}"]
    assert consumer_name in arns


def test_experiment_keeps_the_stream_consumers_of_both_streams(tmp_path):
    template = read_app(tmp_path, "billing")
    experiment = Experiment.model_validate(
        {
            "name": "fan-out",
            "title": "Fan-out",
            "seconds": 1,
            "load": {"rate_per_s": 1},
            "consumers": [{"kind": "lambda-efo"}],
        }
    )
    wired, _ = wire(experiment, replace(template, mappings=template.mappings_of("orders")))
    assert wired.consumers == tuple(ConsumerSpec(name="billing", stream=name) for name in STREAMS)
