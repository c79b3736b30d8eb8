"""What the manual says about ``stop`` agrees with the constructs and with the local mapping."""

import re

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor
from shardlane_lab.aws.template import read_assembly
from stacks.constructs.mapping_props import MappingProps, Policy
from tests.e2e.docs.blocks import ROOT, named, pages
from tests.stacks.quick_start_app import synthesized

DEFAULTS = MappingProps(policy=Policy.STOP)
HOUR_S = 3_600
LIMITS = re.compile(r"(\d+) retries (?:or|and a record age of) one hour")


def prose(page):
    return " ".join(page.read_text("utf-8").split())


def stopping_function(billed):
    processor = KeyedBatchProcessor(on_failure=FailurePolicy.stop())

    def bill(record):
        billed.append(record.json()["cents"])

    @processor.entrypoint
    def lambda_handler(event, context):
        return process_partial_response(event, bill, processor, context)

    return lambda_handler


def discarded(trial):
    return sum(each["KinesisBatchInfo"]["batchSize"] for each in trial.on_failure)


def seconds_until_discarded(trial, *, step_s, at_most_s):
    for elapsed_s in range(step_s, at_most_s, step_s):
        trial.run(step_s)
        if trial.on_failure:
            return elapsed_s
    raise AssertionError("no batch was discarded")


def test_the_stated_limits_are_those_of_the_construct_and_the_terraform_module():
    assert LIMITS.search(" ".join(named("default-limits").text.split()))
    texts = [*map(prose, pages(ROOT)), " ".join(FailurePolicy.stop.__doc__.split())]
    assert {int(each) for text in texts for each in LIMITS.findall(text)} == {DEFAULTS.retries}
    assert DEFAULTS.age_s == HOUR_S
    module = prose(ROOT / "deploy/terraform/main.tf")
    assert f"local.parks ? 2000 : {DEFAULTS.retries})" in module
    assert f"local.parks ? -1 : {DEFAULTS.age_s})" in module


def test_the_default_app_discards_only_the_bad_record_within_two_minutes(
    stop_assembly, kinesis_mapping
):
    config, billed = read_assembly(stop_assembly).mappings[0].config, []
    trial = kinesis_mapping(stopping_function(billed), config=config)
    for number in range(22):
        trial.put({} if number == 1 else {"cents": number}, f"key-{number}")

    elapsed_s = seconds_until_discarded(trial, step_s=5, at_most_s=HOUR_S)
    trial.settle()

    assert elapsed_s == pytest.approx(100, abs=10)
    assert (billed, discarded(trial)) == ([0, *range(2, 22)], 1)


def test_the_default_app_discards_a_healthy_backlog_after_an_hour(stop_assembly, kinesis_mapping):
    config, billed = read_assembly(stop_assembly).mappings[0].config, []
    trial = kinesis_mapping(stopping_function(billed), config=config)
    trial.stop()
    trial.put({"cents": 1}, "alice")
    trial.run(HOUR_S + 1)
    trial.start()
    trial.settle()
    assert (billed, discarded(trial)) == ([], 1)


@pytest.fixture(scope="module")
def large_stream(tmp_path_factory):
    """The assembly of the quick start's app with the arguments that the page adds."""
    source = f"from shardlane_cdk import MappingProps, Policy\n{named('billing-app').text}"
    for call, argument in re.findall(
        r"\| `(\w+)` \| `(\w+=.+?)` \|", named("highest-limits-cdk").text
    ):
        source, count = re.subn(rf"(\b{call}\(.*)\)", rf"\1, {argument})", source)
        assert count == 1
    return synthesized(source, tmp_path_factory.mktemp("large-stream"))


@pytest.mark.long("it synthesizes two apps")
def test_raising_the_limits_replaces_no_resource_of_the_quick_start(large_stream, tmp_path):
    before, stream = synthesized(named("billing-app").text, tmp_path), "AWS::Kinesis::Stream"
    assert {x.logical_id for x in large_stream.resources} == {
        x.logical_id for x in before.resources
    }
    longer = before.one(stream).properties | {"RetentionPeriodHours": 168}
    assert large_stream.one(stream).properties == longer


@pytest.mark.long("it synthesizes an app")
def test_the_settings_for_a_large_stream_are_the_highest_that_synthesize(large_stream):
    mapping = large_stream.one("AWS::Lambda::EventSourceMapping").properties
    retries, age_s = mapping["MaximumRetryAttempts"], mapping["MaximumRecordAgeInSeconds"]
    stream = large_stream.one("AWS::Kinesis::Stream").properties
    assert stream["RetentionPeriodHours"] * HOUR_S >= age_s
    assert "aws:cdk:warning" not in large_stream.annotations
    with pytest.raises(ValueError, match="retry_attempts"):
        MappingProps(policy=Policy.STOP, retry_attempts=retries + 1)
    with pytest.raises(ValueError, match="max_record_age_s"):
        MappingProps(policy=Policy.STOP, max_record_age_s=age_s + 1)


@pytest.mark.long("it simulates 10,000 retries")
def test_the_highest_retries_outlast_a_day_but_not_the_printed_retention(
    large_stream, kinesis_mapping
):
    retention_h = large_stream.one("AWS::Kinesis::Stream").properties["RetentionPeriodHours"]
    config = read_assembly(large_stream.folder).mappings[0].config
    trial = kinesis_mapping(stopping_function([]), config=config, retention_hours=retention_h)
    trial.put({}, "bob")

    elapsed_s = seconds_until_discarded(trial, step_s=600, at_most_s=retention_h * HOUR_S)

    assert elapsed_s / HOUR_S == pytest.approx(44, abs=1)
    assert trial.on_failure[0]["requestContext"]["condition"] == "RetryAttemptsExhausted"
