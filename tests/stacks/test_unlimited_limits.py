"""A mapping can keep unlimited retries and record age, and synthesis notes lower limits."""

import json
from pathlib import Path

import pytest
from aws_cdk import (
    App,
    CfnParameter,
    Duration,
    Stack,
    aws_kinesis,
    aws_lambda,
    aws_s3,
    aws_sns,
    aws_sqs,
)
from aws_cdk.aws_lambda_event_sources import (
    KinesisEventSource,
    S3OnFailureDestination,
    SnsDlq,
    SqsDlq,
)
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import KeyedBatchProcessor, failure_policy
from shardlane_lab.aws.mapping_config import mapping_config
from stacks.constructs import KeyedConsumer, MappingProps
from tests.stacks.construct_helpers import new_function
from tests.support.ledger import assert_complete_and_ordered
from tests.support.stepped_clock import SteppedClock
from tools.check_terraform import read_recording

UNLIMITED = {"retry_attempts": -1, "max_record_age_s": -1}


@pytest.fixture
def stack(tmp_path):
    return Stack(App(outdir=str(tmp_path)), "app")


def connect(stack, mapping, adopted=None, **arguments):
    """Create a consumer. ``adopted`` has the arguments of the event source that it adopts."""
    stream = aws_kinesis.Stream(stack, "Orders", retention_period=Duration.hours(72))
    if adopted is not None:
        position = aws_lambda.StartingPosition.TRIM_HORIZON
        arguments["adopts"] = KinesisEventSource(stream, starting_position=position, **adopted)
    return KeyedConsumer(
        stack,
        "Billing",
        function=new_function(stack),
        source=stream,
        consumer="billing",
        mapping=MappingProps(**mapping),
        alarms=None,
        **arguments,
    )


def messages(consumer, level):
    return [entry.data for entry in consumer.node.metadata if entry.type == f"aws:cdk:{level}"]


def notes_of(consumer):
    """Return the notes, and check that there is no warning, which would fail ``--strict``."""
    assert messages(consumer, "warning") == []
    return messages(consumer, "info")


@pytest.mark.parametrize("source", ["standard", "efo"])
@pytest.mark.parametrize(
    ("policy", "limits"), [("stop", UNLIMITED), ("park", UNLIMITED), ("stop", {})]
)
def test_a_ten_minute_outage_discards_records_only_at_the_default_limits(
    stack, kinesis_mapping, source, policy, limits
):
    consumer = connect(stack, {"policy": policy, **limits}, adopted={"retry_attempts": -1})
    folder = Path(stack.node.root.synth().directory)
    resources = json.loads((folder / stack.template_file).read_text("utf-8"))["Resources"]
    properties = resources[stack.get_logical_id(consumer.mapping.node.default_child)]["Properties"]
    properties["DestinationConfig"]["OnFailure"]["Destination"] = "arn:aws:sqs:us-east-1:1:queue"
    environment = consumer.environment | {"PARKING_TABLE": "parking"}
    clock = SteppedClock()
    processor = KeyedBatchProcessor(on_failure=failure_policy(environment), clock=clock)
    sent, billed = {number: f"key-{number % 5}" for number in range(50)}, []

    def bill(record):
        if is_down:
            raise ConnectionError("the database is unavailable")
        billed.append(record.json()["id"])

    @processor.entrypoint
    def handler(event, context):
        return process_partial_response(event, bill, processor, context)

    is_down = True
    trial = kinesis_mapping(handler, config=mapping_config(properties), source=source)
    for number, key in sent.items():
        trial.put({"id": number}, key)
        trial.run(12)
    is_down = False
    trial.settle()
    clock.now_s += 3_600  # The keys that were parked in the outage become due for a redrive.
    trial.run(120)

    if limits:
        assert (sorted(billed), trial.on_failure) == (list(sent), [])
        assert_complete_and_ordered(sent, billed)
    else:
        # Each record uses its own retries, which last about 95 seconds.
        assert billed == list(sent)[6:]


@pytest.mark.parametrize("age_s", [-2, 0, 59, 604_801])
def test_stop_rejects_an_age_that_lambda_rejects(age_s):
    with pytest.raises(ValueError, match=rf"(?s)max_record_age_s.*-1.*got {age_s}"):
        MappingProps(policy="stop", max_record_age_s=age_s)


def test_terraform_has_the_constructs_warning_about_a_short_record_age(stack):
    (warning,) = messages(connect(stack, {"policy": "stop", "max_record_age_s": 60}), "warning")
    planned = json.loads(read_recording())["warnings"]
    assert warning.startswith(planned["module.brief.check.short_record_age"])


def test_without_an_age_limit_a_pause_can_last_for_the_retention_period(stack):
    (warning,) = messages(connect(stack, {"policy": "stop", **UNLIMITED}, paused=True), "warning")
    assert "retention period of 72 hours." in warning


@pytest.mark.parametrize(
    ("mapping", "defaults"),
    [
        ({"policy": "stop"}, list(UNLIMITED)),
        ({"policy": "stop", "retry_attempts": -1}, ["max_record_age_s"]),
        ({"policy": "drop", "retry_attempts": None, "max_record_age_s": 600}, ["retry_attempts"]),
        ({"policy": "stop", "retry_attempts": 10, "max_record_age_s": 3_600}, []),
        ({"policy": "park"}, []),
    ],
)
def test_a_note_names_each_default_limit_of_stop_and_drop(stack, mapping, defaults):
    text = "".join(notes_of(connect(stack, mapping)))
    assert [name for name in UNLIMITED if name in text] == defaults
    assert ("-1" in text) is (mapping["policy"] == "stop" and bool(defaults))


@pytest.mark.parametrize(
    ("mapping", "retries", "age_s", "remedies"),
    [
        ({"policy": "park"}, -1, 7_200, ["retry_attempts=-1 in MappingProps."]),
        ({"policy": "stop"}, 11, 7_200, ["retry_attempts=11", "max_record_age_s=7200"]),
        ({"policy": "drop"}, -1, None, ["requires the policy stop or park"]),
        ({"policy": "stop"}, 10, 600, []),
        ({"policy": "stop", **UNLIMITED}, -1, 7_200, []),
        ({"policy": "park", **UNLIMITED}, 5, None, []),
    ],
)
def test_adoption_notes_each_limit_that_it_lowers(stack, mapping, retries, age_s, remedies):
    adopted = {"retry_attempts": retries, "max_record_age": age_s and Duration.seconds(age_s)}
    notes = [note for note in notes_of(connect(stack, mapping, adopted)) if "adopted" in note]
    assert all(remedy in note for remedy, note in zip(remedies, notes, strict=True))


def test_adoption_notes_a_limit_that_comes_from_a_parameter(stack):
    retries = CfnParameter(stack, "Retries", type="Number").value_as_number
    (note,) = notes_of(connect(stack, {}, {"retry_attempts": retries}))
    assert "retry_attempts, which is unknown until deployment, becomes 2000" in note


@pytest.mark.parametrize(
    ("wrapper", "kind", "is_kept"),
    [
        (SqsDlq, aws_sqs.Queue, False),
        (SqsDlq, aws_sqs.Queue, True),
        (S3OnFailureDestination, aws_s3.Bucket, True),
        (SnsDlq, aws_sns.Topic, False),
    ],
)
def test_adoption_notes_a_destination_that_it_replaces(stack, wrapper, kind, is_kept):
    old = kind(stack, "Discarded")
    consumer = connect(stack, {}, {"on_failure": wrapper(old)}, on_failure=old if is_kept else None)
    assert ["as on_failure" in note for note in notes_of(consumer)] == ([] if is_kept else [True])


@pytest.mark.parametrize("name", ["SqsDlq", "S3OnFailureDestination", "Topic", "str"])
def test_on_failure_must_be_a_queue_or_a_bucket(stack, name):
    destination = {
        "SqsDlq": SqsDlq(aws_sqs.Queue(stack, "Queue")),
        "S3OnFailureDestination": S3OnFailureDestination(aws_s3.Bucket(stack, "Bucket")),
        "Topic": aws_sns.Topic(stack, "Topic"),
        "str": "arn:aws:sqs:us-east-1:123456789012:queue",
    }[name]
    with pytest.raises(TypeError, match=rf"on_failure must be an SQS queue .* got {name}\."):
        connect(stack, {}, on_failure=destination)
