"""A run on this machine in real time. The app's functions run behind local event source mappings,
and the producer and each other consumer have their own process."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import asdict, replace
from typing import Any

from shardlane.measurement.latency import samples_in_text
from shardlane_lab.aws.mapping import PollTiming
from shardlane_lab.aws.stack import LocalStack, StackOptions
from shardlane_lab.aws.template import ConsumerSpec, MappingSpec, Template
from shardlane_lab.errors import ExperimentError
from shardlane_lab.experiment.file import MAPPING_KINDS, Experiment
from shardlane_lab.experiment.log_level import with_samples_logged
from shardlane_lab.experiment.process import local_environment
from shardlane_lab.experiment.progress import Progress
from shardlane_lab.experiment.record import ConsumerRecord, Kind, Sample
from shardlane_lab.experiment.run import InProcesses, play_events, shipped_consumer
from shardlane_lab.kinesis.limits import Delays


def wire(experiment: Experiment, template: Template) -> tuple[Template, list[ConsumerRecord]]:
    """Adapts the app's template to the experiment, and assigns its resources to the consumers.

    The result has the experiment's shard count and settings, and only the mappings that it uses.
    Each additional consumer of a kind gets a copy of the function, mapping or stream consumer.
    Raises ``ExperimentError`` if the app has no mapping for a kind.
    """
    streams = {mapping.stream for mapping in template.mappings}
    if len(streams) != 1:
        stream_names = ", ".join(sorted(streams)) or "none"
        raise ExperimentError(
            f"the app's event source mappings must read exactly one stream, got {stream_names}"
        )
    (stream,) = streams
    functions = {function.name: function for function in template.functions}
    stream_consumers = list(template.consumers)
    mappings, consumers = [], []
    for label, consumer in experiment.labels():
        record = shipped_consumer(label, consumer.kind)
        if consumer.kind in MAPPING_KINDS:
            app_mapping = _find_mapping(consumer.kind, template)
            number = label.removeprefix(consumer.kind).removeprefix("-")
            mapping = app_mapping if number in ("", "1") else _copy(app_mapping, number)
            function = template.function(app_mapping.function)
            variables = with_samples_logged(function.environment)
            variables.pop("PAYLOADS", None)  # With "any", the function would log no samples.
            if "workers" in consumer.model_fields_set:
                variables["WORKERS"] = str(consumer.workers)
            function = replace(function, name=mapping.function, environment=variables)
            functions[function.name] = function
            mappings.append(replace(mapping, config=experiment.mapping.over(mapping.config)))
            record = replace(
                record,
                function=function.name,
                efo_consumer=mapping.consumer,
                mapping_uuid=mapping.uuid,
            )
        if record.efo_consumer:
            stream_consumers.append(ConsumerSpec(name=record.efo_consumer, stream=stream))
        consumers.append(record)
    run_template = replace(
        template,
        streams=tuple(
            replace(spec, shard_count=experiment.shards) if spec.name == stream else spec
            for spec in template.streams
        ),
        consumers=tuple(dict.fromkeys(stream_consumers)),
        functions=tuple(functions.values()),
        mappings=tuple(mappings),
    )
    return run_template, consumers


def _find_mapping(kind: Kind, template: Template) -> MappingSpec:
    mapping_kind = "efo" if kind == "lambda-efo" else "standard"
    for mapping in template.mappings:
        if mapping.kind == mapping_kind:
            return mapping
    source = "a registered stream consumer" if mapping_kind == "efo" else "the stream"
    raise ExperimentError(
        f"{kind} requires an event source mapping on {source}, but the app has none; "
        "to use the built-in app, run without --app in a folder that has no cdk.json. "
        "If you removed the measuring functions from your clone of shardlane, use a fresh clone"
    )


def _copy(mapping: MappingSpec, number: str) -> MappingSpec:
    """Copies a mapping, with new names for its function and its stream consumer, if any."""
    return replace(
        mapping,
        logical_id=f"{mapping.logical_id}{number}",
        uuid=str(uuid.uuid5(uuid.UUID(mapping.uuid), number)),
        function=f"{mapping.function}-{number}",
        consumer=mapping.consumer and f"{mapping.consumer}-{number}",
    )


class LocalRun(InProcesses):
    target = "local"
    packages = (*InProcesses.packages, "awslambdaric")
    ready_within_s = 30.0
    tick_s = 0.1

    def __init__(
        self,
        experiment: Experiment,
        progress: Progress,
        journal: Callable[[Sample], object] | None = None,
        *,
        template: Template,
    ) -> None:
        super().__init__(experiment, progress, journal)
        self._template, self.named = wire(experiment, template)
        self.stream = template.mappings[0].stream
        self._labels = {consumer.function: consumer.label for consumer in self.named}

    async def prepare(self, stack: AsyncExitStack) -> None:
        self.progress.say("starting the local Kinesis and Lambda")
        service = self.experiment.service
        has_delays = service.delays == "measured"
        options = StackOptions(
            delays=Delays.measured() if has_delays else Delays.none(),
            timing=PollTiming.measured() if has_delays else PollTiming.exact(),
            seed=service.seed,
        )
        services = LocalStack(
            self._template, options, on_log=self._collect_samples, observer=self.data.append
        )
        self._services = await stack.enter_async_context(services)
        self.variables = local_environment(services.variables())

    def _collect_samples(self, function: str, line: str) -> None:
        for values in samples_in_text(line):
            self.collector.sample(values | {"label": self._labels[function]})

    async def send(self, stack: AsyncExitStack) -> None:
        producer = await self.start_producer(stack)
        model = self._services.model
        self.beside(stack, play_events(self.experiment, model, self.stream, self.now_ms))
        await self.until_done(self.has_sent(producer))

    def environment(self) -> Mapping[str, Any]:
        configs = {mapping.uuid: asdict(mapping.config) for mapping in self._template.mappings}
        mappings = {
            consumer.label: configs[consumer.mapping_uuid]
            for consumer in self.named
            if consumer.mapping_uuid
        }
        return {**super().environment(), "mappings": mappings}
