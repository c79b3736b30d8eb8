"""Reads an app's synthesized templates, so that the local stack runs what ``cdk deploy`` would
deploy."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, Literal, TypeVar

from shardlane_lab.aws.assembly import Stack, read_stacks
from shardlane_lab.aws.assembly import synthesize as synthesize
from shardlane_lab.aws.intrinsics import (
    FUNCTION,
    MAPPING,
    NESTED_STACK,
    SECRET,
    SECRET_ATTACHMENT,
    SSM_PARAMETER,
    Properties,
    Reference,
    Resolver,
    function_name_of,
)
from shardlane_lab.aws.mapping_config import MappingConfig, mapping_config, on_failure
from shardlane_lab.aws.nested_stacks import with_nested
from shardlane_lab.aws.property_types import typed
from shardlane_lab.aws.sandbox import LOCAL_ACCOUNT, LOCAL_REGION, FunctionConfig
from shardlane_lab.aws.schedules import ScheduleSpec, has_rate, schedules_of
from shardlane_lab.aws.stream_writers import StreamWriters
from shardlane_lab.aws.variables import can_redirect_requests
from shardlane_lab.errors import LabError, MappingError, TemplateError, UnknownFunction

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamSpec:
    name: str
    shard_count: int | None = 1
    """``None`` for an on-demand stream."""
    retention_hours: int = 24


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerSpec:
    """A registered stream consumer (enhanced fan-out)."""

    name: str
    stream: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MappingSpec:
    """An event source mapping. ``consumer`` is ``None`` unless it uses enhanced fan-out."""

    logical_id: str
    uuid: str
    """The mapping's ``Ref`` value, which is also the dimension of its metrics."""
    function: str
    stream: str
    consumer: str | None
    config: MappingConfig
    on_failure: str | None
    """The ARN of the queue, topic or bucket that receives discarded batches."""
    enabled: bool = True

    @property
    def kind(self) -> Literal["standard", "efo"]:
        return "standard" if self.consumer is None else "efo"


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceSpec:
    """A resource that moto provides, with its name and resolved properties."""

    type: str
    name: str
    properties: Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Skipped:
    """A resource that cannot run locally, or a parameter or secret whose value is not known."""

    where: str
    """The resource's stack name and logical ID."""
    type: str
    reason: str
    name: str | None = None
    """The resource's local name, if that can be resolved."""
    error: LabError | None = None
    """The error that ``read_assembly`` raises for this resource, if any."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Template:
    """The combined resources of all stacks in an app."""

    streams: tuple[StreamSpec, ...]
    consumers: tuple[ConsumerSpec, ...]
    functions: tuple[FunctionConfig, ...]
    mappings: tuple[MappingSpec, ...]
    schedules: tuple[ScheduleSpec, ...] = ()
    others: tuple[ResourceSpec, ...] = ()
    """Queues, topics, buckets, tables, log groups, secrets and parameters."""
    skipped: tuple[Skipped, ...] = ()
    unsupported_types: tuple[str, ...] = ()
    """The app's resource types that have no local counterpart, other than permissions."""
    stream_writers: tuple[tuple[str, str], ...] = ()
    """The location and type of each resource that can write to a stream on AWS, but not locally."""

    def function(self, name: str) -> FunctionConfig:
        """Returns the function with this name. Raises ``TemplateError`` if it was skipped, and
        ``UnknownFunction`` if there is none."""
        for function in self.functions:
            if function.name == name:
                return function
        for skipped in self.skipped:
            if (skipped.type, skipped.name) == (FUNCTION, name):
                raise TemplateError(f"{skipped.where} cannot run locally: {skipped.reason}")
        raise UnknownFunction(name, (function.name for function in self.functions))

    def mappings_of(self, function_name: str) -> tuple[MappingSpec, ...]:
        return tuple(mapping for mapping in self.mappings if mapping.function == function_name)

    def stream(self, name: str) -> StreamSpec:
        return next(stream for stream in self.streams if stream.name == name)


BEHIND_MOTO = (
    "AWS::SQS::Queue",
    "AWS::SNS::Topic",
    "AWS::S3::Bucket",
    "AWS::DynamoDB::Table",
    "AWS::DynamoDB::GlobalTable",
    "AWS::Logs::LogGroup",
    SECRET,
    SSM_PARAMETER,
)
_VALUE_PROPERTIES = {
    SECRET: ("GenerateSecretString", "Name", "SecretString"),
    SSM_PARAMETER: ("Name", "Type", "Value"),
}
"""The properties that are read from a secret or parameter. A secret or parameter whose value cannot
be resolved is skipped without an error, because the value can refer to any resource."""
_STREAM, _CONSUMER = "AWS::Kinesis::Stream", "AWS::Kinesis::StreamConsumer"
_LAYER, _RULE = "AWS::Lambda::LayerVersion", "AWS::Events::Rule"
_LOCAL_TYPES = (*BEHIND_MOTO, _STREAM, _CONSUMER, FUNCTION, MAPPING, _LAYER, _RULE, NESTED_STACK)
_PASSIVE_PREFIXES = (
    "AWS::CDK::",
    "AWS::CloudWatch::",
    "AWS::IAM::",
    "AWS::KMS::",
    SECRET_ATTACHMENT,
)
_PASSIVE_SUFFIXES = ("Policy", "::Permission", "::Alias", "::Version", "::EventInvokeConfig")
"""Resources of these types have no effect on a local run, so their absence is not reported."""
_DESTINATION_TYPES = {"sqs": "AWS::SQS::Queue", "sns": "AWS::SNS::Topic", "s3": "AWS::S3::Bucket"}
_FUNCTION_PROPERTIES = (
    *("Code", "Handler", "LoggingConfig", "MemorySize"),
    *("ReservedConcurrentExecutions", "Runtime", "Timeout"),
)
"""The function properties that are resolved together. Unused ones, such as ``VpcConfig``, are left
out because they often refer to resources outside the app."""
_ONLY_PYTHON = (
    "only Python functions with a folder asset, or with inline code and a mapping, are supported"
)


def read_assembly(
    folder: Path, *, region: str = LOCAL_REGION, account: str = LOCAL_ACCOUNT
) -> Template:
    """Reads the cloud assembly that ``cdk synth`` or ``app.synth()`` wrote to ``folder``.

    ``region`` and ``account`` are used in ARNs and pseudo parameters. Raises ``TemplateError``
    with the name of a resource that is not supported. In a nested stack, such a resource is
    listed in the result's ``skipped`` instead.
    """
    template = read_supported(folder, region=region, account=account)
    for resource in template.skipped:
        if resource.error is not None:
            raise resource.error
    return template


def read_supported(
    folder: Path,
    *,
    region: str = LOCAL_REGION,
    account: str = LOCAL_ACCOUNT,
    variables: Mapping[str, str] | None = None,
) -> Template:
    """Reads the parts of a cloud assembly that can run locally, and lists the others.

    ``variables`` are set in every function. The values that they replace are not resolved.
    """
    app = _App(folder, region, account)
    streams = app.read(_read_stream, _STREAM)
    consumers = app.read(_read_consumer, _CONSUMER)
    # The CDK adds inline functions of its own, so an inline function runs only if it has a mapping.
    mapped_names = {mapping.function for mapping in app.read(_read_mapping, MAPPING, is_quiet=True)}
    functions = app.read(
        partial(_read_function, mapped_names=mapped_names, overrides=variables or {}), FUNCTION
    )
    names = {function.name for function in functions}
    mappings = app.read(partial(_read_runnable_mapping, functions=names), MAPPING)
    rules = app.read(_read_schedules, _RULE)
    moto_resources = app.read(_read_resource, *BEHIND_MOTO)

    # Resources that the app refers to only by ARN are created locally too.
    consumers += _find_external_consumers(mappings, consumers)
    moto_resources += _find_external_destinations(mappings, moto_resources)
    stream_names = {spec.stream for spec in mappings} | {spec.stream for spec in consumers}
    streams += [
        StreamSpec(name=name) for name in sorted(stream_names - {stream.name for stream in streams})
    ]
    return Template(
        streams=tuple(streams),
        consumers=tuple(consumers),
        functions=tuple(functions),
        mappings=tuple(mappings),
        schedules=tuple(
            schedule for rule in rules for schedule in rule if schedule.function in names
        ),
        others=tuple(moto_resources),
        skipped=(*app.skipped, *app.unknown_references()),
        unsupported_types=tuple(sorted(set(app.unsupported_types()))),
        stream_writers=tuple(app.stream_writers()),
    )


class _NotSupported(TemplateError):
    """A resource is of a kind that never runs locally, which is not an error of the app."""


class _App:
    """Reads an app's resources one at a time, so that one failure does not hide the others."""

    def __init__(self, folder: Path, region: str, account: str) -> None:
        self.skipped: list[Skipped] = []
        self.variables_of: dict[Reference, list[str]] = defaultdict(list)
        """The names of the functions' variables that contain each unknown reference."""
        self.stacks = with_nested(read_stacks(folder), self._skip_stack)
        self.resolver = Resolver(self.stacks, region, account)

    def read(
        self, build: Callable[[_App, Stack, str], T], *types: str, is_quiet: bool = False
    ) -> list[T]:
        """Builds each resource of these types. Failures go to ``skipped`` unless ``is_quiet``."""
        specs = []
        for stack, logical_id, kind in self._iter_resources():
            try:
                if kind in types and self.resolver.exists(stack, logical_id):
                    specs.append(build(self, stack, logical_id))
            except (TemplateError, MappingError) as error:
                if not is_quiet:
                    self._skip(stack, logical_id, error)
        return specs

    def properties(
        self, stack: Stack, logical_id: str, only: Sequence[str] | None = None
    ) -> dict[str, Any]:
        return typed(self.resolver.properties(stack, logical_id, only))

    def unknown_references(self) -> Iterator[Skipped]:
        """Yields each parameter or secret without a local value that the resources read so far
        refer to."""
        for reference in dict.fromkeys(self.resolver.unknown_references):
            kind = "SSM parameter" if reference.type == SSM_PARAMETER else "reference"
            options = _format_env_options(self.variables_of[reference])
            remedy = (
                f"Pass {options}" if options else "If a function needs it, pass --env NAME=VALUE"
            )
            yield Skipped(
                where=f"the {kind} {reference.name}",
                type=reference.type,
                reason=f"the value is not known locally. {remedy} to `invoke` or `up`",
            )

    def unsupported_types(self) -> Iterator[str]:
        for *_, kind in self._iter_resources():
            is_passive = kind.startswith(_PASSIVE_PREFIXES) or kind.endswith(_PASSIVE_SUFFIXES)
            if kind not in _LOCAL_TYPES and not is_passive:
                yield kind

    def stream_writers(self) -> Iterator[tuple[str, str]]:
        """Yields the resources that write to a stream only on AWS. Read the functions first."""
        writers = StreamWriters(self.stacks, self.resolver)
        role_types = {*self.unsupported_types(), _RULE}
        functions = {skipped.where for skipped in self.skipped if skipped.type == FUNCTION}
        for stack, logical_id, kind in self._iter_resources():
            where = f"{stack.name}/{logical_id}"
            uses_role = kind in role_types or where in functions
            is_writer = writers.has_stream_destination(stack, logical_id) or (
                uses_role and writers.has_writing_role(stack, logical_id)
            )
            if is_writer and self._may_be_active(stack, logical_id):
                yield where, kind

    def _may_be_active(self, stack: Stack, logical_id: str) -> bool:
        try:
            state = self.properties(stack, logical_id, ("State",)).get("State")
            return state != "DISABLED" and self.resolver.exists(stack, logical_id)
        except TemplateError:
            return True

    def _iter_resources(self) -> Iterator[tuple[Stack, str, str]]:
        for stack in self.stacks:
            for logical_id, resource in stack.resources.items():
                yield stack, logical_id, str(resource["Type"])

    def _skip_stack(self, parent: Stack, logical_id: str, reason: str) -> None:
        where = f"{parent.name}/{logical_id}"
        self.skipped.append(Skipped(where=where, type=NESTED_STACK, reason=reason))

    def _skip(self, stack: Stack, logical_id: str, error: LabError) -> None:
        location, name = f"{stack.name}/{logical_id}", None
        reason = str(error).removeprefix(f"{location}: ")
        with suppress(TemplateError):
            name = self.resolver.name(stack, logical_id)
        kind = stack.resources[logical_id]["Type"]
        is_optional = isinstance(error, _NotSupported) or kind in _VALUE_PROPERTIES
        is_error = stack.parent is None and not is_optional
        skipped = Skipped(
            where=location,
            type=kind,
            reason=reason,
            name=name,
            error=type(error)(f"{location}: {reason}") if is_error else None,
        )
        self.skipped.append(skipped)


def _read_stream(app: _App, stack: Stack, logical_id: str) -> StreamSpec:
    names = ("RetentionPeriodHours", "ShardCount", "StreamModeDetails")
    properties = app.properties(stack, logical_id, names)
    on_demand = properties.get("StreamModeDetails", {}).get("StreamMode") == "ON_DEMAND"
    return StreamSpec(
        name=app.resolver.name(stack, logical_id),
        shard_count=None if on_demand else properties.get("ShardCount", 1),
        retention_hours=properties.get("RetentionPeriodHours", 24),
    )


def _read_consumer(app: _App, stack: Stack, logical_id: str) -> ConsumerSpec:
    stream, _ = source_of(app.properties(stack, logical_id)["StreamARN"])
    return ConsumerSpec(name=app.resolver.name(stack, logical_id), stream=stream)


def _read_resource(app: _App, stack: Stack, logical_id: str) -> ResourceSpec:
    kind = stack.resources[logical_id]["Type"]
    return ResourceSpec(
        type=kind,
        name=app.resolver.name(stack, logical_id),
        properties=app.properties(stack, logical_id, _VALUE_PROPERTIES.get(kind)),
    )


def _read_schedules(app: _App, stack: Stack, logical_id: str) -> list[ScheduleSpec]:
    try:
        rule = app.properties(stack, logical_id, ("ScheduleExpression", "State"))
    except TemplateError as error:
        raise _NotSupported(str(error)) from error
    if rule.get("State") == "DISABLED":
        return []
    if not has_rate(rule):
        raise _NotSupported("only rules with a rate(…) schedule are supported")
    return list(schedules_of(app.properties(stack, logical_id)))


def _read_function(
    app: _App, stack: Stack, logical_id: str, mapped_names: set[str], overrides: Mapping[str, str]
) -> FunctionConfig:
    resolver, raw_properties = app.resolver, stack.resources[logical_id].get("Properties", {})
    runtime, code = raw_properties.get("Runtime"), raw_properties.get("Code", {})
    if not isinstance(runtime, str) or not runtime.startswith("python"):
        raise _NotSupported(_ONLY_PYTHON)
    if str(code.get("S3Key")) not in stack.assets and not (
        "ZipFile" in code and resolver.name(stack, logical_id) in mapped_names
    ):
        raise _NotSupported(_ONLY_PYTHON)
    properties = app.properties(stack, logical_id, _FUNCTION_PROPERTIES)
    variables = _resolve_variables(app, stack, raw_properties.get("Environment"), overrides)
    needed_count = len(resolver.unknown_references)
    layers = list(_resolve_layers(app, stack, raw_properties.get("Layers", [])))
    role_arn = None
    with suppress(TemplateError):  # Permissions are not enforced, so any role will do.
        role_arn = resolver.resolve(stack, raw_properties.get("Role"))
    # A missing layer has its own warning, and --env can replace neither a layer nor a role.
    del resolver.unknown_references[needed_count:]
    try:
        return FunctionConfig(
            name=resolver.name(stack, logical_id),
            handler=properties["Handler"],
            code_folder=_prepare_code_folder(stack, properties["Code"]),
            layer_folders=tuple(layer for layer in layers if isinstance(layer, Path)),
            missing_layers=tuple(layer for layer in layers if isinstance(layer, str)),
            environment=variables,
            timeout_s=float(properties.get("Timeout", 3)),
            memory_mb=properties.get("MemorySize", 128),
            runtime=properties["Runtime"],
            reserved_concurrency=properties.get("ReservedConcurrentExecutions"),
            log_group=properties.get("LoggingConfig", {}).get("LogGroup"),
            role_arn=role_arn,
            region=resolver.region,
            account=resolver.account,
        )
    except ValueError as error:
        raise TemplateError(str(error)) from error


def _resolve_variables(
    app: _App, stack: Stack, environment: Any, overrides: Mapping[str, str]
) -> dict[str, str]:
    """Resolves a function's variables. The error names every variable that has no local value."""
    resolver = app.resolver
    definitions = resolver.entries(stack, resolver.entries(stack, environment).get("Variables"))
    variables, errors = {}, {}
    for name, value in definitions.items():
        if name in overrides:
            continue
        earlier_count = len(resolver.unknown_references)
        try:
            if (local_value := resolver.resolve(stack, value)) is not None:
                variables[name] = str(local_value)
        except TemplateError as error:
            errors[name] = f"{error} (in the variable {name})"
        for reference in resolver.unknown_references[earlier_count:]:
            app.variables_of[reference].append(name)
    if errors:
        options = _format_env_options(errors)
        remedy = f". Pass {options} to `invoke` or `up`" if options else ""
        raise TemplateError("; ".join(errors.values()) + remedy)
    return {**variables, **overrides}


def _format_env_options(names: Iterable[str]) -> str:
    """Returns the ``--env`` options for those of the variables that the option can set."""
    return " ".join(
        f"--env {name}=VALUE" for name in dict.fromkeys(names) if not can_redirect_requests(name)
    )


def _resolve_layers(app: _App, stack: Stack, references: Any) -> Iterator[Path | str]:
    """Yields the folder of each layer or, if it has none, the text that identifies the layer."""
    folders = dict(app.read(_read_layer_folder, _LAYER, is_quiet=True))
    if not isinstance(references, list):
        references = app.resolver.resolve(stack, references) or []
    for reference in references:
        try:
            arn = app.resolver.resolve(stack, reference)
        except TemplateError:
            arn = json.dumps(reference)
        if arn is not None:
            yield folders.get(arn, arn)


def _read_layer_folder(app: _App, stack: Stack, logical_id: str) -> tuple[str, Path]:
    key = app.properties(stack, logical_id, ("Content",))["Content"].get("S3Key")
    if key not in stack.assets or not stack.assets[key].is_dir():
        raise _NotSupported("the layer is not a folder asset")
    return app.resolver.arn(stack, logical_id), stack.assets[key]


def _read_mapping(app: _App, stack: Stack, logical_id: str) -> MappingSpec:
    source = app.properties(stack, logical_id, ("EventSourceArn",)).get("EventSourceArn", "")
    stream, consumer = source_of(source)
    properties = app.properties(stack, logical_id)
    return MappingSpec(
        logical_id=logical_id,
        uuid=app.resolver.resolve(stack, {"Ref": logical_id}),
        function=function_name_of(properties["FunctionName"]),
        stream=stream,
        consumer=consumer,
        config=mapping_config(properties),
        on_failure=on_failure(properties),
        enabled=properties.get("Enabled", True),
    )


def _read_runnable_mapping(
    app: _App, stack: Stack, logical_id: str, functions: set[str]
) -> MappingSpec:
    mapping = _read_mapping(app, stack, logical_id)
    if mapping.function not in functions:
        raise TemplateError(f"the function {mapping.function!r} cannot run locally")
    return mapping


def _find_external_consumers(
    mappings: Iterable[MappingSpec], app_consumers: Sequence[ConsumerSpec]
) -> list[ConsumerSpec]:
    consumers = [
        ConsumerSpec(name=mapping.consumer, stream=mapping.stream)
        for mapping in mappings
        if mapping.consumer
    ]
    return [consumer for consumer in dict.fromkeys(consumers) if consumer not in app_consumers]


def _find_external_destinations(
    mappings: Iterable[MappingSpec], resources: Sequence[ResourceSpec]
) -> list[ResourceSpec]:
    arns = [mapping.on_failure.split(":") for mapping in mappings if mapping.on_failure]
    destinations = {(_DESTINATION_TYPES[arn[2]], arn[-1]) for arn in arns}
    missing = destinations - {(resource.type, resource.name) for resource in resources}
    return [ResourceSpec(type=kind, name=name, properties={}) for kind, name in sorted(missing)]


def _prepare_code_folder(stack: Stack, code: Properties) -> Path:
    if "ZipFile" in code:
        return _write_inline_code(stack, code["ZipFile"])
    return stack.assets[code["S3Key"]]


def _write_inline_code(stack: Stack, source: str) -> Path:
    """Writes inline code into the assembly as ``index.py``, the name CloudFormation gives it."""
    folder = stack.folder / f"inline.{sha256(source.encode()).hexdigest()}"
    folder.mkdir(exist_ok=True)
    (folder / "index.py").write_text(source, encoding="utf-8")
    return folder


def source_of(arn: str) -> tuple[str, str | None]:
    """Returns the stream name and the consumer name, if any, in a Kinesis ARN."""
    parts = arn.split(":", 5)
    if len(parts) < 6 or parts[2] != "kinesis" or not parts[5].startswith("stream/"):
        raise TemplateError(f"the source {arn!r} is not a Kinesis stream or stream consumer")
    stream, _, consumer = parts[5].removeprefix("stream/").partition("/consumer/")
    return stream, consumer.split(":")[0] or None
