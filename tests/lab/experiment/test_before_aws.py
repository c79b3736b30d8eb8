"""Tests of the lookups, checks and messages that precede a run on AWS. No test reaches AWS."""

from __future__ import annotations

import asyncio
import io
from contextlib import AsyncExitStack, nullcontext
from types import SimpleNamespace
from typing import Any

import boto3
import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response
from botocore.exceptions import ClientError
from moto import mock_aws

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane_cli.common.aws import Clients
from shardlane_lab.aws.mapping_config import RECOMMENDED
from shardlane_lab.cli.main import main
from shardlane_lab.errors import LabError
from shardlane_lab.experiment import file as experiment_file
from shardlane_lab.experiment.aws import OUTPUTS, AwsRun, check_fits, left_behind, stack_outputs
from shardlane_lab.experiment.file import Experiment
from shardlane_lab.experiment.progress import Progress
from shardlane_lab.predict.prices import read_prices, run_cost
from tests.support.entries import Context, entry

DEPLOYED = {name: f"its-{name}" for name in OUTPUTS} | {"StreamName": "order-events"}


def refused(code: str, message: str) -> ClientError:
    return ClientError({"Error": {"Code": code, "Message": message}}, "TheCall")


class Account(Clients):
    """Fake AWS clients with canned responses.

    ``changes`` overrides a response or raises an error.
    """

    def __init__(self, **changes: Any) -> None:
        outputs = [{"OutputKey": name, "OutputValue": value} for name, value in DEPLOYED.items()]
        summary = {"StreamDescriptionSummary": {"OpenShardCount": 1}}
        names = ("order-events-run-1a2b-boto3-efo-2", "order-events-boto3-efo", "run-other")
        self._answers: dict[str, Any] = {
            "describe_stacks": {"Stacks": [{"StackStatus": "BUSY", "Outputs": outputs}]},
            "describe_stream_summary": summary,
            "list_stream_consumers": {"Consumers": [{"ConsumerName": name} for name in names]},
            "get_event_source_mapping": {"State": "Enabled", **RECOMMENDED.as_properties()},
            "get_function_configuration": {"Environment": {"Variables": {"WORKERS": "4"}}},
        } | changes

    def __call__(self, service: str, *, response_timeout_s: float | None = None) -> Any:
        return SimpleNamespace(**{name: self._answering(name) for name in self._answers})

    def _answering(self, name: str) -> Any:
        def call(**request: Any) -> Any:
            if isinstance(self._answers[name], Exception):
                raise self._answers[name]
            answer = self._answers[name]
            return answer(**request) if callable(answer) else answer

        return call


def changed(**values: Any) -> Experiment:
    """Returns the round-1 experiment with the given values replaced."""
    round_1 = experiment_file.load(experiment_file.find("round-1"))
    return Experiment.model_validate(round_1.model_dump(exclude_unset=True) | values)


def test_the_stack_is_found_by_its_outputs_and_what_is_missing_is_named() -> None:
    assert stack_outputs(Account(), "dev") == DEPLOYED
    for answer, said in (
        (
            {"Stacks": [{"StackStatus": "ROLLBACK_COMPLETE"}]},
            r"missing from shardlane-dev \(ROLLBACK_COMPLETE\): StreamName",
        ),
        (
            refused("ValidationError", "shardlane-dev does not exist"),
            r"does not exist .*deploy -c stage",
        ),
    ):
        with pytest.raises(LabError, match=said):
            stack_outputs(Account(describe_stacks=answer), "dev")


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ({}, ""),
        ({"mapping": {"batch_size": 100, "window_s": 0, "bisect": True}}, ""),
        ({"outages": [{"at_s": 1, "seconds": 1}]}, "outages: not supported on AWS"),
        ({"shards": 2}, "shards: the experiment needs 2, but the stream has 1"),
        ({"consumers": [{"kind": "lambda-standard", "count": 5}]}, "count must be 1 on AWS"),
        (
            {"consumers": [{"kind": "lambda-efo", "workers": 8}]},
            "workers is 8, but the deployed value is 4",
        ),
        (
            {"mapping": {"window_s": 7}},
            "lambda-efo: maximum_batching_window_s is 7, but the deployed value is 0",
        ),
    ],
)
def test_experiment_that_does_not_fit_the_deployment_is_rejected(
    values: dict[str, Any], said: str
) -> None:
    if not said:
        check_fits(changed(**values), Account(), DEPLOYED, in_region=False)
        return
    with pytest.raises(LabError, match=said):
        check_fits(changed(**values), Account(), DEPLOYED, in_region=False)


def test_disabled_mapping_and_missing_load_function_are_reported_together() -> None:
    off = Account(get_event_source_mapping={"State": "Disabled"})
    with pytest.raises(LabError, match=r"is Disabled, not Enabled(.|\n)*no load function"):
        check_fits(changed(), off, DEPLOYED, in_region=True)


@pytest.mark.parametrize(
    ("variables", "application_level", "problem"),
    [
        ({"POWERTOOLS_LOG_LEVEL": "DEBUG"}, None, None),
        ({"POWERTOOLS_LOG_LEVEL": "info", "LOG_LEVEL": "ERROR"}, None, None),
        ({"POWERTOOLS_LOG_LEVEL": "WARNING"}, None, "log_level .* must be INFO for .* is WARNING"),
        ({"POWERTOOLS_LOG_LEVEL": "critical"}, None, "log_level .* is CRITICAL"),
        ({"LOG_LEVEL": "ERROR"}, None, "log_level .* is ERROR"),
        ({"POWERTOOLS_LOG_LEVEL": "INFO"}, "WARN", "ApplicationLogLevel must be INFO for .* WARN"),
        ({"POWERTOOLS_LOG_LEVEL": "WARNING"}, "INFO", None),
    ],
)
def test_log_level_that_hides_the_samples_is_rejected(variables, application_level, problem):
    function = {"Environment": {"Variables": variables}, "LoggingConfig": {"LogFormat": "Text"}}
    if application_level:
        function["LoggingConfig"] = {"LogFormat": "JSON", "ApplicationLogLevel": application_level}
    account = Account(get_function_configuration=function)
    check_fits(changed(consumers=[{"kind": "boto3-efo"}]), account, DEPLOYED, in_region=False)
    with pytest.raises(LabError, match=f"lambda-efo: {problem}") if problem else nullcontext():
        check_fits(changed(), account, DEPLOYED, in_region=False)


def test_any_payload_is_rejected_only_if_the_experiment_needs_a_functions_samples():
    account = Account(
        get_function_configuration={"Environment": {"Variables": {"PAYLOADS": "any"}}}
    )
    check_fits(changed(consumers=[{"kind": "boto3-efo"}]), account, DEPLOYED, in_region=False)
    with pytest.raises(LabError, match="lambda-efo: payloads must be test-load"):
        check_fits(changed(), account, DEPLOYED, in_region=False)


def test_the_measure_stage_takes_no_test_load():
    def describe(**request):
        if request["StackName"] != "shardlane-measure-latency":
            raise refused("ValidationError", "The stack does not exist")
        return {"Stacks": [{"StackStatus": "CREATE_COMPLETE"}]}

    with pytest.raises(LabError, match="payloads set to any, so it takes no test load"):
        stack_outputs(Account(describe_stacks=describe), "measure")


def test_cost_estimate_rounds_up_consumer_hours_and_notes_unpriced_items() -> None:
    eight = changed(consumers=[{"kind": "boto3-efo", "count": 8}], seconds=3700)
    cost = run_cost(eight, read_prices("us-east-1"))
    hours = next(item for item in cost.items if item.unit == "h")
    assert hours.quantity == 8 * 2
    assert hours.usd == pytest.approx(16 * 0.015)
    assert str(run_cost(changed(), read_prices("moon-1"))) == "$0.00 plus unpriced items"


def test_leftover_stream_consumer_is_reported_as_still_billed() -> None:
    assert left_behind(Account(), DEPLOYED) == ["order-events-run-1a2b-boto3-efo-2"]

    def deregister(error: ClientError) -> None:
        account = Account(deregister_stream_consumer=error)
        run = AwsRun(
            *(changed(), Progress("aws")),
            clients=account,
            outputs=DEPLOYED,
            environment={},
            in_region=False,
        )
        run.deregister("mine")

    deregister(refused("ResourceNotFoundException", "it is gone already"))
    with pytest.raises(LabError, match=r"mine is still registered and billed .*AccessDenied"):
        deregister(refused("AccessDeniedException", "no"))


def test_the_stacks_of_the_four_stack_app_are_found():
    outputs = [{"OutputKey": name, "OutputValue": value} for name, value in DEPLOYED.items()]
    stacks = {"shardlane-dev-stream": outputs[:4], "shardlane-dev-consumers": outputs[4:]}

    def describe(**request):
        name = request["StackName"]
        if name not in stacks:
            raise refused("ValidationError", f"Stack with id {name} does not exist")
        return {"Stacks": [{"StackStatus": "CREATE_COMPLETE", "Outputs": stacks[name]}]}

    assert stack_outputs(Account(describe_stacks=describe), "dev") == DEPLOYED


def test_a_renamed_stack_is_found_by_its_name():
    outputs = [{"OutputKey": name, "OutputValue": value} for name, value in DEPLOYED.items()]

    def describe(**request):
        if request["StackName"] != "acme":
            raise refused("ValidationError", "The stack does not exist")
        return {"Stacks": [{"StackStatus": "CREATE_COMPLETE", "Outputs": outputs}]}

    with pytest.raises(LabError, match=r"If you renamed the stack .* with --stack"):
        stack_outputs(Account(describe_stacks=describe), "dev")
    assert stack_outputs(Account(describe_stacks=describe), "dev", "acme") == DEPLOYED


@pytest.mark.parametrize("becomes_active", [True, False])
def test_at_most_five_stream_consumers_are_creating(becomes_active):
    checks_left, deregistered = {}, []

    def register(**request):
        if sum(left > 0 for left in checks_left.values()) >= 5:
            raise refused("LimitExceededException", "5 consumers are CREATING")
        checks_left[request["ConsumerName"]] = 3

    def describe(**request):
        checks_left[request["ConsumerName"]] -= becomes_active
        status = "CREATING" if checks_left[request["ConsumerName"]] > 0 else "ACTIVE"
        return {"ConsumerDescription": {"ConsumerStatus": status}}

    account = Account(
        register_stream_consumer=register,
        describe_stream_consumer=describe,
        deregister_stream_consumer=lambda **request: deregistered.append(request["ConsumerName"]),
    )
    nine = changed(consumers=[{"kind": "boto3-efo", "count": 9}])
    run = AwsRun(
        nine, Progress("aws"), clients=account, outputs=DEPLOYED, environment={}, in_region=False
    )
    run.tick_s = 0

    async def prepare():
        async with AsyncExitStack() as stack:
            await run.prepare(stack)

    if becomes_active:
        asyncio.run(prepare())
        assert list(checks_left.values()) == [0] * 8
    else:
        run.active_within_s = 0
        with pytest.raises(LabError, match="is still CREATING"):
            asyncio.run(prepare())
    assert set(deregistered) == set(checks_left)


@pytest.fixture
def dynamodb():
    """A client for an empty parking table named ``lot``."""
    with mock_aws():
        client = boto3.client("dynamodb")
        client.create_table(
            TableName="lot",
            KeySchema=[
                {"AttributeName": "pk", "KeyType": "HASH"},
                {"AttributeName": "sk", "KeyType": "RANGE"},
            ],
            AttributeDefinitions=[
                {"AttributeName": name, "AttributeType": "S"} for name in ("pk", "sk")
            ],
            BillingMode="PAY_PER_REQUEST",
        )
        yield client


def park(function, key):
    policy = FailurePolicy.park(ParkingLot(consumer=function, table="lot"), attempts=1)
    event = {"Records": [entry(0, "healthy"), entry(1, key, b"not JSON")]}
    processor = KeyedBatchProcessor(on_failure=policy)
    response = process_partial_response(event, lambda record: record.json(), processor, Context())
    assert response == {"batchItemFailures": []}


@pytest.fixture
def warnings_of_run(monkeypatch, capsys, tmp_path):
    """Returns a function that runs an experiment up to its prompt, and returns its warnings."""

    def configuration(**request):
        variables = {"PARKING_TABLE": "lot", "PARKING_CONSUMER": request["FunctionName"]}
        return {"Environment": {"Variables": variables}}

    def run(dynamodb, experiment="round-1"):
        deployed = DEPLOYED | {"StreamArn": "arn:aws:kinesis:us-east-1:111122223333:stream/orders"}
        outputs = [{"OutputKey": name, "OutputValue": value} for name, value in deployed.items()]
        account = Account(
            describe_stacks={"Stacks": [{"Outputs": outputs}]},
            get_function_configuration=configuration,
        )
        monkeypatch.setattr(
            Clients, "__call__", lambda _, name: dynamodb if name == "dynamodb" else account(name)
        )
        monkeypatch.setattr("sys.stdin", io.StringIO())
        main(["run", experiment, "--target=aws", "--region=us-east-1", f"--out={tmp_path}"])
        errors = capsys.readouterr().err
        assert errors.index("other consumers also receive") < errors.index("Run the experiment on")
        return errors.split("warning: ")[1:]

    return run


def test_a_run_warns_only_about_its_own_keys_and_functions(dynamodb, warnings_of_run):
    park("its-StandardFunctionName", "key-10")
    assert warnings_of_run(dynamodb) == []
    park("its-EfoFunctionName", "key-9")
    (warning,) = warnings_of_run(dynamodb)
    assert "its-EfoFunctionName has already parked 1 of the experiment's keys" in warning
    assert "shardlane parked --function its-EfoFunctionName --keys --region us-east-1" in warning
    assert warnings_of_run(dynamodb, "library-beside-bare") == []


@pytest.mark.parametrize(
    "code", ["AccessDeniedException", "ResourceNotFoundException", "ThrottlingException"]
)
def test_a_parking_table_that_cannot_be_read_does_not_prevent_a_run(
    dynamodb, warnings_of_run, code
):
    def refuse(**_):
        raise refused(code, "the request was refused")

    dynamodb.meta.events.register("before-call", refuse)
    standard, efo = warnings_of_run(dynamodb)
    assert "cannot check whether its-StandardFunctionName has parked" in standard
    assert code in efo
