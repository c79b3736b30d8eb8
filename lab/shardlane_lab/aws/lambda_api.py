"""The Lambda API operations that manage event source mappings and invoke functions.

This process serves them instead of moto, because it owns the functions' sandboxes. Sources: the
Lambda API Reference and recorded responses of the service.
"""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol
from urllib.parse import parse_qs, unquote, urlsplit

from shardlane_lab.aws.functions import LocalFunction
from shardlane_lab.aws.mapping_config import MappingIdentity, mapping_config, on_failure
from shardlane_lab.aws.sandbox import FunctionConfig, InvokeResult, function_arn, system_wall_ms
from shardlane_lab.aws.template import MappingSpec, source_of
from shardlane_lab.errors import InvocationRefused, MappingError
from shardlane_lab.kinesis.http import HOST, HttpServer, Reply, Request

MOST_ITEMS = 100
MAPPINGS = "/2015-03-31/event-source-mappings"
FUNCTION = r"/functions/(?P<name>[^/]+)"
_STATUS = {
    "RequestEntityTooLargeException": 413,
    "ResourceConflictException": 409,
    "ResourceNotFoundException": 404,
    "TooManyRequestsException": 429,
    "UnsupportedOperationException": 404,
}
_POSITIONS = ("LATEST", "AT_TIMESTAMP", "TRIM_HORIZON")
_AT_POSITION = "at 'startingPosition' failed to satisfy constraint: Member must"

_Query = Mapping[str, str]
_Answer = tuple[int, Any, dict[str, str]]
"""The status code, body and headers of an HTTP response."""


class _Refusal(Exception):
    """An error response of the Lambda API."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


@dataclass(slots=True)
class Mapped:
    """A mapping's state in the API."""

    spec: MappingSpec
    identity: MappingIdentity
    result: str = "No records processed"
    """The mapping's ``LastProcessingResult``."""
    modified_ms: float = field(default_factory=system_wall_ms)
    """When the mapping was created or last updated."""

    def shape(self, state: str | None = None) -> dict[str, Any]:
        """Returns the GetEventSourceMapping response."""
        spec, arn = self.spec, function_arn(self.identity.function_name)
        destination = {"Destination": spec.on_failure} if spec.on_failure else {}
        return {
            "UUID": spec.uuid,
            "EventSourceMappingArn": f"{arn.partition('function:')[0]}event-source-mapping:"
            f"{spec.uuid}",
            "EventSourceArn": self.identity.source_arn,
            "FunctionArn": arn,
            "State": state or ("Enabled" if spec.enabled else "Disabled"),
            "StateTransitionReason": "User action",
            "LastModified": self.modified_ms / 1000,
            "LastProcessingResult": self.result,
            "DestinationConfig": {"OnFailure": destination},
            **spec.config.as_properties(),
        }


class Mappings(Protocol):
    """The stack that runs the mappings."""

    @property
    def arns(self) -> Mapping[str, str]:
        """The ARNs of the streams and stream consumers, by name."""
        ...

    async def run_mapping(self, spec: MappingSpec) -> None:
        """Starts a mapping, or restarts it at its checkpoints. A disabled one stays stopped."""
        ...

    async def end_mapping(self, uuid: str) -> None: ...


class LambdaApi:
    """Serves the API for ``functions``, to which the owner can still add, and their mappings."""

    def __init__(self, functions: Mapping[str, LocalFunction], owner: Mappings) -> None:
        self._functions = functions
        self._owner = owner
        self.mappings: dict[str, Mapped] = {}
        self._server = HttpServer(self._handle)
        self.endpoint = ""

    async def start(self, port: int = 0) -> None:
        """Listens on 127.0.0.1. Port 0 selects a free port. Raises ``LabError`` on failure."""
        self.endpoint = f"http://{HOST}:{await self._server.start(port)}"

    async def stop(self) -> None:
        """Closes every connection without responding to pending requests."""
        await self._server.stop()

    def variables(self) -> dict[str, str]:
        """Returns the endpoint variable for the AWS CLI, an SDK or a function."""
        return {"AWS_ENDPOINT_URL_LAMBDA": self.endpoint}

    def _handle(self, request: Request, reply: Reply) -> None:
        # As on AWS, an invocation continues if its caller disconnects.
        self._server.run(self._respond(request, reply))

    async def _respond(self, request: Request, reply: Reply) -> None:
        try:
            status, body, headers = await self._answer(request)
        except (_Refusal, InvocationRefused) as refusal:
            status, code = _STATUS.get(refusal.code, 400), refusal.code
            body = {"Type": "User", "Message": str(refusal).removeprefix(f"{code}: ")}
            headers = {"x-amzn-ErrorType": code}
        headers["Content-Type"] = "application/json"
        reply.send(status, headers, json.dumps(body).encode())

    async def _answer(self, request: Request) -> _Answer:
        url = urlsplit(request.path)
        query = {name: values[-1] for name, values in parse_qs(url.query).items()}
        try:
            body = json.loads(request.body or b"{}")
        except ValueError as error:
            message = f"Could not parse request body into json: {error}"
            raise _Refusal("InvalidRequestContentException", message) from error
        routes: tuple[tuple[str, str, Callable[[str, _Query, Any], Awaitable[_Answer]]], ...] = (
            ("GET", rf"{MAPPINGS}/?(?P<name>)", self._list_mappings),
            ("POST", rf"{MAPPINGS}/?(?P<name>)", self._create_mapping),
            ("GET", rf"{MAPPINGS}/(?P<name>[^/]+)", self._get_mapping),
            ("PUT", rf"{MAPPINGS}/(?P<name>[^/]+)", self._update_mapping),
            ("DELETE", rf"{MAPPINGS}/(?P<name>[^/]+)", self._delete_mapping),
            ("GET", rf"/2015-03-31{FUNCTION}/configuration", self._get_configuration),
            ("GET", rf"/2019-09-30{FUNCTION}/concurrency", self._get_concurrency),
            ("POST", rf"/2015-03-31{FUNCTION}/invocations", self._invoke),
        )
        for method, pattern, handler in routes:
            match = re.fullmatch(pattern, url.path)
            if match and method == request.method:
                return await handler(unquote(match["name"]), query, body)
        raise _Refusal(
            "UnsupportedOperationException", f"{request.method} {url.path} is not supported locally"
        )

    # --- mappings -----------------------------------------------------------------------------

    async def _list_mappings(self, _: str, query: _Query, body: Any) -> _Answer:
        arn, name = query.get("EventSourceArn"), query.get("FunctionName")
        descriptions = [
            mapping.shape()
            for _, mapping in sorted(self.mappings.items())
            if arn in (None, mapping.identity.source_arn)
            and (name is None or mapping.spec.function == _parse_function_name(name))
        ]
        start, size = _read_page(query)
        response: dict[str, Any] = {"EventSourceMappings": descriptions[start : start + size]}
        if start + size < len(descriptions):
            response["NextMarker"] = str(start + size)
        return 200, response, {}

    async def _get_mapping(self, uuid: str, query: _Query, body: Any) -> _Answer:
        return 200, self._find_mapping(uuid).shape(), {}

    async def _create_mapping(self, _: str, query: _Query, body: Any) -> _Answer:
        arn, name = body.get("EventSourceArn"), _parse_function_name(body.get("FunctionName", ""))
        self._check(arn, name, body)
        for existing in self.mappings.values():
            if (existing.identity.source_arn, existing.spec.function) == (arn, name):
                raise _Refusal(
                    "ResourceConflictException",
                    f'The event source arn (" {arn} ") and function (" {name} ") provided mapping '
                    "already exists. Please update or delete the existing mapping with UUID "
                    f"{existing.spec.uuid}",
                )
        stream, consumer = source_of(arn)
        new_spec = MappingSpec(
            logical_id=name,
            uuid=str(uuid.uuid4()),
            function=name,
            stream=stream,
            consumer=consumer,
            **_read_parameters(body),
        )
        await self._owner.run_mapping(new_spec)
        return 202, self._find_mapping(new_spec.uuid).shape("Creating"), {}

    def _check(self, arn: str | None, name: str, body: Mapping[str, Any]) -> None:
        """Validates a new mapping in the same order and with the same messages as the service."""
        error_code = "InvalidParameterValueException"
        if not arn:
            raise _Refusal(error_code, "Unrecognized event source.")
        if ":kinesis:" not in arn and "OnSuccess" in body.get("DestinationConfig", {}):
            message = "Unsupported DestinationConfig parameter for given event source mapping type."
            raise _Refusal(error_code, message)
        if name not in self._functions:
            raise _Refusal(error_code, "Function does not exist")
        position = body.get("StartingPosition")
        if position is None:
            raise _Refusal(
                error_code, f"1 validation error detected: Value null {_AT_POSITION} not be null."
            )
        if position not in _POSITIONS:
            raise _Refusal(
                "ValidationException",
                f"1 validation error detected: Value '{position}' {_AT_POSITION} satisfy enum "
                f"value set: [{', '.join(_POSITIONS)}]",
            )
        if arn not in self._owner.arns.values():
            raise _Refusal(error_code, f"Stream not found: {arn}")

    async def _update_mapping(self, uuid: str, query: _Query, body: Any) -> _Answer:
        mapping = self._find_mapping(uuid)
        description = mapping.shape()
        kept_settings = {
            name: description[name]
            for name in (*mapping.spec.config.as_properties(), "DestinationConfig")
        }
        new_spec = replace(
            mapping.spec,
            **_read_parameters({"Enabled": mapping.spec.enabled, **kept_settings, **body}),
        )
        await self._owner.run_mapping(new_spec)
        states = {(True, False): "Disabling", (False, True): "Enabling"}
        state = states.get((mapping.spec.enabled, new_spec.enabled), "Updating")
        return 202, self._find_mapping(uuid).shape(state), {}

    async def _delete_mapping(self, uuid: str, query: _Query, body: Any) -> _Answer:
        shape = self._find_mapping(uuid).shape("Deleting")
        await self._owner.end_mapping(uuid)
        del self.mappings[uuid]
        return 202, shape, {}

    def _find_mapping(self, uuid: str) -> Mapped:
        if uuid not in self.mappings:
            message = "The resource you requested does not exist."
            raise _Refusal("ResourceNotFoundException", message)
        return self.mappings[uuid]

    # --- functions ----------------------------------------------------------------------------

    async def _get_configuration(self, name: str, query: _Query, body: Any) -> _Answer:
        return 200, _describe_function(self._find_function(name).config), {}

    async def _get_concurrency(self, name: str, query: _Query, body: Any) -> _Answer:
        concurrency = self._find_function(name).config.reserved_concurrency
        return 200, {} if concurrency is None else {"ReservedConcurrentExecutions": concurrency}, {}

    async def _invoke(self, name: str, query: _Query, body: Any) -> _Answer:
        result: InvokeResult = await self._find_function(name).invoke(body)
        headers = {"X-Amz-Executed-Version": "$LATEST", "x-amzn-RequestId": result.request_id}
        if result.function_error is not None:
            headers["X-Amz-Function-Error"] = result.function_error
        return 200, result.error if result.failed else result.payload, headers

    def _find_function(self, name: str) -> LocalFunction:
        if _parse_function_name(name) not in self._functions:
            raise _Refusal("ResourceNotFoundException", f"Function not found: {name}")
        return self._functions[_parse_function_name(name)]


def _read_parameters(body: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the ``MappingSpec`` fields that a request can set."""
    try:
        config = mapping_config(body)
    except MappingError as error:
        raise _Refusal("InvalidParameterValueException", str(error)) from error
    return {
        "config": config,
        "on_failure": on_failure(body),
        "enabled": body.get("Enabled", True),
    }


def _parse_function_name(name: str) -> str:
    """Extracts the function's name from a name, ARN or partial ARN. Qualifiers are ignored, because
    a local function has only one version."""
    return re.sub(r"^.*\bfunction:", "", name).split(":")[0]


def _read_page(query: _Query) -> tuple[int, int]:
    try:
        size = int(query.get("MaxItems", MOST_ITEMS))
        return int(query.get("Marker", 0)), max(1, min(MOST_ITEMS, size))
    except ValueError as error:
        message = "Marker or MaxItems is not valid"
        raise _Refusal("InvalidParameterValueException", message) from error


def _describe_function(config: FunctionConfig) -> dict[str, Any]:
    """Returns the GetFunctionConfiguration response."""
    return {
        "FunctionName": config.name,
        "FunctionArn": config.arn,
        "Runtime": config.runtime,
        "Role": config.identity_arn,
        "Handler": config.handler,
        "Timeout": round(config.timeout_s),
        "MemorySize": config.memory_mb,
        "Version": "$LATEST",
        "State": "Active",
        "LastUpdateStatus": "Successful",
        "Environment": {"Variables": dict(config.environment)},
        "LoggingConfig": {"LogFormat": "Text", "LogGroup": config.log_group_name},
    }
