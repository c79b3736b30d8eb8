"""The ``measure`` stage, and the ``payloads`` setting in the other stages."""

import json
import re

import pytest

from shardlane_cli.main import main
from shardlane_lab.aws.assembly import construct_metadata
from shardlane_lab.aws.template import read_supported
from shardlane_lab.dashboard import read_dashboard
from stacks.errors import SettingsError
from tests.e2e.docs.blocks import named
from tests.stacks.conftest import KEY
from tests.stacks.deployment import lost
from tests.stacks.own_consumer import with_lines

STREAM = "arn:aws:kinesis:eu-west-1:111122223333:stream/orders"
FUNCTION, MAPPING = "AWS::Lambda::Function", "AWS::Lambda::EventSourceMapping"
synthesizes = pytest.mark.long("it synthesizes its own variants of the app")


@pytest.fixture(scope="module")
def measure(synthesized):
    return synthesized(stage="measure", stream_arn=STREAM, key_arn=KEY)


def variables(app):
    """Returns the environment variables of each measuring function."""
    functions = read_supported(app.folder).functions
    return [function.environment for function in functions if "LABEL" in function.environment]


def test_it_reads_new_records_with_two_functions_and_one_stream_consumer(measure):
    assert [names["PAYLOADS"] for names in variables(measure)] == ["any", "any"]
    assert [each.properties["StartingPosition"] for each in measure.of_type(MAPPING)] == [
        "LATEST"
    ] * 2
    assert measure.one("AWS::Kinesis::StreamConsumer").properties["StreamARN"] == STREAM


def test_it_cannot_change_the_stream_and_retains_nothing(measure):
    actions = re.findall(r'"kinesis:([\w*]+)"', json.dumps(measure.templates))
    assert "GetRecords" in actions
    assert all(action.startswith(("Describe", "Get", "List", "Subscribe")) for action in actions)
    assert measure.of_type("AWS::Kinesis::Stream") == []
    for resource in measure.resources:
        assert resource.body.get("DeletionPolicy", "Delete") == "Delete"
        assert not resource.properties.get("DeletionProtectionEnabled")


def test_the_key_is_used_only_to_decrypt_the_stream(measure):
    users = [resource.type for resource in measure.resources if KEY in json.dumps(resource.body)]
    assert users == ["AWS::IAM::Policy"] * 2
    assert set(re.findall(r'"kms:[\w*]+"', json.dumps(measure.templates))) == {'"kms:Decrypt"'}


def test_strict_lint_and_synthesis_have_no_findings(measure):
    assert main(("lint", "--strict", str(measure.folder))) == 0
    assert "aws:cdk:warning" not in measure.annotations


def test_only_a_stack_without_a_stream_has_a_rule_that_refuses_it(measure, synthesized):
    (attached,) = measure.templates.values()
    (bare,) = synthesized(stage="measure").templates.values()
    assert "-c stream_arn=ARN" in json.dumps(bare["Rules"]["StreamIsGiven"])
    assert "StreamIsGiven" not in attached["Rules"]


@pytest.mark.parametrize("name", ["POWERTOOLS_SERVICE_NAME", "PARKING_CONSUMER"])
def test_it_shares_no_metric_dimension_with_another_stage(measure, dev, prod, name):
    others = {names[name] for names in variables(dev) + variables(prod)}
    assert others.isdisjoint(names[name] for names in variables(measure))


def test_no_two_dashboards_show_the_same_latency_series(measure, dev, prod):
    series = [
        {
            metric.dimensions
            for metric in read_dashboard(app.folder).metrics
            if metric.name in ("ArrivalToReceive", "SendToArrival")
        }
        for app in (measure, dev, prod)
    ]
    assert len(set.union(*series)) == 6


def test_its_dashboard_starts_with_the_comparison_and_omits_the_processor(measure):
    metrics = read_dashboard(measure.folder).metrics
    assert [(metric.name, metric.stat) for metric in metrics[:2]] == [
        ("ArrivalToReceive", "p50")
    ] * 2
    assert {each.name for each in metrics if each.namespace == "Shardlane"} == {"ArrivalToReceive"}


def test_only_any_has_a_note_about_the_bypassed_handler_and_the_filter(measure, dev):
    notes = [text for _, text in construct_metadata(measure.folder, "aws:cdk:info")]
    (note,) = (text for text in notes if "record_handler" in text)
    assert "filter" in note
    assert "record_handler" not in dev.annotations


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("payloads", "test-load"),
        ("load", "true"),
        ("worker.image", "built"),
        ("parking_table", "lot-of-prod"),
        ("payload_bucket", "true"),
        ("on_failure", "bucket"),
    ],
)
def test_a_setting_that_would_write_or_store_records_is_refused(synthesized, name, value):
    with pytest.raises(SettingsError, match=f"{name} must be .* latency-only, got .?{value}"):
        synthesized(stage="measure", **{name: value})


@synthesizes
def test_the_layout_does_not_take_over_the_stack_of_a_stage(synthesized, prod):
    changed = synthesized(stage="prod", layout="latency-only", payloads="any", stream_arn=STREAM)
    assert set(changed.templates).isdisjoint(prod.templates)
    assert read_dashboard(changed.folder).name != read_dashboard(prod.folder).name


@synthesizes
def test_only_the_layout_omits_a_consumer_that_the_owner_added(synthesized, tmp_path_factory):
    def with_billing(**context):
        def synthesize(sources):
            return synthesized(sources=sources, **context)

        return with_lines(synthesize, tmp_path_factory.mktemp("app"), named("own-consumer").text)

    strict, lenient = with_billing(), with_billing(payloads="any")
    assert lost(strict, lenient) == []
    assert len(with_billing(stage="measure", stream_arn=STREAM).of_type(FUNCTION)) == 2
    assert len(with_billing(stage="measure", stages={"measure": {}}).of_type(MAPPING)) == 3
    (billing,) = (each for each in lenient.of_type(FUNCTION) if each.logical_id in lenient.added)
    names = billing.properties["Environment"]["Variables"]
    assert names.keys().isdisjoint({"PAYLOADS", "MALLOC_ARENA_MAX"})
