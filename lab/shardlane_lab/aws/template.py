"""Reads an app's synthesized templates: what runs on this machine is what ``cdk deploy`` would
send."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any, Literal

from shardlane_lab.aws.assembly import Stack, read_stacks
from shardlane_lab.aws.assembly import synthesize as synthesize
from shardlane_lab.aws.intrinsics import FUNCTION, MAPPING, Properties, Resolver, function_name_of
from shardlane_lab.aws.mapping_config import MappingConfig, mapping_config, on_failure
from shardlane_lab.aws.sandbox import LOCAL_ACCOUNT, LOCAL_REGION, FunctionConfig
from shardlane_lab.aws.schedules import ScheduleSpec, has_rate, schedules_of
from shardlane_lab.errors import MappingError, TemplateError, UnknownFunction


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamSpec:
    name: str
    shard_count: int | None = 1
    """``None`` is on demand."""
    retention_hours: int = 24


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerSpec:
    """A registered stream consumer (enhanced fan-out)."""

    name: str
    stream: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MappingSpec:
    """An event source mapping; ``consumer`` is ``None`` for one on the stream itself."""

    logical_id: str
    uuid: str
    """What ``Ref`` of the mapping gives, and the dimension of its metrics."""
    function: str
    stream: str
    consumer: str | None
    config: MappingConfig
    on_failure: str | None
    """The ARN of a queue, a topic or a bucket for what the mapping gives up."""
    enabled: bool = True

    @property
    def kind(self) -> Literal["standard", "efo"]:
        return "standard" if self.consumer is None else "efo"


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceSpec:
    """A resource of a service that runs behind moto: its name and resolved properties."""

    type: str
    name: str
    properties: Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Template:
    """All stacks of an app together."""

    streams: tuple[StreamSpec, ...]
    consumers: tuple[ConsumerSpec, ...]
    functions: tuple[FunctionConfig, ...]
    mappings: tuple[MappingSpec, ...]
    schedules: tuple[ScheduleSpec, ...] = ()
    others: tuple[ResourceSpec, ...] = ()
    """Queues, topics, buckets, tables and log groups."""

    def function(self, name: str) -> FunctionConfig:
        """Raises ``UnknownFunction``, which lists the names that there are."""
        for each in self.functions:
            if each.name == name:
                return each
        raise UnknownFunction(name, (each.name for each in self.functions))

    def mappings_of(self, function_name: str) -> tuple[MappingSpec, ...]:
        return tuple(each for each in self.mappings if each.function == function_name)

    def stream(self, name: str) -> StreamSpec:
        return next(each for each in self.streams if each.name == name)


BEHIND_MOTO = (
    "AWS::SQS::Queue",
    "AWS::SNS::Topic",
    "AWS::S3::Bucket",
    "AWS::DynamoDB::Table",
    "AWS::DynamoDB::GlobalTable",
    "AWS::Logs::LogGroup",
)


def read_assembly(
    folder: Path, *, region: str = LOCAL_REGION, account: str = LOCAL_ACCOUNT
) -> Template:
    """Reads the cloud assembly that ``cdk synth`` or ``app.synth()`` wrote to ``folder``.

    ``region`` and ``account`` are used in ARNs and pseudo parameters. Raises ``TemplateError``
    with the name of a resource that is not supported.
    """
    resolver = Resolver(read_stacks(folder), region, account)
    streams = [
        _stream(resolver.name(stack, logical_id), properties)
        for stack, logical_id, properties in resolver.of("AWS::Kinesis::Stream")
    ]
    mappings = [_mapping(resolver, *each) for each in resolver.of(MAPPING)]
    functions = _functions(resolver, mappings)
    names = {each.name for each in functions}
    attached = sorted({each.stream for each in mappings} - {each.name for each in streams})
    rules = resolver.of("AWS::Events::Rule", wanted=has_rate)
    return Template(
        streams=(*streams, *(StreamSpec(name=each) for each in attached)),
        consumers=tuple(
            ConsumerSpec(
                name=resolver.name(stack, logical_id),
                stream=source_of(properties["StreamARN"])[0],
            )
            for stack, logical_id, properties in resolver.of("AWS::Kinesis::StreamConsumer")
        ),
        functions=tuple(functions),
        mappings=tuple(mappings),
        schedules=tuple(
            each for *_, rule in rules for each in schedules_of(rule) if each.function in names
        ),
        others=tuple(
            ResourceSpec(
                type=stack.resources[logical_id]["Type"],
                name=resolver.name(stack, logical_id),
                properties=properties,
            )
            for stack, logical_id, properties in resolver.of(*BEHIND_MOTO)
        ),
    )


def _functions(resolver: Resolver, mappings: Sequence[MappingSpec]) -> list[FunctionConfig]:
    """Inline functions run only if they have a mapping, because the CDK adds some of its own."""
    mapped = {each.function for each in mappings}
    found = [
        *resolver.of(FUNCTION, wanted=_is_python_folder),
        *resolver.of(FUNCTION, wanted=_is_inline_python, names=mapped),
    ]
    functions = [_function(resolver, *each) for each in found]
    for mapping in mappings:
        if all(each.name != mapping.function for each in functions):
            raise TemplateError(
                f"{mapping.logical_id}: the function {mapping.function!r} cannot run locally. Only "
                "Python functions that this app defines with inline code or a folder asset are "
                "supported; other runtimes, container images and code in S3 are not."
            )
    return functions


def _stream(name: str, properties: Properties) -> StreamSpec:
    on_demand = properties.get("StreamModeDetails", {}).get("StreamMode") == "ON_DEMAND"
    return StreamSpec(
        name=name,
        shard_count=None if on_demand else properties.get("ShardCount", 1),
        retention_hours=properties.get("RetentionPeriodHours", 24),
    )


def _function(
    resolver: Resolver, stack: Stack, logical_id: str, properties: Properties
) -> FunctionConfig:
    where = f"{stack.name}/{logical_id}"
    variables = properties.get("Environment", {}).get("Variables", {})
    try:
        return FunctionConfig(
            name=resolver.name(stack, logical_id),
            handler=properties["Handler"],
            code_folder=_asset(stack, properties["Code"], where),
            layer_folders=tuple(
                _layer(resolver, arn, where) for arn in properties.get("Layers", [])
            ),
            environment={name: str(value) for name, value in variables.items()},
            timeout_s=float(properties.get("Timeout", 3)),
            memory_mb=int(properties.get("MemorySize", 128)),
            runtime=properties["Runtime"],
            reserved_concurrency=properties.get("ReservedConcurrentExecutions"),
            log_group=properties.get("LoggingConfig", {}).get("LogGroup"),
            role_arn=properties.get("Role"),
            region=resolver.region,
            account=resolver.account,
        )
    except ValueError as error:
        raise TemplateError(f"{where}: {error}") from error


def _layer(resolver: Resolver, arn: str, where: str) -> Path:
    for stack, logical_id, properties in resolver.of("AWS::Lambda::LayerVersion"):
        if resolver.arn(stack, logical_id) == arn:
            return _asset(stack, properties["Content"], f"{stack.name}/{logical_id}")
    raise TemplateError(
        f"{where}: the layer {arn} is not part of the app, so it cannot be loaded locally"
    )


def _mapping(
    resolver: Resolver, stack: Stack, logical_id: str, properties: Properties
) -> MappingSpec:
    where = f"{stack.name}/{logical_id}"
    stream, consumer = source_of(properties["EventSourceArn"], where)
    try:
        config = mapping_config(properties)
    except MappingError as error:
        raise MappingError(f"{where}: {error}") from error
    return MappingSpec(
        logical_id=logical_id,
        uuid=resolver.resolve(stack, {"Ref": logical_id}),
        function=function_name_of(properties["FunctionName"]),
        stream=stream,
        consumer=consumer,
        config=config,
        on_failure=on_failure(properties),
        enabled=properties.get("Enabled", True),
    )


def _is_python_folder(stack: Stack, properties: Properties) -> bool:
    """Not a function that the CDK adds for itself (inline code, JavaScript, a runtime that it
    looks up by region)."""
    runtime, key = properties.get("Runtime"), properties.get("Code", {}).get("S3Key")
    return isinstance(runtime, str) and runtime.startswith("python") and key in stack.assets


def _is_inline_python(_: Stack, properties: Properties) -> bool:
    is_python = str(properties.get("Runtime")).startswith("python")
    return is_python and "ZipFile" in properties.get("Code", {})


def _inline_code(stack: Stack, source: str) -> Path:
    """Writes inline code into the assembly as ``index.py``, the name CloudFormation gives it."""
    folder = stack.folder / f"inline.{sha256(source.encode()).hexdigest()}"
    folder.mkdir(exist_ok=True)
    (folder / "index.py").write_text(source, encoding="utf-8")
    return folder


def _asset(stack: Stack, code: Properties, where: str) -> Path:
    if "ZipFile" in code:
        return _inline_code(stack, code["ZipFile"])
    key = str(code.get("S3Key"))
    if key not in stack.assets:
        raise TemplateError(
            f"{where}: its code {dict(code)} is not an asset of the assembly; "
            "only folders that the CDK stages can run locally"
        )
    return stack.assets[key]


def source_of(arn: str, where: str = "") -> tuple[str, str | None]:
    """Stream and consumer name of a mapping's source or of a consumer's stream."""
    parts = arn.split(":", 5)
    if len(parts) < 6 or parts[2] != "kinesis" or not parts[5].startswith("stream/"):
        raise TemplateError(
            f"{where}: the source {arn!r} is not a Kinesis stream or stream consumer"
        )
    stream, _, consumer = parts[5].removeprefix("stream/").partition("/consumer/")
    return stream, consumer.split(":")[0] or None
