"""With the settings of "Rename the stack", the new stack uses the old one's data."""

import json
import re
from functools import partial

import pytest

from stacks.overrides import _deep_merge
from stacks.settings import OF_A_NEW_STREAM
from tests.e2e.docs.blocks import ROOT, named
from tests.stacks.cloud_assembly import shipped_context
from tests.stacks.conftest import KEY
from tests.stacks.edited_app import app_source, run_app
from tests.stacks.own_consumer import with_lines

pytestmark = pytest.mark.long("it synthesizes each app before and after the move")

STORAGE = ("AWS::Kinesis::Stream", "AWS::DynamoDB::Table", "AWS::S3::Bucket")
FUNCTION, MAPPING = "AWS::Lambda::Function", "AWS::Lambda::EventSourceMapping"
STREAM = "arn:aws:kinesis:eu-west-1:444455556666:stream/old-orders"
GENERATED = {
    "StreamArn": STREAM,
    "ParkingTableName": "old-lot",
    "ParkingBucketName": "old-payloads",
    "LeaseTableName": "old-leases",
    "WorkerParkingTableName": "old-worker-lot",
    "WorkerParkingBucketName": "old-worker-payloads",
}
EXTRAS = {
    "shard_count": 2,
    "payload_bucket": True,
    "key_arn": KEY,
    "worker": {"image": "public.ecr.aws/orders/worker:1"},
}
START_S = 1_800_000_123


def printed(name):
    return named(name).text.replace("1798156800", str(START_S))


def moved(settings, old, *blocks):
    """Returns ``settings`` after the procedure, with the outputs of the app ``old``."""

    def with_outputs(values):
        for name, value in list(values.items()):
            if isinstance(value, str) and (output := value.strip("<>")) != value:
                del values[name]
                if output in old.outputs:
                    values[name] = GENERATED.get(output, old.outputs[output])
        return values

    removed = re.findall(r"`(\w+)`", named("rename-stack-removed").text.partition(".")[0])
    assert set(removed) == set(OF_A_NEW_STREAM)
    settings = {name: value for name, value in settings.items() if name not in removed}
    for block in ("rename-stack-settings", *blocks):
        settings = _deep_merge(settings, json.loads(printed(block), object_hook=with_outputs))
    return settings


@pytest.fixture
def with_billing(tmp_path_factory):
    """Synthesizes a stage with an added consumer, and optionally with the procedure's code."""

    def run(source, context, sources):
        return run_app(tmp_path_factory.mktemp("app"), sources, source, **context)

    def synthesize(stage, settings, *, renamed):
        lines, options = named("own-consumer").text, ""
        if renamed:
            lines = lines.replace("alarms=alarms", "alarms=alarms, mapping=mapping")
            lines = printed("rename-stack-mapping") + lines
            options = named("app-stack-arguments").text
        make = partial(run, app_source(options), {"stage": stage, "stages": {stage: settings}})
        return with_lines(make, tmp_path_factory.mktemp("sources"), lines)

    return synthesize


def variable(app, name):
    functions = app.of_type(FUNCTION)
    return [function.properties["Environment"]["Variables"].get(name) for function in functions]


def worker_option(app, name):
    (container,) = app.one("AWS::ECS::TaskDefinition").properties["ContainerDefinitions"]
    command = ["stream", *container["Command"]]
    return command[command.index(name) + 1]


def check_data_is_kept(old, new):
    policies = {each.body["DeletionPolicy"] for each in old.resources if each.type in STORAGE}
    assert policies == {"Retain", "RetainExceptOnCreate"}
    assert [each.logical_id for each in new.resources if each.type in STORAGE] == []
    assert set(variable(new, "PARKING_TABLE")) == {"old-lot"}
    for name in ("PARKING_CONSUMER", "PAYLOADS"):
        assert variable(new, name) == variable(old, name)
    assert len(new.of_type(MAPPING)) == len(old.of_type(MAPPING))
    for mapping in (each.properties for each in new.of_type(MAPPING)):
        start = mapping["StartingPosition"], mapping["StartingPositionTimestamp"]
        assert start == ("AT_TIMESTAMP", START_S)
        source = mapping["EventSourceArn"]
        assert source == STREAM or new.follow(source)[0].properties["StreamARN"] == STREAM
    if "LeaseTableName" in old.outputs:
        assert worker_option(new, "stream") == STREAM
        assert worker_option(new, "--leases") == "dynamodb:old-leases"
        assert worker_option(new, "--consumer") == worker_option(old, "--consumer")


def test_the_renamed_prod_keeps_its_data_with_a_worker_and_an_added_consumer(with_billing):
    settings = shipped_context()["stages"]["prod"] | EXTRAS
    old = with_billing("prod", settings, renamed=False)
    new = with_billing("prod", moved(settings, old), renamed=True)
    assert new.artifacts["shardlane-prod"]["properties"]["stackName"] == "acme-shardlane-prod"
    check_data_is_kept(old, new)
    assert worker_option(new, "--parking-table") == "old-lot"

    roles = [new.one("AWS::ECS::TaskDefinition").properties["TaskRoleArn"]]
    roles += [function.properties["Role"] for function in new.of_type(FUNCTION)]
    policies = [json.dumps(new.statements(new.follow(role)[0])) for role in roles]
    assert ":table/old-leases" in policies[0]
    for name in (STREAM, KEY, ":table/old-lot", ":::old-payloads"):
        assert [name in policy for policy in policies] == [True] * 4, name


def test_the_shipped_prod_needs_only_the_outputs_that_it_has(shipped_prod, synthesized):
    new = synthesized(moved(shipped_context()["stages"]["prod"], shipped_prod))
    check_data_is_kept(shipped_prod, new)
    assert "as after renaming the stack, keep payloads unchanged" in new.annotations


def test_the_printed_mapping_leaves_another_stage_unchanged(with_billing):
    before, after = (with_billing("dev", {}, renamed=renamed) for renamed in (False, True))
    assert len(after.of_type(MAPPING)) == 3
    assert before.of_type(MAPPING) == after.of_type(MAPPING)


def test_a_renamed_stage_keeps_the_worker_with_its_documented_default_name(synthesized):
    old = synthesized(stage="prod", stages={"prod": EXTRAS})
    default = re.search(r"`worker.name` \| `(.+?)`", named("worker-settings").text)[1]
    name = {"worker": {"name": default.replace("STAGE", "prod")}}
    check_data_is_kept(old, synthesized(_deep_merge(moved(EXTRAS, old), name)))


def test_four_stacks_move_to_one_and_can_still_be_destroyed(synthesized):
    old = synthesized(EXTRAS, layout="four-stacks")
    settings = moved(EXTRAS, old, "one-stack-settings")
    assert synthesized(settings, layout="four-stacks").templates.keys() == old.templates.keys()
    new = synthesized(settings)
    check_data_is_kept(old, new)
    assert worker_option(new, "--parking-table") == "old-worker-lot"


def printed_code(start):
    """Returns the procedure's inline code that begins with ``start``."""
    page = (ROOT / "docs/operations/changing-a-consumer.md").read_text("utf-8")
    return re.search(f"`({re.escape(start)}.+?)`", page.partition("### Rename the stack")[2])[1]


@pytest.fixture
def retained(tmp_path_factory):
    """Returns the ``DeletionPolicy`` of each resource of some kinds, in a stack with ``lines``."""
    env = 'options["env"] = {"account": "444455556666", "region": "eu-west-1"}'
    setting = json.loads("{" + printed_code('"removal"') + "}")

    def deletion_policies(kinds, lines, **settings):
        def run(sources):
            stages = {"dev": setting | settings}
            return run_app(tmp_path_factory.mktemp("app"), sources, app_source(env), stages=stages)

        made = with_lines(run, tmp_path_factory.mktemp("sources"), lines)
        resources = (each for kind in kinds for each in made.of_type(f"AWS::Kinesis::{kind}"))
        return [each.body.get("DeletionPolicy") for each in resources]

    return deletion_policies


def test_the_resource_policy_of_a_shared_stream_needs_its_own_removal_policy(retained):
    deletion_policies = partial(retained, ("Stream", "ResourcePolicy"))
    retain = printed_code("RemovalPolicies.of(stream)")
    share = (
        "from aws_cdk import RemovalPolicies, aws_iam\n"
        "stream = orders.stream\n"
        'stream.grant_read(aws_iam.AccountPrincipal("111122223333"))\n'
    )
    assert deletion_policies(share) == ["RetainExceptOnCreate", None]
    assert deletion_policies(f"{share}{retain}\n") == ["Retain", "Retain"]
    # The renamed stack still synthesizes, and does not create the policy again.
    assert deletion_policies(f"{share}{retain}\n", stream_arn=STREAM) == []


def test_a_shared_stream_consumer_is_retained_with_its_policy_and_not_created_again(retained):
    deletion_policies = partial(retained, ("StreamConsumer", "ResourcePolicy"))
    arn = f"{STREAM}/consumer/billing:1798156800"
    create = named("own-fan-out").text
    refer = f'fan_out = aws_kinesis.{printed_code("StreamConsumer.")}(self, "Shared", "{arn}")\n'
    share = (
        "from aws_cdk import RemovalPolicies, aws_iam\n"
        'fan_out.grant_read(aws_iam.AccountPrincipal("111122223333"))\n'
        f"{printed_code('RemovalPolicies.of(fan_out)')}\n"
        # The grant also gives the stream a resource policy.
        f"stream = orders.stream\n{printed_code('RemovalPolicies.of(stream)')}\n"
    )
    apps_own = [None, None]
    assert deletion_policies(create + share) == [*apps_own, "Retain", "Retain", "Retain"]
    assert deletion_policies(refer + share, stream_arn=STREAM) == apps_own
