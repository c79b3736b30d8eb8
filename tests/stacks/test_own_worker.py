"""Follows "Run your own handler" and "Change a stopped worker" in docs/operations/worker.md."""

import json
import signal
import subprocess
import sys

import pytest

from shardlane_cli.main import main
from shardlane_lab.aws.template import read_supported
from shardlane_lab.experiment.process import local_environment
from tests.e2e.docs.blocks import named
from tests.stacks.construct_helpers import warnings_of
from tests.stacks.deployment import conflicts, lost, replaced
from tests.stacks.own_worker import (
    FOLDER,
    example_settings,
    with_worker_lines,
    write_example,
    write_files,
)
from tests.stacks.worker_run import LocalDeployment, local_deployment
from tests.stacks.worker_task import TASK, container, image_source, network

pytestmark = pytest.mark.long("it synthesizes apps and runs their workers")

SERVICE = "AWS::ECS::Service"


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    return write_example(tmp_path_factory.mktemp("sources"))


@pytest.fixture(scope="module")
def example(synthesized, sources):
    return with_worker_lines(synthesized, sources, named("worker-own-stack").text)


@pytest.fixture(scope="module")
def database(synthesized, sources):
    return with_worker_lines(synthesized, sources, named("worker-own-database").text)


def allowed(app, role_property, action):
    role, _ = app.follow(app.one(TASK).properties[role_property])
    return [each["Resource"] for each in app.statements(role) if action in each["Action"]]


def run_until(deployment: LocalDeployment, condition):
    """Runs the template's command on the staged handler, and stops it once ``condition`` holds."""
    folder = deployment.app.folder / image_source(deployment.app)["directory"] / FOLDER
    command = [sys.executable, "-B", "-m", "shardlane_cli.main", "consume", *deployment.command]
    environment = local_environment(deployment.variables)
    with subprocess.Popen(command, cwd=folder, env=environment) as process:
        try:
            deployment.wait_until(condition, process)
            process.send_signal(signal.SIGTERM)
            assert process.wait(120) == 0
        finally:
            process.kill()


@pytest.mark.parametrize(("policy", "source"), [("park", "polling"), ("stop", "efo")])
def test_the_example_stores_the_orders_that_preceded_its_first_start(
    synthesized, sources, policy, source
):
    worker = example_settings(source=source, status_port=0)
    lines = named("worker-own-stack").text
    app = with_worker_lines(synthesized, sources, lines, policy=policy, worker=worker)
    orders = {str(number): json.dumps({"id": str(number)}) for number in range(20)}
    with local_deployment(app) as deployment:
        deployment.put(*((body, f"customer-{int(name) % 4}") for name, body in orders.items()))
        run_until(deployment, lambda: len(deployment.stored()) == len(orders))
        assert deployment.stored() == orders


def test_the_example_grants_its_table_to_the_task(example):
    table = example.one("AWS::DynamoDB::GlobalTable").logical_id
    assert container(example)["Environment"] == [{"Name": "TABLE", "Value": {"Ref": table}}]
    assert table in json.dumps(allowed(example, "TaskRoleArn", "dynamodb:PutItem"))


def test_the_database_example_connects_the_task_with_its_secret(database):
    instance = database.one("AWS::RDS::DBInstance")
    variables = {each["Name"]: each["Value"] for each in container(database)["Environment"]}
    assert database.follow(variables["PGHOST"]) == (instance, "Endpoint.Address")
    assert instance.properties["AllocatedStorage"] == "20"
    assert instance.body["DeletionPolicy"] == "Snapshot"
    assert variables["DATABASE_URL"] == "postgresql+psycopg://"
    login = database.one("AWS::SecretsManager::Secret").properties["GenerateSecretString"]
    assert json.loads(login["SecretStringTemplate"]) == {"username": variables["PGUSER"]}
    (secret,) = container(database)["Secrets"]
    attachment, key = database.follow(secret["ValueFrom"])
    assert (secret["Name"], key) == ("PGPASSWORD", "Ref:password::")
    readable = allowed(database, "ExecutionRoleArn", "secretsmanager:GetSecretValue")
    assert readable == [{"Ref": attachment.logical_id}]

    (group,) = network(database)["SecurityGroups"]
    outbound = database.one("AWS::EC2::SecurityGroupEgress").properties
    inbound = database.one("AWS::EC2::SecurityGroupIngress").properties
    assert outbound["GroupId"] == inbound["SourceSecurityGroupId"] == group
    assert [inbound["GroupId"]] == instance.properties["VPCSecurityGroups"]
    assert database.follow(outbound["ToPort"]) == (instance, "Endpoint.Port")
    assert database.follow(group)[0].properties["SecurityGroupEgress"][0]["ToPort"] == 443
    assert network(database)["AssignPublicIp"] == "DISABLED"
    assert [len(database.of_type(f"AWS::EC2::{kind}")) for kind in ("VPC", "NatGateway")] == [1, 1]


@pytest.mark.parametrize("name", ["example", "database"])
def test_lint_and_the_lab_accept_the_examples(request, name):
    app = request.getfixturevalue(name)
    assert warnings_of(app, "shardlane-dev") == []
    assert main(["lint", "--strict", str(app.folder)]) == 0
    assert {each.kind for each in read_supported(app.folder).mappings} == {"standard", "efo"}


def test_a_later_vpc_keeps_the_leases_and_the_consumer_name(synthesized, sources, database):
    before = synthesized(sources=sources, worker=example_settings())
    assert lost(before, database) == conflicts(before, database) == []
    assert SERVICE not in {each.type for each in replaced(before, database)}
    assert container(database)["Command"] == container(before)["Command"]


def test_stopping_the_worker_changes_only_its_number_of_tasks(synthesized, sources, example):
    lines, worker = named("worker-own-stack").text, example_settings(tasks=0)
    stopped = with_worker_lines(synthesized, sources, lines, worker=worker)
    assert stopped.one(SERVICE).properties["DesiredCount"] == 0
    stopped.one(SERVICE).properties["DesiredCount"] = 2
    assert stopped.templates == example.templates


def test_a_new_lease_table_replays_what_the_default_handler_acknowledged(synthesized, sources):
    lines, orders = named("worker-own-stack").text, {"7": '{"id": "7"}'}
    first = example_settings(handler="builtins:id", status_port=0)
    replay = example_settings(lease_table="leases-2", status_port=0)
    before, after = (
        with_worker_lines(synthesized, sources, lines, worker=worker) for worker in (first, replay)
    )
    with local_deployment(before) as deployment:
        deployment.put((orders["7"], "alice"))
        run_until(deployment, deployment.has_checkpoint)
        assert deployment.stored() == {}
        deployment.services.create_lease_table("leases-2")
        deployment.app = after
        run_until(deployment, deployment.stored)
        assert deployment.stored() == orders


def test_an_order_key_that_is_added_while_stopped_overtakes_no_parked_record(synthesized, tmp_path):
    sources, lines = write_example(tmp_path), named("worker-own-stack").text
    write_files(
        sources, {f"{FOLDER}/keys.py": "def of(record): return record.json().get('id', '')"}
    )
    keyed = lines.replace("environment=", 'arguments=["--key", "keys:of"], environment=')
    worker = example_settings(status_port=0)
    before, after = (
        with_worker_lines(synthesized, sources, text, worker=worker) for text in (lines, keyed)
    )
    with local_deployment(before) as deployment:
        deployment.put(("{}", "bob"), ('{"id": "1"}', "alice"))
        run_until(deployment, lambda: deployment.parked_keys() and deployment.stored())
        deployment.put(('{"id": "2"}', "bob"), ('{"id": "3"}', "alice"))
        last = deployment.services.kinesis.put_record(
            StreamName=deployment.command[0], PartitionKey="bob", Data=b'{"id": "4"}'
        )["SequenceNumber"]

        def has_settled():
            checkpoints = {lease["checkpoint"]["S"] for lease in deployment.leases()}
            return last in checkpoints and "3" in deployment.stored()

        deployment.app = after
        run_until(deployment, has_settled)
        assert (set(deployment.stored()), deployment.parked_keys()) == ({"1", "3"}, ["bob"])


def test_the_four_stacks_layout_builds_the_folder(synthesized, sources):
    app = synthesized(sources=sources, layout="four-stacks", worker=example_settings())
    assert image_source(app)["dockerBuildArgs"]["HANDLERS"] == FOLDER
