"""Tests of the AWS run mode against the local stack, which receives the same API calls.

These tests have never run on AWS itself.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from shardlane_cli.common.aws import Clients
from shardlane_lab.aws.sandbox import LOCAL_REGION
from shardlane_lab.aws.services import local_client
from shardlane_lab.aws.stack import LocalStack
from shardlane_lab.aws.template import Template, read_assembly
from shardlane_lab.experiment import file as experiment_file
from shardlane_lab.experiment.aws import AwsRun, check_fits, stack_outputs
from shardlane_lab.experiment.file import Experiment
from shardlane_lab.experiment.process import local_environment
from shardlane_lab.experiment.progress import Progress
from shardlane_lab.experiment.record import Run
from tests.stacks.cloud_assembly import CloudAssembly

pytestmark = pytest.mark.long(
    "the whole local stack and processes of its own, and latency lines that take their way "
    "through the logs"
)
LOAD = "order-latency-load"


def experiment(seconds: float, rate_per_s: float = 10) -> Experiment:
    whole = experiment_file.load(experiment_file.find("round-1")).model_dump(exclude_unset=True)
    whole["load"]["rate_per_s"] = rate_per_s
    # This is one more subscriber than the stage has registered stream consumers for.
    whole["consumers"][2]["count"] = 2
    return Experiment.model_validate(whole | {"seconds": seconds})


def subscribers(seconds: float) -> Experiment:
    """Returns an experiment with one fan-out function and two fan-out subscribers."""
    values = experiment(seconds).model_dump(exclude_unset=True)
    kept = [each for each in values["consumers"] if each["kind"].endswith("-efo")]
    return Experiment.model_validate(values | {"consumers": kept})


def one_function(seconds: float) -> Experiment:
    values = experiment(seconds).model_dump(exclude_unset=True)
    return Experiment.model_validate(values | {"consumers": [{"kind": "lambda-efo"}]})


class LocalClients(Clients):
    """Clients for the local stack, with a fake CloudFormation client.

    The local stack has no CloudFormation, so this class responds as if the template were deployed.
    """

    def __init__(self, services: LocalStack, outputs: dict[str, str]) -> None:
        self.region: str = LOCAL_REGION
        self.variables = services.variables()
        self._outputs = outputs

    def __call__(self, service: str, *, response_timeout_s: float | None = None) -> Any:
        if service == "cloudformation":
            return self
        endpoint = self.variables.get(
            f"AWS_ENDPOINT_URL_{service.upper()}", self.variables["AWS_ENDPOINT_URL"]
        )
        return local_client(service, endpoint, self.region)

    def describe_stacks(self, *, StackName: str) -> dict[str, Any]:  # noqa: N803 – boto3's name
        assert StackName == "shardlane-dev"
        outputs = [{"OutputKey": key, "OutputValue": value} for key, value in self._outputs.items()]
        return {"Stacks": [{"StackStatus": "CREATE_COMPLETE", "Outputs": outputs}]}


def with_load_function(template: Template) -> Template:
    """Returns the template with the load function added, as in a stage that deploys it."""
    efo = next(each for each in template.functions if each.name == "order-latency-efo")
    load = replace(
        efo,
        name=LOAD,
        code_folder=Path(__file__).parents[3] / "functions" / "load",
        environment={"STREAM_NAME": "order-events", "POWERTOOLS_SERVICE_NAME": LOAD},
    )
    return replace(template, functions=(*template.functions, load))


class QuickRun(AwsRun):
    quiet_s, look_every_s, metrics_s = 60, 0.5, 30


def a_run(
    chosen: Experiment, clients: LocalClients, progress: Progress, *, in_region: bool = False
) -> AwsRun:
    return QuickRun(
        chosen,
        progress,
        clients=clients,
        outputs=stack_outputs(clients, "dev"),
        environment=local_environment(clients.variables),
        in_region=in_region,
    )


def registered(clients: LocalClients) -> set[str]:
    arn = stack_outputs(clients, "dev")["StreamArn"]
    found = clients("kinesis").list_stream_consumers(StreamARN=arn)
    return {each["ConsumerName"] for each in found["Consumers"]}


def test_a_whole_run_and_a_stopped_one_leave_nothing_behind(assembly: Path) -> None:
    deployed = CloudAssembly(assembly)
    outputs = deployed.resolved(deployed.outputs) | {"LoadFunctionName": LOAD}
    asyncio.run(_both(with_load_function(read_assembly(assembly)), outputs))


async def _both(template: Template, deployed: dict[str, str]) -> None:
    async with LocalStack(template) as services:
        clients = LocalClients(services, deployed)
        before = await asyncio.to_thread(registered, clients)
        assert before >= {"shardlane-dev-lambda-efo", "shardlane-dev-boto3-efo"}
        chosen = experiment(seconds=3)
        outputs = stack_outputs(clients, "dev")
        await asyncio.to_thread(check_fits, chosen, clients, outputs, in_region=True)
        assert_whole(await _played(chosen, clients))
        assert await asyncio.to_thread(registered, clients) == before
        assert_sent_in_region(await _played(one_function(seconds=3), clients, in_region=True))
        assert_stopped(await _stopped(subscribers(seconds=120), clients))
        assert await asyncio.to_thread(registered, clients) == before


async def _played(chosen: Experiment, clients: LocalClients, *, in_region: bool = False) -> Run:
    with Progress("aws") as progress:
        aws = a_run(chosen, clients, progress, in_region=in_region)
        await aws.run()
    return aws.result()


def assert_whole(run: Run) -> None:
    assert run.record.target == "aws"
    assert run.record.complete
    assert run.record.sent == 30
    for consumer in run.record.consumers:
        seen = {sample.seq for sample in run.samples if sample.label == consumer.label}
        assert seen == set(range(30)), consumer.label
    counted = [row for row in run.statistics if row.name == "IncomingRecords"]
    assert sum(row.sum for row in counted) == 30
    names = {row.name for row in run.statistics}
    assert names >= {"Invocations", "InvokedEventCount", "GetRecords.Success"}


def assert_sent_in_region(run: Run) -> None:
    """Asserts that the load function sent the records, and that each sample has its timestamps."""
    assert run.record.complete
    assert run.record.environment["load"] == "region"
    assert run.record.sent == 30
    for sample in run.samples:
        assert sample.sent_ms >= run.record.started_ms
        assert sample.scheduled_ms == pytest.approx(run.record.started_ms + sample.seq * 100)


async def _stopped(chosen: Experiment, clients: LocalClients) -> Run:
    """Cancels a run as Ctrl-C does, once every consumer has a sample, and returns the result."""
    before = await asyncio.to_thread(registered, clients)
    with Progress("aws") as progress:
        aws = a_run(chosen, clients, progress)
        running = asyncio.create_task(aws.run())
        while len({sample.label for sample in aws.result().samples}) < len(chosen.labels()):
            done, _ = await asyncio.wait((running,), timeout=0.2)
            assert not done, running.result()
        assert await asyncio.to_thread(registered, clients) > before
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    return aws.result()


def assert_stopped(run: Run) -> None:
    assert not run.record.complete
    assert 0 < run.record.sent < 1200
    assert {sample.label for sample in run.samples} == {each.label for each in run.record.consumers}
    assert run.statistics
