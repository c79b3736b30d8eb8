"""Tests of the local Lambda API with an unmodified boto3 client."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError

from shardlane_lab.aws.functions import LocalFunction
from shardlane_lab.aws.lambda_api import LambdaApi, Mapped
from shardlane_lab.aws.mapping_config import MappingConfig, MappingIdentity
from shardlane_lab.aws.sandbox import FunctionConfig
from shardlane_lab.aws.services import local_client
from shardlane_lab.aws.template import MappingSpec
from tests.lab.kinesis.contract.through_boto3 import LoopThread

STREAM_ARN = "arn:aws:kinesis:us-east-1:000000000000:stream/orders"
CONSUMER_ARN = f"{STREAM_ARN}/consumer/reader:1780000000"
QUEUE_ARN = "arn:aws:sqs:us-east-1:000000000000:failed"
UUIDS = tuple(f"00000000-0000-0000-0000-00000000000{n}" for n in (1, 2))
HANDLER = """
def handler(event, context):
    if event.get("fail"):
        raise ValueError(event["fail"])
    return {"seen": event, "remaining": context.get_remaining_time_in_millis() > 0}
"""


@pytest.fixture
def client(tmp_path: Path, threads: LoopThread) -> Iterator[Any]:
    """Provides a client for a local Lambda API that has two functions and two mappings."""
    (tmp_path / "app.py").write_text(HANDLER, encoding="utf-8")
    config = FunctionConfig(
        name="billing",
        handler="app.handler",
        code_folder=tmp_path,
        timeout_s=60,
        reserved_concurrency=3,
        environment={"PARKING_TABLE": "parking"},
    )
    function, owner = LocalFunction(config), Owner()
    api = owner.api = LambdaApi({"billing": function, "shipping": function}, owner)
    threads.run(api.start())
    for uuid, consumer in zip(UUIDS, (None, "reader"), strict=True):
        threads.run(owner.run_mapping(mapping(uuid, consumer)))
    made = local_client("lambda", api.endpoint)
    yield made
    made.close()
    threads.run(api.stop())
    threads.run(function.stop())


class Owner:
    """A fake stack that registers mappings with the API but does not run them."""

    arns: Mapping[str, str] = {"orders": STREAM_ARN, "reader": CONSUMER_ARN}
    api: LambdaApi

    async def run_mapping(self, spec: MappingSpec) -> None:
        identity = MappingIdentity(
            uuid=spec.uuid,
            function_name=spec.function,
            stream_arn=STREAM_ARN,
            consumer_arn=CONSUMER_ARN if spec.consumer else None,
        )
        self.api.mappings[spec.uuid] = Mapped(spec, identity)

    async def end_mapping(self, uuid: str) -> None:
        """Does nothing, because no mapping is running."""


def mapping(uuid: str, consumer: str | None) -> MappingSpec:
    return MappingSpec(
        logical_id=uuid,
        uuid=uuid,
        function="billing",
        stream="orders",
        consumer=consumer,
        config=MappingConfig(
            starting_position="TRIM_HORIZON",
            batch_size=70,
            maximum_retry_attempts=7,
            maximum_record_age_s=600,
            bisect_batch_on_function_error=True,
            report_batch_item_failures=True,
            filters=('{"data": {"n": [1]}}',),
            event_count_metrics=True,
            on_failure="sqs",
        ),
        on_failure=QUEUE_ARN,
        enabled=consumer is not None,
    )


def test_mappings_are_listed_by_source_and_function_in_pages(client: Any) -> None:
    def listed(**asked: str) -> list[str]:
        found = client.list_event_source_mappings(**asked)["EventSourceMappings"]
        return [each["UUID"] for each in found]

    pages = client.get_paginator("list_event_source_mappings")
    found = pages.paginate(PaginationConfig={"PageSize": 1})
    assert [[each["UUID"] for each in page["EventSourceMappings"]] for page in found] == [
        [UUIDS[0]],
        [UUIDS[1]],
    ]
    assert listed(EventSourceArn=STREAM_ARN) == [UUIDS[0]]
    name = "arn:aws:lambda:us-east-1:000000000000:function:billing:live"
    assert listed(FunctionName=name) == [*UUIDS]
    # Recorded case K22 d: an unknown function or source gives an empty list, not an error.
    assert listed(FunctionName="none") == listed(EventSourceArn=f"{QUEUE_ARN}-not") == []


def test_a_mapping_shows_its_parameters_and_state(client: Any) -> None:
    disabled, enabled = (client.get_event_source_mapping(UUID=uuid) for uuid in UUIDS)
    assert (disabled["State"], enabled["State"]) == ("Disabled", "Enabled")
    assert enabled["EventSourceArn"] == CONSUMER_ARN
    assert enabled["BatchSize"] == 70
    assert enabled["MaximumRetryAttempts"] == 7
    assert enabled["MaximumRecordAgeInSeconds"] == 600
    assert enabled["FunctionResponseTypes"] == ["ReportBatchItemFailures"]
    assert enabled["DestinationConfig"]["OnFailure"]["Destination"] == QUEUE_ARN
    assert enabled["FilterCriteria"]["Filters"] == [{"Pattern": '{"data": {"n": [1]}}'}]
    assert enabled["MetricsConfig"] == {"Metrics": ["EventCount"]}


def test_last_modified_does_not_change_while_the_mapping_is_unchanged(client: Any) -> None:
    first, second = (client.get_event_source_mapping(UUID=UUIDS[0]) for _ in range(2))
    assert first["LastModified"] == second["LastModified"]


def test_a_function_is_described_and_invoked(client: Any) -> None:
    described = client.get_function_configuration(FunctionName="billing")
    assert described["Timeout"] == 60
    assert described["LoggingConfig"]["LogGroup"] == "/aws/lambda/billing"
    assert described["Environment"]["Variables"] == {"PARKING_TABLE": "parking"}
    reserved = client.get_function_concurrency(FunctionName="billing")
    assert reserved["ReservedConcurrentExecutions"] == 3
    well = client.invoke(FunctionName="billing", Payload=b'{"n": 1}')
    assert json.loads(well["Payload"].read()) == {"seen": {"n": 1}, "remaining": True}
    badly = client.invoke(FunctionName="billing:live", Payload=b'{"fail": "because"}')
    assert badly["FunctionError"] == "Unhandled"
    error = json.loads(badly["Payload"].read())
    assert (error["errorType"], error["errorMessage"]) == ("ValueError", "because")


@pytest.mark.parametrize(
    ("operation", "arguments", "code"),
    [
        ("get_function_configuration", {"FunctionName": "none"}, "ResourceNotFoundException"),
        (
            "invoke",
            {"FunctionName": "billing", "Payload": b"{"},
            "InvalidRequestContentException",
        ),
        ("list_functions", {}, "UnsupportedOperationException"),
        ("list_event_source_mappings", {"Marker": "x"}, "InvalidParameterValueException"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_or_unsupported_request_gets_the_lambda_error_code(
    operation: str, arguments: dict[str, Any], code: str, client: Any
) -> None:
    assert refusal(getattr(client, operation), **arguments)[1] == code


CREATE = {"EventSourceArn": STREAM_ARN, "FunctionName": "shipping", "StartingPosition": "LATEST"}
QUEUE = {"EventSourceArn": QUEUE_ARN, "FunctionName": "none"}
ON_SUCCESS = {"DestinationConfig": {"OnSuccess": {"Destination": QUEUE_ARN}}}


def refusal(call: Callable[..., Any], **arguments: Any) -> tuple[int, str, str]:
    with pytest.raises(ClientError) as caught:
        call(**arguments)
    answer: Any = caught.value.response
    return (
        answer["ResponseMetadata"]["HTTPStatusCode"],
        answer["Error"]["Code"],
        answer["Error"]["Message"],
    )


def test_k03_a_mapping_is_unique_by_stream_and_function(client: Any) -> None:
    first = client.create_event_source_mapping(**CREATE)
    assert first["ResponseMetadata"]["HTTPStatusCode"] == 202
    assert first["EventSourceMappingArn"].endswith(f":event-source-mapping:{first['UUID']}")
    shown = {name: first[name] for name in C_DEFAULTS}
    assert shown == C_DEFAULTS
    assert "FilterCriteria" not in first
    assert refusal(client.create_event_source_mapping, **CREATE) == (
        409,
        "ResourceConflictException",
        f'The event source arn (" {STREAM_ARN} ") and function (" shipping ") provided mapping '
        "already exists. Please update or delete the existing mapping with UUID " + first["UUID"],
    )


C_DEFAULTS = {
    "BatchSize": 100,
    "MaximumBatchingWindowInSeconds": 0,
    "TumblingWindowInSeconds": 0,
    "MaximumRetryAttempts": -1,
    "MaximumRecordAgeInSeconds": -1,
    "ParallelizationFactor": 1,
    "BisectBatchOnFunctionError": False,
    "DestinationConfig": {"OnFailure": {}},
    "FunctionResponseTypes": [],
    "State": "Creating",
    "StateTransitionReason": "User action",
    "LastProcessingResult": "No records processed",
    "StartingPosition": "LATEST",
}


@pytest.mark.parametrize(
    ("case", "changed", "code", "said"),
    [
        (
            "K04",
            {"EventSourceArn": f"{STREAM_ARN}-not"},
            "InvalidParameterValueException",
            f"Stream not found: {STREAM_ARN}-not",
        ),
        (
            "K05 a",
            {"StartingPosition": None},
            "InvalidParameterValueException",
            "1 validation error detected: Value null at 'startingPosition' failed to satisfy "
            "constraint: Member must not be null.",
        ),
        (
            "K05 b",
            {"StartingPosition": "invalid"},
            "ValidationException",
            "1 validation error detected: Value 'invalid' at 'startingPosition' failed to satisfy "
            "constraint: Member must satisfy enum value set: "
            "[LATEST, AT_TIMESTAMP, TRIM_HORIZON]",
        ),
        (
            "K22 a",
            {"EventSourceArn": None},
            "InvalidParameterValueException",
            "Unrecognized event source.",
        ),
        ("K22 b", QUEUE, "InvalidParameterValueException", "Function does not exist"),
        (
            "K22 c",
            QUEUE | ON_SUCCESS,
            "InvalidParameterValueException",
            "Unsupported DestinationConfig parameter for given event source mapping type.",
        ),
    ],
)
def test_k04_k05_k22_invalid_create_requests_get_the_recorded_errors(
    case: str, changed: dict[str, Any], code: str, said: str, client: Any
) -> None:
    sent = {name: value for name, value in (CREATE | changed).items() if value is not None}
    assert refusal(client.create_event_source_mapping, **sent) == (400, code, said), case


def test_k08_k21_a_mapping_is_disabled_and_deleted(client: Any) -> None:
    uuid = UUIDS[1]
    disabling = client.update_event_source_mapping(UUID=uuid, Enabled=False, BatchSize=7)
    disabled = client.get_event_source_mapping(UUID=uuid)
    deleting = client.delete_event_source_mapping(UUID=uuid)
    states = [each["State"] for each in (disabling, disabled, deleting)]
    assert states == ["Disabling", "Disabled", "Deleting"]
    assert disabled["BatchSize"] == 7
    assert disabled["MaximumRetryAttempts"] == 7  # An update preserves the omitted parameters.
    said = "The resource you requested does not exist."
    for operation in ("get", "update", "delete"):
        gone = refusal(getattr(client, f"{operation}_event_source_mapping"), UUID=uuid)
        assert gone == (404, "ResourceNotFoundException", said)
