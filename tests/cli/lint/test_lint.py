"""Tests of what each lint rule reports and ignores, and of every supported template format."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardlane.errors import ShardlaneError
from shardlane_cli.common.files import InputError
from shardlane_cli.common.mappings import UNKNOWN, Mapping
from shardlane_cli.lint.inspected import (
    InspectedMapping,
    Inspection,
    inspect_template,
)
from shardlane_cli.lint.rules import RULES, lint
from shardlane_cli.lint.template import Template, parse_template
from shardlane_cli.main import main
from tests.cli.made import QUEUE_ARN

SOUND = Mapping(
    retries=3,
    on_failure=QUEUE_ARN,
    partial=True,
    starting_position="TRIM_HORIZON",
)


def mappings(**fields: Any) -> Inspection:
    return Inspection(
        readers=(InspectedMapping("Mapping", "Stream", False, replace(SOUND, **fields)),)
    )


def polled(count: int, fan_out: bool = False) -> Inspection:
    readers = [InspectedMapping(f"Mapping{n}", "Stream", fan_out, SOUND) for n in range(count)]
    return Inspection(readers=tuple(readers))


FOUND = [
    ("endless-retries", mappings(retries=-1, on_failure=None)),
    ("endless-retries", mappings(retries=-1, age_s=-1)),
    ("no-on-failure", mappings(on_failure=None)),
    ("no-on-failure", mappings(on_failure=None, retries=-1, age_s=600)),
    ("no-partial-responses", mappings(partial=False)),
    ("empty-filter", mappings(filters=(None,))),
    ("empty-filter", mappings(filters=("",))),
    ("empty-filter", mappings(filters=("{}",))),
    ("empty-filter", mappings(filters=(UNKNOWN, " { } "))),
    ("empty-filter", mappings(filters=("{data: 1}",))),
    ("latest", mappings(starting_position="LATEST")),
    ("tumbling-window", mappings(tumbling_window_s=30)),
    ("too-many-readers", polled(6)),
    ("batch-over-6mb", mappings(batch_size=10_000)),
    ("consumer-tags", Inspection(consumers={"C": True})),
]

LEFT_ALONE = [
    mappings(),
    mappings(retries=UNKNOWN, age_s=UNKNOWN, on_failure=UNKNOWN, partial=UNKNOWN),
    mappings(
        batch_size=UNKNOWN, starting_position=UNKNOWN, filters=(UNKNOWN,), tumbling_window_s=UNKNOWN
    ),
    mappings(retries=-1, age_s=600),
    mappings(filters=()),
    polled(5),
    polled(6, fan_out=True),
    Inspection(readers=tuple(InspectedMapping("M", f"Stream{n}", False, SOUND) for n in range(6))),
    Inspection(consumers={"C": False}),
]


@pytest.mark.parametrize(
    ("rule", "inspected"), FOUND, ids=[f"{n}-{rule}" for n, (rule, _) in enumerate(FOUND)]
)
def test_each_rule_reports_a_finding_with_location_reason_and_fix(
    rule: str, inspected: Inspection
) -> None:
    (finding,) = lint(inspected)
    assert finding.rule == rule
    assert finding.where
    assert all(each.strip() for each in (finding.problem, finding.reason, finding.fix))


@pytest.mark.parametrize("inspected", LEFT_ALONE, ids=range(len(LEFT_ALONE)))
def test_safe_configurations_have_no_findings(inspected: Inspection) -> None:
    assert lint(inspected) == []


@pytest.mark.parametrize(
    ("record_bytes", "batch_size", "found"),
    [(1_024, 3_256, False), (1_024, 3_257, True), (65_536, 71, False), (65_536, 72, True)],
    ids=str,
)
def test_batch_is_reported_only_if_it_exceeds_the_event_size_limit(
    record_bytes: int, batch_size: int, found: bool
) -> None:
    """The 6 MiB limit applies to each record's base64 data plus 564 bytes of envelope."""
    assert bool(lint(mappings(batch_size=batch_size), record_bytes)) is found


# --- templates --------------------------------------------------------------------------------

YAML = """
AWSTemplateFormatVersion: 2010-09-09
Transform: AWS::Serverless-2016-10-31
Parameters:
  Retries: {Type: Number, Default: 7}
  Size: {Type: Number}
Conditions:
  Live: !Equals [!Ref Size, 1]
Resources:
  Stream:
    Type: AWS::Kinesis::Stream
    Properties: {ShardCount: 1}
  Reader:
    Type: AWS::Kinesis::StreamConsumer
    Properties:
      ConsumerName: !Sub '${AWS::StackName}-reader'
      StreamARN: !GetAtt Stream.Arn
      Tags: [{Key: a, Value: b}]
  Standard:
    Type: AWS::Lambda::EventSourceMapping
    Properties:
      EventSourceArn: !GetAtt Stream.Arn
      FunctionName: !Ref Function
      StartingPosition: !If [Live, LATEST, TRIM_HORIZON]
      MaximumRetryAttempts: !Ref Retries
      BatchSize: !Ref Size
      FunctionResponseTypes: [ReportBatchItemFailures]
      DestinationConfig: {OnFailure: {Destination: !GetAtt [Queue, Arn]}}
  FanOut:
    Type: AWS::Lambda::EventSourceMapping
    Properties:
      EventSourceArn: !GetAtt Reader.ConsumerARN
      FunctionName: !Ref Function
      StartingPosition: LATEST
      FilterCriteria: {Filters: [{Pattern: '{}'}]}
  OfATable:
    Type: AWS::Lambda::EventSourceMapping
    Properties:
      EventSourceArn: !GetAtt Table.StreamArn
      FunctionName: !Ref Function
      StartingPosition: LATEST
  OfAQueue:
    Type: AWS::Lambda::EventSourceMapping
    Properties: {EventSourceArn: !GetAtt Queue.Arn, FunctionName: !Ref Function}
  Table: {Type: AWS::DynamoDB::Table}
  Queue: {Type: AWS::SQS::Queue}
  Function:
    Type: AWS::Serverless::Function
    Properties:
      Events:
        Orders:
          Type: Kinesis
          Properties: {Stream: !GetAtt Stream.Arn, StartingPosition: AT_TIMESTAMP}
        Rows:
          Type: DynamoDB
          Properties: {Stream: !GetAtt Table.StreamArn, StartingPosition: LATEST}
"""


def test_yaml_short_forms_parameters_conditions_and_sam_events_are_parsed() -> None:
    inspected = inspect_template(parse_template(YAML, "template.yaml"))
    found = {each.where: each for each in inspected.readers}
    assert list(found) == ["Standard", "FanOut", "Function.Events.Orders"]
    standard = found["Standard"].mapping
    assert (standard.retries, standard.batch_size) == (7, UNKNOWN)
    assert (standard.partial, standard.on_failure) == (True, UNKNOWN)
    assert standard.starting_position is UNKNOWN
    assert [each.fan_out for each in found.values()] == [False, True, False]
    sources = [each.source for each in found.values() if not each.fan_out]
    assert sources == ["Stream", "Stream"]
    assert found["FanOut"].mapping.filters == ("{}",)
    assert inspected.consumers == {"Reader": True}


SOURCES: list[tuple[Any, bool | None]] = [
    ("arn:aws:kinesis:eu-west-1:123456789012:stream/orders", False),
    ("arn:aws:kinesis:eu-west-1:123456789012:stream/orders/consumer/a:1", True),
    ("arn:aws:dynamodb:eu-west-1:123456789012:table/t/stream/x", None),
    ("arn:aws:kafka:eu-west-1:123456789012:cluster/c", None),
    ({"Fn::Sub": "arn:aws:kinesis:${AWS::Region}:${AWS::AccountId}:stream/orders"}, False),
    ({"Fn::Join": [":", ["arn:aws:kinesis:", {"Ref": "AWS::Region"}, "stream/x"]]}, False),
    ({"Fn::ImportValue": "Streams:ExportsOutputFnGetAttOrdersArn"}, False),
    ({"Fn::ImportValue": "Streams:ExportsOutputFnGetAttReaderConsumerARN"}, True),
    ({"Fn::ImportValue": "Tables:ExportsOutputFnGetAttDynamoDBTableStreamArn"}, False),
    ({"Ref": "StreamArnParameter"}, False),
    ({"Fn::GetAtt": "Stream.Arn"}, False),
    ({"Ref": "Reader"}, True),
]


@pytest.mark.parametrize(
    ("source", "fan_out"), SOURCES, ids=[json.dumps(source) for source, _ in SOURCES]
)
def test_source_type_is_recognized_in_every_form_of_reference(
    source: Any, fan_out: bool | None
) -> None:
    properties = {"EventSourceArn": source, "StartingPosition": "TRIM_HORIZON"}
    resources = {
        "Stream": {"Type": "AWS::Kinesis::Stream"},
        "Reader": {"Type": "AWS::Kinesis::StreamConsumer"},
        "M": {"Type": "AWS::Lambda::EventSourceMapping", "Properties": properties},
    }
    found = inspect_template(Template({"Resources": resources})).readers
    assert [each.fan_out for each in found] == ([] if fan_out is None else [fan_out])


ANY = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=8),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(["Ref", "Fn::GetAtt", "Fn::If", "Filters", "OnFailure", "Metric"]),
            inner,
            max_size=2,
        )
    ),
    max_leaves=8,
)
NAMES = [
    "EventSourceArn",
    "StartingPosition",
    "MaximumRetryAttempts",
    "MaximumRecordAgeInSeconds",
    "BatchSize",
    "FunctionResponseTypes",
    "FilterCriteria",
    "DestinationConfig",
    "Tags",
    "Namespace",
    "MetricName",
    "Metrics",
    "Dimensions",
    "Events",
]


@pytest.mark.long("it tries many generated inputs")
@given(
    type_=st.sampled_from(
        [
            "AWS::Lambda::EventSourceMapping",
            "AWS::Kinesis::StreamConsumer",
            "AWS::Serverless::Function",
        ]
    ),
    properties=st.dictionaries(st.sampled_from(NAMES), ANY, max_size=6) | ANY,
)
def test_arbitrary_resource_properties_do_not_crash_lint(type_: str, properties: Any) -> None:
    resources = {"A": {"Type": type_, "Properties": properties}, "B": properties}
    with suppress(InputError):
        lint(inspect_template(Template({"Resources": resources})))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "the input is empty"),
        ("{", "t.yaml:1: invalid JSON"),
        ("{}", "has no Resources"),
        ("a: [", "invalid YAML"),
        ("Resources: 7", "has no Resources"),
        ("service: billing", "run `serverless package`"),
        ("- a", "has no Resources"),
        ("!!python/object/apply:os.system ['true']", "invalid YAML"),
    ],
    ids=repr,
)
def test_text_that_is_not_a_template_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ShardlaneError, match=message):
        parse_template(text, "t.yaml")


def test_missing_template_file_exits_with_2(tmp_path, capsys):
    assert main(["lint", str(tmp_path / "none.yaml")]) == 2
    assert "none.yaml: cannot read the file" in capsys.readouterr().err


def test_the_command_exits_with_1_and_says_reason_and_fix(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "template.yaml"
    path.write_text(YAML, encoding="utf-8")
    assert main(["lint", str(path)]) == 1
    written = capsys.readouterr().out
    assert "FanOut: StartingPosition is LATEST [latest]\n  why: A mapping can" in written
    assert "  fix: For a new mapping, use TRIM_HORIZON" in written
    assert "in 3 Kinesis mappings and 1 stream consumer" in written
    main(["lint", str(path), "--ignore", "latest"])
    assert "[latest]" not in capsys.readouterr().out
    assert main(["lint", str(path), "--json", "--record-bytes", "65536"]) == 1
    assert {each["rule"] for each in json.loads(capsys.readouterr().out)} >= {
        "consumer-tags",
        "empty-filter",
        "batch-over-6mb",
    }


def test_a_sound_template_exits_with_0(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "template.json"
    path.write_text(json.dumps({"Resources": {}}), encoding="utf-8")
    assert main(["lint", str(path)]) == 0
    assert capsys.readouterr().out.startswith("0 findings in 0 Kinesis mappings")


@pytest.mark.parametrize("arguments", [[], ["t.json", "--stream", "s"]], ids=["neither", "both"])
def test_lint_requires_either_a_template_or_a_stream(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["lint", *arguments]) == 2
    assert "either a template or --stream" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("inspection", "procedure"),
    [
        (mappings(starting_position="LATEST"), "#check-a-mapping-that-starts-at-latest"),
        (polled(6), "#switch-to-enhanced-fan-out"),
    ],
)
def test_advice_that_would_replace_a_mapping_names_the_safe_procedure(inspection, procedure):
    (finding,) = lint(inspection)
    assert "replaces" in finding.fix
    assert procedure in finding.fix


@pytest.mark.parametrize(
    ("rule", "warning"),
    [
        ("tumbling-window", "left in the old parking lot are no longer redriven"),
        ("no-on-failure", "DroppedEventCount metric may not show the loss"),
        ("policy-limits", "each failing record uses its own retries"),
        ("large-records", "blocks its shard while it uses all its retries"),
    ],
)
def test_a_rule_states_how_records_can_be_lost_or_blocked(rule, warning):
    assert warning in f"{RULES[rule].reason} {RULES[rule].fix}"
