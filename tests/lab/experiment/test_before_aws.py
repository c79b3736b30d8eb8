"""What is found out, checked and said before a run on AWS begins. Nothing here reaches AWS."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from botocore.exceptions import ClientError

from shardlane_cli.aws import Clients
from shardlane_lab.aws.mapping_config import RECOMMENDED
from shardlane_lab.errors import LabError
from shardlane_lab.experiment import file as experiment_file
from shardlane_lab.experiment.aws import OUTPUTS, AwsRun, check_fits, left_behind, stack_outputs
from shardlane_lab.experiment.file import Experiment
from shardlane_lab.experiment.progress import Progress
from shardlane_lab.predict.prices import read_prices, run_cost

DEPLOYED = {name: f"its-{name}" for name in OUTPUTS} | {"StreamName": "order-events"}


def refused(code: str, message: str) -> ClientError:
    return ClientError({"Error": {"Code": code, "Message": message}}, "TheCall")


class Account(Clients):
    """Answers as the services do; ``changes`` replace answers or raise."""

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

    def __call__(self, service: str, *, answer_within_s: float | None = None) -> Any:
        return SimpleNamespace(**{name: self._answering(name) for name in self._answers})

    def _answering(self, name: str) -> Any:
        def call(**_: Any) -> Any:
            if isinstance(self._answers[name], Exception):
                raise self._answers[name]
            return self._answers[name]

        return call


def changed(**values: Any) -> Experiment:
    """Round 1 with other values."""
    round_1 = experiment_file.load(experiment_file.find("round-1"))
    return Experiment.model_validate(round_1.model_dump(exclude_unset=True) | values)


def test_the_stack_is_found_by_its_outputs_and_what_is_missing_is_named() -> None:
    assert stack_outputs(Account(), "dev") == DEPLOYED
    for answer, said in (
        (
            {"Stacks": [{"StackStatus": "ROLLBACK_COMPLETE"}]},
            r"\(ROLLBACK_COMPLETE\) has no output",
        ),
        (refused("ValidationError", "shardlane-dev does not exist"), r"no stack .*deploy -c stage"),
    ):
        with pytest.raises(LabError, match=said):
            stack_outputs(Account(describe_stacks=answer), "dev")


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ({}, ""),
        ({"mapping": {"batch_size": 100, "window_s": 0, "bisect": True}}, ""),
        ({"outages": [{"at_s": 1, "seconds": 1}]}, "outages: only the local service"),
        ({"shards": 2}, "shards: the experiment has 2, the stream 1"),
        ({"consumers": [{"kind": "lambda-standard", "count": 5}]}, "the stage deploys one"),
        ({"consumers": [{"kind": "lambda-efo", "workers": 8}]}, "workers is 8, deployed is 4"),
        ({"mapping": {"window_s": 7}}, "lambda-efo: maximum_batching_window_s is 7, deployed is 0"),
    ],
)
def test_what_does_not_fit_is_named(values: dict[str, Any], said: str) -> None:
    if not said:
        check_fits(changed(**values), Account(), DEPLOYED, in_region=False)
        return
    with pytest.raises(LabError, match=said):
        check_fits(changed(**values), Account(), DEPLOYED, in_region=False)


def test_a_mapping_that_is_off_and_a_load_function_that_is_not_there_are_named_together() -> None:
    off = Account(get_event_source_mapping={"State": "Disabled"})
    with pytest.raises(LabError, match=r"is Disabled, not Enabled(.|\n)*no load function"):
        check_fits(changed(), off, DEPLOYED, in_region=True)


def test_a_run_costs_at_most_so_much() -> None:
    eight = changed(consumers=[{"kind": "boto3-efo", "count": 8}], seconds=3700)
    cost = run_cost(eight, read_prices("us-east-1"))
    hours = next(item for item in cost.items if item.unit == "h")
    assert hours.quantity == 8 * 2
    assert hours.usd == pytest.approx(16 * 0.015)
    assert str(run_cost(changed(), read_prices("moon-1"))) == "$0.00 and what has no known price"


def test_a_stream_consumer_that_stays_is_named_because_it_is_billed() -> None:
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
