"""The construct's own template as plain CloudFormation: parameters instead of the app's resources,
plain names instead of the CDK's."""

from __future__ import annotations

import json
import re
from typing import Any

HEAD: dict[str, Any] = {
    "AWSTemplateFormatVersion": "2010-09-09",
    "Description": "A Kinesis event source mapping for a function that uses KeyedBatchProcessor",
    "Parameters": {
        "FunctionName": {
            "Type": "String",
            "Description": "Set FAILURE_POLICY=park on this function, and set PARKING_TABLE and "
            "PARKING_CONSUMER to this stack's outputs",
        },
        "FunctionRoleName": {"Type": "String"},
        "StreamArn": {"Type": "String"},
        "StreamKeyArn": {
            "Type": "String",
            "Default": "",
            "Description": "The ARN of the stream's customer managed KMS key, if it has one",
        },
        "Consumer": {
            "Type": "String",
            "AllowedPattern": "[A-Za-z0-9._-]{1,100}",
            "Description": "The name of this mapping in the parking lot",
        },
    },
    "Conditions": {"HasStreamKey": {"Fn::Not": [{"Fn::Equals": [{"Ref": "StreamKeyArn"}, ""]}]}},
}
DECRYPT = {"Action": "kms:Decrypt", "Effect": "Allow", "Resource": {"Ref": "StreamKeyArn"}}
STACK = "plain"
"""What the made stack is called."""
LEFT_OUT = ("AWS::Lambda::Function", "AWS::IAM::Role", "AWS::CDK::Metadata")


def plain(template: dict[str, Any], *, consumer: str, stream_arn: str) -> dict[str, Any]:
    """``template`` of a stack with one function and one ``KeyedConsumer`` on ``stream_arn``."""
    resources = template["Resources"]
    names = {
        each: _plain_name(each, body["Type"], consumer)
        for each, body in resources.items()
        if body["Type"] not in LEFT_OUT
    }
    kinds = {each: body["Type"] for each, body in resources.items()}
    kept = {
        names[each]: _replaced(
            {key: value for key, value in body.items() if key != "Metadata"},
            names,
            kinds,
            consumer,
            stream_arn,
        )
        for each, body in resources.items()
        if each in names
    }
    grants = kept["Grants"]["Properties"]
    # Roles are global, and two stacks cannot manage inline policies of the same name on one role.
    grants["PolicyName"] = {"Fn::Sub": "${AWS::StackName}-${AWS::Region}"}
    grants["PolicyDocument"]["Statement"].append(
        {"Fn::If": ["HasStreamKey", DECRYPT, {"Ref": "AWS::NoValue"}]}
    )
    return HEAD | {
        "Resources": kept,
        "Outputs": {
            "ParkingTable": {"Value": {"Ref": "LotTable"}},
            "ParkingConsumer": {"Value": {"Ref": "Consumer"}},
            "OnFailureQueueUrl": {"Value": {"Ref": "OnFailure"}},
            "MappingId": {"Value": {"Ref": "Mapping"}},
        },
    }


PLAIN_NAMES = {
    "AWS::IAM::Policy": "Grants",
    "AWS::Lambda::EventInvokeConfig": "RedriveOnce",
    "AWS::Lambda::Permission": "RedriveMayInvoke",
}
ARNS = {
    "AWS::Lambda::Function": "lambda:${AWS::Region}:${AWS::AccountId}:function:${FunctionName}",
    "AWS::IAM::Role": "iam::${AWS::AccountId}:role/${FunctionRoleName}",
}


def _plain_name(logical_id: str, kind: str, consumer: str) -> str:
    name = re.sub(r"[0-9A-F]{8}$", "", logical_id).removeprefix(consumer.capitalize())
    return PLAIN_NAMES.get(kind, name)


def _replaced(
    value: Any, names: dict[str, str], kinds: dict[str, str], consumer: str, stream_arn: str
) -> Any:
    if isinstance(value, list):
        return [_replaced(each, names, kinds, consumer, stream_arn) for each in value]
    if value == stream_arn:
        return {"Ref": "StreamArn"}
    if isinstance(value, str) and stream_arn in value:
        return {"Fn::Sub": value.replace(stream_arn, "${StreamArn}")}
    if isinstance(value, str):
        return _text(value, names, consumer)
    if not isinstance(value, dict):
        return value
    if set(value) == {"Ref"} and value["Ref"] in kinds:
        kind = kinds[value["Ref"]]
        if kind == "AWS::Lambda::Function":
            return {"Ref": "FunctionName"}
        if kind == "AWS::IAM::Role":
            return {"Ref": "FunctionRoleName"}
        return {"Ref": names[value["Ref"]]}
    if set(value) == {"Fn::GetAtt"}:
        target, attribute = value["Fn::GetAtt"]
        if kinds[target] in ARNS:
            return {"Fn::Sub": "arn:${AWS::Partition}:" + ARNS[kinds[target]]}
        return {"Fn::GetAtt": [names[target], attribute]}
    return {key: _replaced(each, names, kinds, consumer, stream_arn) for key, each in value.items()}


def _text(value: str, names: dict[str, str], consumer: str) -> Any:
    if value in names:  # DependsOn
        return names[value]
    if value == consumer:
        return {"Ref": "Consumer"}
    if value.startswith(f"{STACK}-{consumer}-"):
        return {
            "Fn::Sub": "${AWS::StackName}-${Consumer}" + value.removeprefix(f"{STACK}-{consumer}")
        }
    if re.search(rf"\b{consumer}\b", value):
        return {"Fn::Sub": re.sub(rf"\b{consumer}\b", "${Consumer}", value)}
    return value


def text(template: dict[str, Any]) -> str:
    import yaml

    head = (
        "# The resources of KeyedConsumer, for an existing function and stream.\n"
        "# Generated from the construct by tests/stacks/snippet.py. See docs/guides/cdk.md.\n"
    )
    return head + str(yaml.safe_dump(json.loads(json.dumps(template)), sort_keys=False, width=96))
