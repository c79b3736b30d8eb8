"""A run on AWS. The deployed functions are already reading, and other consumers run locally.

Errors from boto3 propagate to the command, which explains them.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AsyncExitStack
from dataclasses import asdict, replace
from typing import Any

from botocore.exceptions import ClientError

from shardlane.measurement.latency import MESSAGE, samples_in_text
from shardlane_cli.common.aws import Clients, describe_aws_error, get_error_code
from shardlane_cli.common.text import quote_for_shell
from shardlane_lab.aws.blocking import finish_in_thread
from shardlane_lab.aws.mapping_config import RECOMMENDED, mapping_config
from shardlane_lab.errors import LabError
from shardlane_lab.experiment.deployed import (
    AHEAD_MS,
    MAX_CLOCK_SKEW_MS,
    PART_MS,
    LogTail,
    datapoints,
    existing_stacks,
    invoke_load,
    outputs_of,
)
from shardlane_lab.experiment.file import FAN_OUT_KINDS, Consumer, Experiment
from shardlane_lab.experiment.log_level import find_log_level_problems
from shardlane_lab.experiment.progress import Progress
from shardlane_lab.experiment.record import ConsumerRecord, Kind, Sample, start_on_aws_ms
from shardlane_lab.experiment.run import InProcesses
from shardlane_lab.metric import MinuteStatistic, dimensions

FUNCTIONS: Mapping[Kind, str] = {"lambda-standard": "Standard", "lambda-efo": "Efo"}
"""The prefix of each function's stack outputs."""
OUTPUTS = (
    *("StreamName", "StreamArn", "LambdaEfoConsumerName", "Boto3EfoConsumerName"),
    *(
        f"{name}{field}"
        for name in FUNCTIONS.values()
        for field in ("FunctionName", "LogGroupName")
    ),
    *(f"{name}MappingId" for name in FUNCTIONS.values()),
)


def stack_outputs(clients: Clients, stage: str, stack_name: str | None = None) -> dict[str, str]:
    """Returns the CloudFormation outputs of the stack ``stack_name``, or else of the stage.

    Raises ``LabError`` with the name of a missing stack or output.
    """
    if stack_name is None:
        stacks = _find_stacks_of_stage(clients, stage)
    elif not (stacks := existing_stacks(clients, stack_name)):
        raise LabError(
            f"stack {stack_name} does not exist in this account and Region; check --stack, "
            "--region and --profile"
        )
    outputs = outputs_of(stacks.values())
    if missing := ", ".join(key for key in OUTPUTS if key not in outputs):
        stack_states = " and ".join(
            f"{name} ({stack['StackStatus']})" for name, stack in stacks.items()
        )
        raise LabError(
            f"outputs are missing from {stack_states}: {missing}; deploy the app again, with both "
            "measuring functions and both stream consumers"
        )
    return outputs


def _find_stacks_of_stage(clients: Clients, stage: str) -> dict[str, Any]:
    """Returns the description of the stack ``shardlane-<stage>``. Raises ``LabError``.

    If that stack does not exist, this reads ``shardlane-<stage>-stream`` and
    ``shardlane-<stage>-consumers``, which the CDK app's older ``four-stacks`` layout creates.
    """
    name = f"shardlane-{stage}"
    stacks = existing_stacks(clients, name) or existing_stacks(
        clients, f"{name}-stream", f"{name}-consumers"
    )
    if not stacks and existing_stacks(clients, f"{name}-latency"):
        raise LabError(
            f"stack {name}-latency has the layout latency-only and payloads set to any, so it "
            "takes no test load; read its dashboard, or choose another --stage"
        )
    if not stacks:
        raise LabError(
            f"stack {name} does not exist in this account and Region; deploy it with "
            f"`npx aws-cdk@latest deploy -c stage={quote_for_shell(stage)}` "
            "or choose another --stage. If you renamed the stack or put it in a CDK Stage, pass "
            "its name with --stack."
        )
    return stacks


def left_behind(clients: Clients, outputs: Mapping[str, str]) -> list[str]:
    """Returns the names of the stream consumers that other runs registered. Such a run may still be
    in progress, or may have been killed before it could clean up."""
    response = clients("kinesis").list_stream_consumers(StreamARN=outputs["StreamArn"])
    names = [consumer["ConsumerName"] for consumer in response["Consumers"]]
    return [name for name in names if name.startswith(f"{outputs['StreamName']}-run-")]


def check_fits(
    experiment: Experiment, clients: Clients, outputs: Mapping[str, str], *, in_region: bool
) -> None:
    """Raises ``LabError`` with every difference between the experiment and the deployed stack. A
    run never changes the deployment."""
    stream = clients("kinesis").describe_stream_summary(StreamName=outputs["StreamName"])
    shards = stream["StreamDescriptionSummary"]["OpenShardCount"]
    problems = [
        f"{name}: not supported on AWS; use --target local or simulated"
        for name in ("faults", "outages", "reshards")
        if getattr(experiment, name)
    ]
    if experiment.shards != shards:
        problems.append(
            f"shards: the experiment needs {experiment.shards}, but the stream has {shards}"
        )
    for consumer in experiment.consumers:
        if consumer.kind in FUNCTIONS:
            problems += _find_mismatches(experiment, consumer, clients("lambda"), outputs)
    if in_region and "LoadFunctionName" not in outputs:
        problems.append("--load region: this stage has no load function")
    if problems:
        details = "\n".join(f"  {problem}" for problem in problems)
        raise LabError(f"{experiment.name} does not match the deployed stack:\n{details}")


def _find_mismatches(
    experiment: Experiment, consumer: Consumer, functions: Any, outputs: Mapping[str, str]
) -> Iterator[str]:
    kind, name = consumer.kind, FUNCTIONS[consumer.kind]
    mapping = functions.get_event_source_mapping(UUID=outputs[f"{name}MappingId"])
    function = functions.get_function_configuration(FunctionName=outputs[f"{name}FunctionName"])
    if consumer.count > 1:
        yield f"{kind}: count must be 1 on AWS, got {consumer.count}"
    if mapping["State"] != "Enabled":
        yield f"{kind}: the event source mapping is {mapping['State']}, not Enabled"
    variables = function.get("Environment", {}).get("Variables", {})
    if variables.get("PAYLOADS") == "any":
        yield (
            f"{kind}: payloads must be test-load for the function to log its samples, but the "
            "deployed value is any; use a stage whose stream has no real records"
        )
    workers = variables.get("WORKERS", "1")
    if "workers" in consumer.model_fields_set and workers != str(consumer.workers):
        yield f"{kind}: workers is {consumer.workers}, but the deployed value is {workers}"
    for problem in find_log_level_problems(function):
        yield f"{kind}: {problem}"
    properties = RECOMMENDED.as_properties()
    config = mapping_config(
        {"StartingPosition": "LATEST"} | {key: mapping[key] for key in properties if key in mapping}
    )
    settings = asdict(experiment.mapping.over(config))
    for field, value in asdict(config).items():
        if settings[field] != value:
            yield f"{kind}: {field} is {settings[field]}, but the deployed value is {value}"


# --- the run ------------------------------------------------------------------------------------

OF_STREAM = (
    "IncomingRecords",
    "GetRecords.Success",
    "GetRecords.IteratorAgeMilliseconds",
    "ReadProvisionedThroughputExceeded",
)
OF_CONSUMER = (
    "SubscribeToShard.Success",
    "SubscribeToShard.RateExceeded",
    "SubscribeToShardEvent.MillisBehindLatest",
)
OF_FUNCTION = ("Invocations", "Errors", "Duration", "IteratorAge")
OF_MAPPING = ("InvokedEventCount",)
"""The metrics that a run saves for its report and the dashboard preview."""


class AwsRun(InProcesses):
    """A run against a deployed stack. However it ends, it removes what it registered or started."""

    target = "aws"
    active_within_s = 120.0
    quiet_s = 180.0
    """How long to wait for another sample. It is long because the functions' log lines reach
    CloudWatch Logs late."""
    look_every_s = 10.0
    """The interval between queries for logs and metrics."""
    metrics_s = 300.0
    """How long to wait for CloudWatch to count all records that were sent."""

    def __init__(
        self,
        experiment: Experiment,
        progress: Progress,
        journal: Callable[[Sample], object] | None = None,
        *,
        clients: Clients,
        outputs: Mapping[str, str],
        environment: Mapping[str, str],
        in_region: bool,
    ) -> None:
        """``environment`` gives the child processes access to the same account. With ``in_region``,
        the load function sends the records instead of this machine."""
        super().__init__(experiment, progress, journal)
        self.stream = outputs["StreamName"]
        self.variables = environment
        self._clients, self._outputs, self._in_region = clients, outputs, in_region
        self._statistics: list[MinuteStatistic] = []
        self._logs: dict[str, LogTail] = {}
        self._planned_ms = {record.seq: record.at_ms for record in experiment.plan().planned()}
        self.named = [
            self._assign_resources(label, consumer.kind) for label, consumer in experiment.labels()
        ]

    def _assign_resources(self, label: str, kind: Kind) -> ConsumerRecord:
        """Assigns resources to a consumer. The first boto3 subscriber uses the deployed stream
        consumer. Other subscribers get one whose name is unique to this run."""
        outputs, name = self._outputs, FUNCTIONS.get(kind)
        consumer = ConsumerRecord(label=label, kind=kind)
        if name is not None:
            return replace(
                consumer,
                function=outputs[f"{name}FunctionName"],
                mapping_uuid=outputs[f"{name}MappingId"],
                efo_consumer=outputs["LambdaEfoConsumerName"] if kind == "lambda-efo" else None,
            )
        if kind not in FAN_OUT_KINDS:
            return consumer
        if label in ("boto3-efo", "boto3-efo-1"):
            return replace(consumer, efo_consumer=outputs["Boto3EfoConsumerName"])
        return replace(consumer, efo_consumer=f"{self.stream}-run-{self.collector.run}-{label}")

    async def prepare(self, stack: AsyncExitStack) -> None:
        """Registers the additional stream consumers one at a time, because an account can have
        only five in the CREATING state."""
        for consumer in self.named:
            name = consumer.efo_consumer
            if name and name.startswith(f"{self.stream}-run-"):
                self.progress.say(f"registering stream consumer {name} for this run")
                # Schedule the cleanup first, because the registration can succeed even if its
                # response is lost.
                stack.push_async_callback(asyncio.to_thread, self.deregister, name)
                await self._register(name)

    async def _register(self, name: str) -> None:
        kinesis = self._clients("kinesis")
        request = {"StreamARN": self._outputs["StreamArn"], "ConsumerName": name}
        await finish_in_thread(kinesis.register_stream_consumer, **request)
        deadline_s = time.monotonic() + self.active_within_s
        while True:
            # This pause also keeps registrations under 5 calls per second.
            await asyncio.sleep(self.tick_s)
            response = await asyncio.to_thread(kinesis.describe_stream_consumer, **request)
            status = response["ConsumerDescription"]["ConsumerStatus"]
            if status == "ACTIVE":
                return
            if time.monotonic() >= deadline_s:
                raise LabError(
                    f"stream consumer {name} is still {status} after {self.active_within_s:g} s"
                )

    def deregister(self, name: str) -> None:
        """Deregisters a stream consumer, unless it no longer exists."""
        try:
            self._clients("kinesis").deregister_stream_consumer(
                StreamARN=self._outputs["StreamArn"], ConsumerName=name
            )
        except ClientError as error:
            if get_error_code(error) != "ResourceNotFoundException":
                raise LabError(
                    f"the stream consumer {name} is still registered and billed by the hour: "
                    f"{describe_aws_error(error)}"
                ) from error

    async def send(self, stack: AsyncExitStack) -> None:
        self.beside(stack, self._tail_logs())
        if self._in_region:
            await self.until_done(self._send_in_region())
        else:
            await self.until_done(self.has_sent(await self.start_producer(stack)))

    async def _send_in_region(self) -> None:
        """Sends the load with a series of short invocations of the load function. An invocation
        cannot be canceled, so a long one would keep sending after the run was stopped."""
        plan = self.experiment.plan()
        records = plan.planned()
        start_ms = (await self._invoke({"clock": True}))["now_ms"] + AHEAD_MS
        self.collector.tell("started", start_ms=start_ms)
        for from_ms in range(0, math.ceil(plan.seconds * 1000), PART_MS):
            part = {"from_ms": from_ms, "until_ms": from_ms + PART_MS}
            response = await self._invoke({"load": asdict(plan), "start_ms": start_ms, **part})
            for record in records:
                if not from_ms <= record.at_ms < from_ms + PART_MS:
                    continue
                if record.seq is None:
                    self.collector.tell("poisoned", key=record.key)
                elif record.seq in response["not_sent"]:
                    self.collector.tell("not-sent", seq=record.seq, reason="PutRecord failed")
                else:
                    self.collector.tell("sent", seq=record.seq, put_ms=response["first_put_ms"])
            self.collector.resends += response["resends"]

    async def _invoke(self, event: dict[str, Any]) -> Any:
        name = self._outputs["LoadFunctionName"]
        return await asyncio.to_thread(invoke_load, self._clients, name, event)

    async def _tail_logs(self) -> None:
        """Polls the functions' logs for samples once the load has started."""
        while True:
            await asyncio.sleep(self.look_every_s)
            start_ms = self.collector.started_ms
            for consumer in self.named:
                if consumer.function and start_ms:
                    for values in await asyncio.to_thread(
                        self._read_new_samples, consumer, start_ms
                    ):
                        self.collector.sample({**values, "label": consumer.label})

    def _read_new_samples(self, consumer: ConsumerRecord, start_ms: float) -> list[dict[str, Any]]:
        """Returns this run's new samples from a function's log. The query starts before
        ``start_ms``, because the producer's clock can be ahead of the clock of CloudWatch Logs."""
        if consumer.label not in self._logs:
            group = self._outputs[f"{FUNCTIONS[consumer.kind]}LogGroupName"]
            since_ms = start_ms - MAX_CLOCK_SKEW_MS
            self._logs[consumer.label] = LogTail(self._clients, group, since_ms, f'"{MESSAGE}"')
        events = self._logs[consumer.label].new_events()
        samples = (values for event in events for values in samples_in_text(event["message"]))
        return [values for values in samples if self._is_from_this_run(values, start_ms)]

    def _is_from_this_run(self, sample: Mapping[str, Any], start_ms: float) -> bool:
        """Returns whether the sample's ``scheduled_ms`` is the time that this run planned for that
        record number. A send time after ``start_ms`` would not be enough, because an earlier run
        may have used a clock that was ahead."""
        if "scheduled_ms" not in sample or sample["seq"] not in self._planned_ms:
            return False
        return bool(abs(sample["scheduled_ms"] - start_ms - self._planned_ms[sample["seq"]]) < 1)

    async def record(self) -> None:
        """Reads the run's metrics once CloudWatch has counted every record. A run that was stopped
        does not wait."""
        if self.collector.started_ms is None:
            return
        until_s = time.monotonic() + (self.metrics_s if self.complete else 0.0)
        self.progress.say("reading metrics from CloudWatch")
        start_ms = start_on_aws_ms(self.collector.started_ms, self.collector.all_samples())
        while True:
            statistics = await asyncio.to_thread(list, self._read_statistics(start_ms))
            self._statistics = statistics
            incoming_records = sum(row.sum for row in statistics if row.name == "IncomingRecords")
            if incoming_records >= len(self.collector.sent) or time.monotonic() >= until_s:
                return
            await asyncio.sleep(self.look_every_s)

    def _read_statistics(self, start_ms: float) -> Iterator[MinuteStatistic]:
        """Yields the per-minute statistics of the run's stream and consumers from CloudWatch.

        CloudWatch aligns minutes with the clock, so minute 0 can start up to 59 s before the run.
        """
        first_s = start_ms // 60_000 * 60
        metrics = [("AWS/Kinesis", name, {"StreamName": self.stream}) for name in OF_STREAM]
        for consumer in self.named:
            if consumer.efo_consumer:
                dimension_values = {
                    "StreamName": self.stream,
                    "ConsumerName": consumer.efo_consumer,
                }
                metrics += [("AWS/Kinesis", name, dimension_values) for name in OF_CONSUMER]
            if consumer.function:
                dimension_values = {"FunctionName": consumer.function}
                metrics += [("AWS/Lambda", name, dimension_values) for name in OF_FUNCTION]
            if consumer.mapping_uuid:
                dimension_values = {"EventSourceMappingUUID": consumer.mapping_uuid}
                metrics += [("AWS/Lambda", name, dimension_values) for name in OF_MAPPING]
        for namespace, name, dimension_values in metrics:
            for point in datapoints(self._clients, namespace, name, dimension_values, first_s):
                yield MinuteStatistic(
                    namespace=namespace,
                    name=name,
                    dimensions=dimensions(**dimension_values),
                    minute=int(point["Timestamp"].timestamp() - first_s) // 60,
                    sum=point["Sum"],
                    count=int(point["SampleCount"]),
                    minimum=point["Minimum"],
                    maximum=point["Maximum"],
                    unit=point["Unit"],
                )

    def statistics(self, start_ms: float) -> list[MinuteStatistic]:
        return self._statistics

    def environment(self) -> Mapping[str, Any]:
        return {
            "region": self._clients.region,
            "load": "region" if self._in_region else "here",
            "experiment": self.experiment.model_dump(mode="json", exclude_defaults=True),
        }
