"""``add_function`` and ``ConsumerFunction`` pass other arguments to the CDK's function."""

import json
from pathlib import Path

import pytest
from aws_cdk import App, RemovalPolicy, Size, Stack, aws_ec2, aws_iam, aws_lambda

from stacks.constructs.function import ConsumerFunction
from stacks.functions import FunctionNames, add_function
from stacks.synth import ROOT
from tests.stacks.bare_app import shared_resources
from tests.stacks.cloud_assembly import CloudAssembly
from tests.stacks.construct_helpers import new_function

LAYER_ARN = "arn:aws:lambda:us-east-1:111122223333:layer:monitoring:1"
SET_BY_THE_CONSTRUCT = [
    *("runtime", "memory_size", "timeout", "function_name", "reserved_concurrent_executions"),
    *("log_group", "log_retention", "log_removal_policy"),
]


def add(shared, name, **options):
    add_function(shared, "load", FunctionNames(name, name), memory_mb=256, timeout_s=30, **options)


@pytest.fixture(scope="module")
def app(tmp_path_factory):
    shared = shared_resources(tmp_path_factory.mktemp("cdk"))
    stack, principal = shared.stack, aws_iam.ServicePrincipal("lambda.amazonaws.com")
    vpc = aws_ec2.Vpc(stack, "Vpc")
    layer = aws_lambda.LayerVersion.from_layer_version_arn(stack, "Monitoring", LAYER_ARN)
    add(shared, "plain", vpc=None, role=None, layers=None)
    add(shared, "other", layers=(layer,), ephemeral_storage_size=Size.gibibytes(2))
    add(shared, "vpc", vpc=vpc)
    add(shared, "role", role=aws_iam.Role(stack, "First", assumed_by=principal))
    add(shared, "both", vpc=vpc, role=aws_iam.Role(stack, "Second", assumed_by=principal))
    add(shared, "borrowed", vpc=vpc, role=new_function(stack, "Lender").role)
    add(shared, "imported", vpc=vpc, role=aws_iam.Role.from_role_name(stack, "Third", "existing"))
    return CloudAssembly(Path(stack.node.root.synth().directory))


def function(app, name):
    return app.one("AWS::Lambda::Function", FunctionName=name).properties


def test_layers_are_added_and_other_arguments_are_passed(app):
    shared_layers, other = function(app, "plain")["Layers"], function(app, "other")
    assert len(shared_layers) == 2
    assert other["Layers"] == [*shared_layers, LAYER_ARN]
    assert other["EphemeralStorage"] == {"Size": 2048}


@pytest.mark.parametrize(
    ("name", "role_id", "in_vpc"),
    [
        ("plain", "plainRole", False),
        ("vpc", "vpcRole", True),
        ("role", "First", False),
        ("both", "Second", True),
        ("borrowed", "LenderServiceRole", True),
    ],
)
def test_a_role_gets_network_permissions_only_with_a_vpc(app, name, role_id, in_vpc):
    role, _ = app.follow(function(app, name)["Role"])
    assert role.logical_id.startswith(role_id)
    assert ("VPCAccessExecutionRole" in json.dumps(role.properties)) is in_vpc


def test_an_imported_role_gets_the_log_group_without_a_warning(app):
    policies = (policy.properties for policy in app.of_type("AWS::IAM::Policy"))
    (policy,) = (policy for policy in policies if policy["Roles"] == ["existing"])
    (statement,) = policy["PolicyDocument"]["Statement"]
    log_group = function(app, "imported")["LoggingConfig"]["LogGroup"]["Ref"]
    assert statement["Resource"] == {"Fn::GetAtt": [log_group, "Arn"]}
    assert "aws:cdk:warning" not in app.annotations


@pytest.mark.parametrize("name", [*SET_BY_THE_CONSTRUCT, "code", "handler", "architecture"])
def test_add_function_names_an_argument_that_the_app_sets(tmp_path, name):
    with pytest.raises(TypeError, match=f"^{name} cannot be passed, because the app sets it"):
        add(shared_resources(tmp_path), "billing", **{name: "any"})


@pytest.mark.parametrize("name", [*SET_BY_THE_CONSTRUCT, "vcp"])
def test_the_construct_names_a_reserved_or_unknown_argument(tmp_path, name):
    with pytest.raises(TypeError, match=f"^{name} cannot be passed|unexpected keyword.* 'vcp'"):
        ConsumerFunction(
            Stack(App(outdir=str(tmp_path)), "app"),
            "Billing",
            code=ROOT / "functions/load",
            handler="handler.lambda_handler",
            memory_mb=256,
            timeout_s=30,
            layers=[],
            environment={},
            architecture="arm64",
            log_retention_days=7,
            removal_policy=RemovalPolicy.DESTROY,
            **{name: "any"},
        )
