"""The arguments with which an owner extends the worker's command and chooses its network."""

import json
from contextlib import suppress

import pytest
from aws_cdk import Stack, aws_ec2, aws_rds

from shardlane_cli.main import parser
from stacks.errors import SettingsError
from tests.stacks.worker_stack import ENVIRONMENT, WorkerStack
from tests.stacks.worker_task import container, network

pytestmark = pytest.mark.long("it synthesizes a stack for each case")

EVERY_OPTION = {"start": "horizon", "status_port": 8_080, "handler_timeout_s": 60}
PUBLIC, PRIVATE = aws_ec2.SubnetType.PUBLIC, aws_ec2.SubnetType.PRIVATE_WITH_EGRESS
Selection = aws_ec2.SubnetSelection
CONSUME = parser("consume")


@pytest.fixture
def stack(tmp_path):
    return WorkerStack(tmp_path)


def command_of(stack, *settings, **options):
    stack.add_worker(*settings, **options)
    app = stack.synthesize()
    return app.resolved(container(app)["Command"])


def parse(words):
    return vars(CONSUME.parse_args(["consume", *words]))


def test_arguments_extend_the_command(stack):
    arguments = ["--batch", "100", "--key=handler:order_id", "--start", "timestamp:1798156800000"]
    given = parse(command_of(stack, arguments=arguments))
    assert (given["batch"], given["key"]) == (100, "handler:order_id")
    assert (given["start"], given["consumer"]) == ("timestamp:1798156800000", "worker")


def test_every_spelling_of_an_option_of_the_command_is_rejected(tmp_path):
    command = command_of(WorkerStack(tmp_path), EVERY_OPTION)
    options = [word for word in command if word.startswith("--")]
    spellings = []
    for option in options:
        index = command.index(option)
        before, after = command[:index], command[index + 1 :]
        for start in (option[:length] for length in range(3, len(option) + 1)):
            with suppress(SystemExit):  # The parser rejects an ambiguous start.
                if parse([*before, start, *after]) == parse(command):
                    spellings += [[start, "other"], [f"{start}=other"]]
    assert ["--lease", "other"] not in spellings
    assert ["--c=other"] in spellings
    for arguments in spellings:
        with pytest.raises(SettingsError, match=r"must not contain --\S+, because the app sets --"):
            WorkerStack(tmp_path).add_worker(EVERY_OPTION, arguments=["--batch=5", *arguments])


def test_every_other_option_of_the_parser_is_accepted(tmp_path, capsys):
    command = command_of(WorkerStack(tmp_path), EVERY_OPTION)
    with suppress(SystemExit):
        parse(["--help"])
    listed = {line.split()[0] for line in capsys.readouterr().out.split("\n") if line[:4] == "  --"}
    others = sorted(listed - set(command))
    assert {"--key", "--lease-ttl", "--status-host"} <= set(others)
    assert command_of(WorkerStack(tmp_path), EVERY_OPTION, arguments=others) == command + others


@pytest.mark.parametrize("arguments", ["--batch 100", ["--batch", 100], iter(["--unique-keys"])])
def test_arguments_must_be_a_list_of_strings(stack, arguments):
    with pytest.raises(SettingsError, match="arguments must be a list of strings, such as"):
        stack.add_worker(arguments=arguments)


@pytest.mark.parametrize(
    ("select", "group", "address"),
    [
        (lambda vpc: None, "Private", "DISABLED"),
        (lambda vpc: Selection(one_per_az=True), "Private", "DISABLED"),
        (lambda vpc: Selection(subnet_type=PRIVATE), "Private", "DISABLED"),
        (lambda vpc: Selection(subnets=vpc.private_subnets), "Private", "DISABLED"),
        (lambda vpc: Selection(subnet_type=PUBLIC), "Public", "ENABLED"),
        (lambda vpc: Selection(subnet_group_name="Public"), "Public", "ENABLED"),
        (lambda vpc: Selection(subnets=vpc.public_subnets), "Public", "ENABLED"),
        (
            lambda vpc: Selection(subnets=[*vpc.public_subnets, *vpc.private_subnets]),
            "",
            "DISABLED",
        ),
        (lambda vpc: {"subnet_type": PUBLIC}, "Public", "ENABLED"),
    ],
)
def test_tasks_get_a_public_address_only_in_public_subnets(stack, select, group, address):
    vpc = aws_ec2.Vpc(stack, "Vpc", max_azs=2)
    stack.add_worker(vpc=vpc, vpc_subnets=select(vpc))
    app = stack.synthesize()
    assert network(app)["AssignPublicIp"] == address
    assert {each["Ref"].startswith(f"Vpc{group}") for each in network(app)["Subnets"]} == {True}
    assert app.one("AWS::EC2::VPC").logical_id.startswith("Vpc")


@pytest.mark.parametrize(
    "select", [lambda vpc: None, lambda vpc: Selection(subnets=vpc.public_subnets)]
)
def test_tasks_in_a_default_vpc_get_a_public_address(tmp_path, select):
    key = (
        "vpc-provider:account=111122223333:filter.isDefault=true:region=eu-west-1"
        ":returnAsymmetricSubnets=true"
    )
    subnet = {"subnetId": "subnet-1", "availabilityZone": "eu-west-1a", "routeTableId": "rtb-1"}
    groups = [{"name": "Public", "type": "Public", "subnets": [subnet]}]
    saved = {"vpcId": "vpc-1", "availabilityZones": [], "subnetGroups": groups}
    stack = WorkerStack(tmp_path, **{key: saved})
    vpc = aws_ec2.Vpc.from_lookup(stack, "Vpc", is_default=True)
    stack.add_worker(vpc=vpc, vpc_subnets=select(vpc))
    app = stack.synthesize()
    assert (network(app)["Subnets"], network(app)["AssignPublicIp"]) == (["subnet-1"], "ENABLED")
    assert app.of_type("AWS::EC2::VPC") == []


def test_a_lookup_that_is_not_saved_yet_synthesizes(stack):
    vpc = aws_ec2.Vpc.from_lookup(stack, "Vpc", vpc_id="vpc-1")
    stack.add_worker(vpc=vpc, vpc_subnets=Selection(subnet_group_name="workers"))
    assert "vpc-provider" in json.dumps(stack.synthesize().manifest["missing"])


def test_subnets_that_are_imported_by_id_count_as_private(stack):
    vpc = aws_ec2.Vpc.from_vpc_attributes(
        stack, "Vpc", vpc_id="vpc-1", availability_zones=["a"], public_subnet_ids=["subnet-1"]
    )
    subnet = aws_ec2.Subnet.from_subnet_id(stack, "Subnet", "subnet-1")
    stack.add_worker(vpc=vpc, vpc_subnets=Selection(subnets=[subnet]))
    found = network(stack.synthesize())
    assert (found["Subnets"], found["AssignPublicIp"]) == (["subnet-1"], "DISABLED")


def test_tasks_run_only_in_the_selected_subnets(stack):
    vpc = aws_ec2.Vpc(stack, "Vpc", max_azs=2)
    second = vpc.private_subnets[1]
    stack.add_worker(vpc=vpc, vpc_subnets=Selection(subnets=[second]))
    assert network(stack.synthesize())["Subnets"] == [stack.resolve(second.subnet_id)]


def test_subnets_require_their_vpc(stack):
    with pytest.raises(SettingsError, match="vpc_subnets requires vpc"):
        stack.add_worker(vpc_subnets=Selection(subnet_type=PUBLIC))


def test_the_rules_for_a_database_in_another_stack_are_in_the_workers_stack(stack):
    data = Stack(stack.app, "data", env=ENVIRONMENT)
    vpc = aws_ec2.Vpc(data, "Vpc", max_azs=2)
    engine = aws_rds.DatabaseInstanceEngine.POSTGRES
    database = aws_rds.DatabaseInstance(data, "Database", engine=engine, vpc=vpc)
    stack.add_worker(vpc=vpc).service.connections.allow_to_default_port(database)
    app = stack.synthesize()
    shop = app.stack("shop")
    outbound = shop.one("AWS::EC2::SecurityGroupEgress").properties
    inbound = shop.one("AWS::EC2::SecurityGroupIngress").properties
    assert (
        [outbound["GroupId"]]
        == [inbound["SourceSecurityGroupId"]]
        == network(app)["SecurityGroups"]
    )
    assert outbound["DestinationSecurityGroupId"] == inbound["GroupId"]
    assert "EndpointPort" in outbound["ToPort"]["Fn::ImportValue"]
    assert "ImportValue" not in json.dumps(app.templates["data"])
