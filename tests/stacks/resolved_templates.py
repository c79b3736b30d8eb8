"""Loads CloudFormation templates, and resolves their parameters and intrinsic functions."""

import json

from shardlane_cli.lint.template import parse_document
from shardlane_lab.aws.assembly import Stack
from shardlane_lab.aws.intrinsics import Resolver
from stacks.synth import ROOT
from tools.template import reference_app as app
from tools.template.reference_app import ACCOUNT, REGION

TEMPLATE = "docs/snippet/keyed-consumer.yaml"
SAM = "examples/sam/template.yaml"
REQUIRED = {
    "FunctionName": app.FUNCTION,
    "FunctionRoleName": app.ROLE,
    "StreamArn": app.STREAM_ARN,
    "Consumer": app.CONSUMER,
}


def load(path, root=ROOT):
    return parse_document((root / path).read_text("utf-8"), path)


def deployed(name, template, **parameters):
    """Returns the resolved properties of each resource that the parameters create."""
    rule = f'"arn:aws:events:{app.REGION}:{app.ACCOUNT}:rule/{name}-Redrive"'
    template = json.loads(json.dumps(template).replace('{"Fn::GetAtt": ["Redrive", "Arn"]}', rule))
    for parameter, value in parameters.items():
        template["Parameters"][parameter]["Default"] = value
    stack = Stack(name=name, template=template, assets={})
    resolver = Resolver([stack], app.REGION, app.ACCOUNT)
    return {
        logical_id: resolver.resolve(stack, body.get("Properties", {}))
        for logical_id, body in stack.resources.items()
        if resolver.exists(stack, logical_id)
    }


def resolver_of(assembly):
    """Return a resolver for an assembly that has one stack, and that stack."""
    ((name, template),) = assembly.templates.items()
    stack = Stack(name=name, template=template, assets={})
    return Resolver([stack], REGION, ACCOUNT), stack
