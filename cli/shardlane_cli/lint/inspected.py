"""Finds the Kinesis event source mappings that ``lint`` checks, in a template or an account.

A mapping is skipped only if its source's resource type, its source's ARN or its settings show that
it reads another AWS service. The service is never guessed from a resource's name.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

from shardlane_cli.common.aws import Clients, read_optional
from shardlane_cli.common.mappings import (
    UNKNOWN,
    Mapping,
    describe_environment_error,
    find_mappings,
    parse_mapping,
)
from shardlane_cli.lint.event_sources import Exports, Services, resolve_services
from shardlane_cli.lint.template import Template, get_section

_STREAM_TYPE, _CONSUMER_TYPE = "AWS::Kinesis::Stream", "AWS::Kinesis::StreamConsumer"
_SAM_FUNCTION_TYPE = "AWS::Serverless::Function"
_FUNCTION_TYPES = ("AWS::Lambda::Function", _SAM_FUNCTION_TYPE)
NESTED_TEMPLATE_PROPERTIES = {
    "AWS::CloudFormation::Stack": "TemplateURL",
    "AWS::Serverless::Application": "Location",
}
"""The name of the property that holds a nested stack's template location, by resource type."""
_TARGET_PROPERTIES = {
    "AWS::Lambda::Alias": "FunctionName",
    "AWS::Lambda::Version": "FunctionName",
    _CONSUMER_TYPE: "StreamARN",
}
"""The name of the property through which an alias or version refers to its function, or a stream
consumer to its stream, by resource type."""
_MAX_REFERENCES = 50
_SIZE_PROPERTIES = ("Timeout", "MemorySize")
DEFAULT_TIMEOUT_S, DEFAULT_MEMORY_MB = 3, 128
_NON_KINESIS_SETTINGS = (
    "Topics",
    "Queues",
    "SelfManagedEventSource",
    "AmazonManagedKafkaEventSourceConfig",
    "DocumentDBEventSourceConfig",
)
_IGNORED_SETTINGS = ("ProvisionedPollerConfig", "ScalingConfig", "LoggingConfig")
_STARTING_POSITIONS = ("TRIM_HORIZON", "LATEST", "AT_TIMESTAMP")
_INTEGER_SETTINGS = (
    "BatchSize",
    "MaximumRetryAttempts",
    "MaximumRecordAgeInSeconds",
    "TumblingWindowInSeconds",
)
_CHECKED_SETTINGS = (
    *_INTEGER_SETTINGS,
    "StartingPosition",
    "FunctionResponseTypes",
    "DestinationConfig",
    "FilterCriteria",
)


class InspectedMapping(NamedTuple):
    """A Kinesis event source mapping, with the function and stream settings that ``lint``
    checks."""

    where: str
    """The mapping's logical ID in a template, or its function and UUID in an account."""
    source: str
    """An identifier of the stream or stream consumer that the mapping reads. Mappings with the same
    source have the same identifier."""
    fan_out: bool
    mapping: Mapping
    distribution: Any = None
    """The stream's ``RecordDistributionStrategy``."""
    log_level: Any = None
    """The function's ``ApplicationLogLevel``."""
    ignored: tuple[str, ...] = ()
    """The names of settings that are set on the mapping but have no effect for Kinesis."""
    in_vpc: bool = False
    """Whether the function is connected to a VPC."""
    size: tuple[int, int] | None = None
    """The function's timeout in seconds and its memory in MB."""
    max_record_kib: int | None = None
    """The size of the largest record that the stream accepts."""
    may_be_endless: bool = False
    """Whether the mapping probably has no retry or age limit, although the input does not show that
    for certain."""
    variables: Any = None
    """The function's environment variables. A single value or the whole dictionary can be
    ``UNKNOWN``."""
    conditional_filters: tuple[Any, ...] = ()
    """The mapping's filter patterns that are inside an ``Fn::If``."""
    is_durable: bool = False
    """Whether the function is a Lambda durable function, or can be one depending on a template
    condition."""
    layers: str = ""
    """The function's layers as one string, which contains their ARNs or template references."""

    @property
    def policy(self) -> Any:
        return get_section(self.variables).get("FAILURE_POLICY")


class _TemplateResource(NamedTuple):
    """A resource and the template that defines it."""

    template: Template
    resource: dict[str, Any]

    def get_property(self, name: str) -> Any:
        """Returns a property's evaluated value. A SAM function inherits properties from
        ``Globals``."""
        for properties in self._get_property_sections():
            value = self.template.evaluate({name: properties.get(name)}).get(name)
            if value is not None:
                return value
            if "Fn::Transform" in properties:
                return UNKNOWN
        return None

    def get_nested_properties(self, *path: str) -> dict[str, Any]:
        """Returns the nested properties at ``path``, unevaluated and merged with SAM's
        ``Globals``."""
        groups = [
            get_section(properties, *path) for properties in reversed(self._get_property_sections())
        ]
        return {name: value for group in groups for name, value in group.items()}

    def values(self, name: str) -> list[Any]:
        """Returns the unevaluated values of a property: the resource's own value and, for a SAM
        function, the value in ``Globals``."""
        return [properties.get(name) for properties in self._get_property_sections()]

    def _get_property_sections(self) -> list[dict[str, Any]]:
        inherited = get_section(self.template.document, "Globals", "Function")
        is_sam = self.resource.get("Type") == _SAM_FUNCTION_TYPE
        return [get_section(self.resource, "Properties"), *[inherited] * is_sam]


@dataclass(frozen=True, slots=True, kw_only=True)
class Inspection:
    readers: list[InspectedMapping] = field(default_factory=list)
    consumers: dict[str, bool] = field(default_factory=dict)
    """The template's stream consumers, and whether each has tags."""
    alarms: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The properties of each metric alarm, by logical ID or name."""
    unreadable: list[str] = field(default_factory=list)
    """The names of mappings that cannot be checked, for example because their settings come from
    a CloudFormation macro or an intrinsic function."""
    notes: list[str] = field(default_factory=list)
    """Messages about the resources that were skipped and the assumptions that were made."""
    acknowledged: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The reasons that the template gives for accepting lint findings, by logical ID and rule
    name."""
    setting_names: dict[str, str] = field(default_factory=dict)
    """Maps CloudFormation's setting names to the input's names, such as Terraform's arguments."""
    is_nested: bool = False
    """Whether the template belongs to a nested stack. The findings of a nested stack are reported
    as warnings."""
    alone: Inspection | None = None
    """A second inspection of the same nested template, without its parent stack's parameters.

    This field is set only for a template in a CDK cloud assembly. A nested stack's findings are
    normally only warnings. But the user has asked to check every template in the assembly, so a
    finding that also appears in this second inspection can fail the check.
    """


def parse_positive_integer(value: Any) -> int | None:
    """Parses a positive integer that a template gives as a number or a string. Returns None for any
    other value."""
    found = re.fullmatch(r"([1-9]\d{0,17})(\.0)?", str(value))
    return int(found[1]) if found else None


def build_function_size(timeout_s: Any, memory_mb: Any) -> tuple[int, int] | None:
    """Returns a function's timeout and memory size, with Lambda's default for an omitted value.
    Returns None if either value is unknown."""
    timeout_s = parse_positive_integer(DEFAULT_TIMEOUT_S if timeout_s is None else timeout_s)
    memory_mb = parse_positive_integer(DEFAULT_MEMORY_MB if memory_mb is None else memory_mb)
    return (timeout_s, memory_mb) if timeout_s and memory_mb else None


def find_invalid_settings(settings: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields ``(setting name, error message)`` for each mapping setting that Lambda would
    reject."""
    for name in _INTEGER_SETTINGS:
        value = settings.get(name)
        if value not in (None, UNKNOWN) and not re.fullmatch(r"-?\d{1,18}(\.0)?", str(value)):
            yield name, f"must be an integer, got {value!r}"
    if (start := settings.get("StartingPosition")) not in (None, UNKNOWN, *_STARTING_POSITIONS):
        yield "StartingPosition", f"must be one of {', '.join(_STARTING_POSITIONS)}, got {start!r}"


# --- a template -------------------------------------------------------------------------------


def inspect_template(
    template: Template, exports: Exports | None = None, opened_stacks: Collection[str] = ()
) -> Inspection:
    """Returns a template's Kinesis mappings, stream consumers and alarms.

    ``opened_stacks`` names the nested stacks that the caller inspects itself. Raises ``InputError``
    for a setting that CloudFormation would reject.
    """
    inspection = Inspection()
    for name, resource in template.resources.items():
        kind, properties = resource.get("Type"), get_section(resource, "Properties")
        inspection.acknowledged[name] = get_section(
            resource, "Metadata", "shardlane", "acknowledged"
        )
        if kind == "AWS::Lambda::EventSourceMapping":
            _add_mapping(inspection, template, name, properties, exports or {})
        elif kind == _SAM_FUNCTION_TYPE:
            _add_sam_events(inspection, template, name, resource)
        elif kind == _CONSUMER_TYPE:
            inspection.consumers[name] = bool(
                get_section(template.evaluate(properties)).get("Tags")
            )
        elif kind == "AWS::CloudWatch::Alarm":
            inspection.alarms[name] = get_section(template.evaluate(properties))
        elif str(kind) in NESTED_TEMPLATE_PROPERTIES and name not in opened_stacks:
            inspection.notes.append(
                f"{name}: nested stack not opened; lint its template separately"
            )
        elif name == "Fn::Transform" or "Fn::Transform" in resource:
            inspection.unreadable.append(name)
    return inspection


def _add_mapping(
    inspection: Inspection,
    template: Template,
    name: str,
    properties: dict[str, Any],
    exports: Exports,
) -> None:
    settings, source = template.evaluate(properties), properties.get("EventSourceArn")
    if not isinstance(settings, dict) or not settings:
        inspection.unreadable.append(name)
        return
    services = resolve_services(template, source, exports)
    if "kinesis" not in services:
        if reason := next(_find_non_kinesis_reasons(services, settings), None):
            inspection.notes.append(f"{name}: skipped because {reason}")
            return
        inspection.notes.append(f"{name}: the source is defined elsewhere; assumed to be Kinesis")
    function = _resolve_target(template, properties.get("FunctionName"), _FUNCTION_TYPES)
    if _is_from_another_stack(*template.resolve_origin(properties.get("FunctionName"))):
        inspection.notes.append(f"{name}: the function is in another stack, so it is not checked")
    _add_kinesis_reader(inspection, template, name, source, properties, function)


def _is_from_another_stack(template: Template, value: Any) -> bool:
    _, resource = template.find_referenced_resource(value)
    is_shared = any(
        name in get_section(value) for name in ("Fn::ImportValue", "Fn::GetStackOutput")
    )
    return is_shared or str(resource.get("Type")) in NESTED_TEMPLATE_PROPERTIES


def _find_non_kinesis_reasons(services: Services, settings: dict[str, Any]) -> Iterator[str]:
    if None not in services:
        yield f"its source ARN belongs to the {' or '.join(sorted(map(str, services)))} service"
    for name in _NON_KINESIS_SETTINGS:
        if settings.get(name) not in (None, [], UNKNOWN):
            yield f"it sets {name}, which a Kinesis mapping does not support"
    if "StartingPosition" not in settings:
        yield "it has no StartingPosition, which a Kinesis mapping requires"


def _add_sam_events(
    inspection: Inspection, template: Template, name: str, function: dict[str, Any]
) -> None:
    events = get_section(function, "Properties", "Events")
    if "Fn::If" in events or "Fn::Transform" in events | get_section(function, "Properties"):
        inspection.unreadable.append(f"{name}.Events")
    for event_name, event in template.entries(events):
        where, properties = f"{name}.Events.{event_name}", get_section(event, "Properties")
        settings = template.evaluate(properties)
        if event.get("Type") == "Kinesis" and isinstance(settings, dict):
            owner = _TemplateResource(template, function)
            _add_kinesis_reader(
                inspection, template, where, properties.get("Stream"), properties, owner
            )
        elif event.get("Type") == "Kinesis" or template.evaluate(event) is UNKNOWN:
            inspection.unreadable.append(where)


def _add_kinesis_reader(
    inspection: Inspection,
    template: Template,
    where: str,
    source: Any,
    properties: dict[str, Any],
    function: _TemplateResource,
) -> None:
    settings = template.evaluate(properties)
    if invalid := next(find_invalid_settings(settings), None):
        name, problem = invalid
        raise template.error(f"{name} of {where} {problem}", *where.split("."), name)
    if unknown := [name for name in _CHECKED_SETTINGS if settings.get(name) is UNKNOWN]:
        inspection.notes.append(
            f"{where}: not checked, known only at deployment: {', '.join(unknown)}"
        )
    stream, vpc = (
        _resolve_target(template, source, (_STREAM_TYPE,)),
        function.get_nested_properties("VpcConfig"),
    )
    level = function.get_nested_properties("LoggingConfig").get("ApplicationLogLevel")
    variables = function.get_nested_properties("Environment", "Variables")
    patterns = _find_conditional_patterns(properties.get("FilterCriteria"))
    reader = InspectedMapping(
        where,
        *_identify_source(*template.resolve_origin(source)),
        parse_mapping(settings),
        distribution=stream.get_property("RecordDistributionStrategy"),
        log_level=function.template.evaluate(level),
        ignored=tuple(name for name in _IGNORED_SETTINGS if get_section(settings, name)),
        in_vpc="Fn::If" in vpc or vpc.get("SubnetIds") not in (None, [], {"Ref": "AWS::NoValue"}),
        size=build_function_size(*map(function.get_property, _SIZE_PROPERTIES))
        if function.resource
        else None,
        max_record_kib=parse_positive_integer(stream.get_property("MaxRecordSizeInKiB")),
        variables={name: function.template.evaluate(value) for name, value in variables.items()},
        conditional_filters=tuple(map(template.evaluate, patterns)),
        is_durable=bool(
            function.get_nested_properties("DurableConfig")
            and function.get_property("DurableConfig")
        ),
        layers=str(function.values("Layers")),
    )
    inspection.readers.append(reader)


def _find_conditional_patterns(value: Any, *, is_conditional: bool = False) -> Iterator[Any]:
    """Yields each filter ``Pattern`` that is inside an ``Fn::If``, from both branches."""
    match value:
        case {"Fn::If": [_, *branches]}:
            yield from _find_conditional_patterns(branches, is_conditional=True)
        case {"Filters": inner} | {"Pattern": inner}:
            yield from _find_conditional_patterns(inner, is_conditional=is_conditional)
        case list():
            for item in value:
                yield from _find_conditional_patterns(item, is_conditional=is_conditional)
        case _ if is_conditional:
            yield value


def _identify_source(template: Template, source: Any) -> tuple[str, bool]:
    """Returns an identifier of the event source, and whether the source is a stream consumer."""
    name, resource = template.find_referenced_resource(source)
    if resource.get("Type") in (_STREAM_TYPE, _CONSUMER_TYPE):
        return name, resource["Type"] == _CONSUMER_TYPE
    value = template.evaluate(source)
    text = str(source if value is UNKNOWN else value)
    return text, ("/consumer/" if ":kinesis:" in text else "consumer") in text.lower()


def _resolve_target(
    template: Template, reference: Any, resource_types: Collection[str]
) -> _TemplateResource:
    """Returns the function or stream that a template reference points to.

    The search follows aliases, versions, stream consumers, conditions and the parameters of nested
    stacks. If it finds no resource or several, the result is an empty resource.
    """
    pending, targets = [(template, reference)], dict[int, _TemplateResource]()
    # The pending list grows during the loop.
    for current_template, value in islice(pending, _MAX_REFERENCES):
        owner, value = current_template.resolve_origin(value)
        _, resource = owner.find_referenced_resource(value)
        kind = str(resource.get("Type"))
        match value:
            case {"Fn::If": [_, first, second]}:
                pending += [(owner, first), (owner, second)]
            case {"Fn::Join": parts} if found := re.search(r"'Ref': '(\w+)'", str(parts)):
                # The CDK builds an alias's name as "<function>:<a part of the alias's ARN>". Follow
                # the first Ref, which is the function.
                pending.append((owner, {"Ref": found[1]}))
            case _ if kind in _TARGET_PROPERTIES:
                pending.append(
                    (owner, get_section(resource, "Properties").get(_TARGET_PROPERTIES[kind]))
                )
            case _ if kind in resource_types:
                targets[id(resource)] = _TemplateResource(owner, resource)
    return targets.popitem()[1] if len(targets) == 1 else _TemplateResource(template, {})


# --- an account -------------------------------------------------------------------------------


def inspect_stream(clients: Clients, stream: str) -> Inspection:
    """Returns the mappings on the stream and its fan-out consumers, and the Region's alarms."""
    inspection, mappings = Inspection(), find_mappings(clients, stream)
    alarms: dict[str, Any] = read_optional(
        inspection.notes, "alarms not checked", {}, lambda: _list_alarms(clients)
    )
    inspection.alarms.update(alarms)
    if not mappings:
        return inspection

    def describe() -> Any:
        response = clients("kinesis").describe_stream_summary(StreamARN=mappings[0].stream_arn)
        return response["StreamDescriptionSummary"]

    def read_configuration(function: str) -> Any:
        return read_optional(
            inspection.notes,
            f"{function}: size, policy, log level and VPC not checked",
            None,
            lambda: clients("lambda").get_function_configuration(FunctionName=function),
        )

    summary: dict[str, Any] = read_optional(
        inspection.notes, "record size and record distribution not checked", {}, describe
    )
    for mapping in mappings:
        function = get_section(read_configuration(mapping.function))
        if problem := describe_environment_error(function):
            inspection.notes.append(f"{mapping.function}: policy not checked: {problem}")
        where = f"{mapping.function} ({mapping.uuid})"
        if mapping.is_consumer_deregistered:
            inspection.notes.append(
                f"{where}: its stream consumer is no longer registered, so it cannot read the "
                "stream; run shardlane stuck"
            )
        reader = InspectedMapping(
            where,
            mapping.source_arn,
            mapping.consumer is not None,
            mapping,
            distribution=summary.get("RecordDistributionStrategy"),
            log_level=get_section(function, "LoggingConfig").get("ApplicationLogLevel"),
            in_vpc=bool(get_section(function, "VpcConfig").get("SubnetIds")),
            size=build_function_size(*(function.get(name, UNKNOWN) for name in _SIZE_PROPERTIES)),
            max_record_kib=summary.get("MaxRecordSizeInKiB"),
            variables=get_section(function, "Environment", "Variables"),
            is_durable=bool(function.get("DurableConfig")),
            layers=str(function.get("Layers")),
        )
        inspection.readers.append(reader)
    return inspection


def _list_alarms(clients: Clients) -> dict[str, Any]:
    """Returns all the Region's metric alarms by name.

    The alarms are not filtered by stream, because ``lint`` looks for alarms that lack dimensions,
    and such an alarm does not name a stream.
    """
    pages = clients("cloudwatch").get_paginator("describe_alarms").paginate()
    return {alarm["AlarmName"]: alarm for page in pages for alarm in page.get("MetricAlarms", ())}
