"""Acknowledges the cdk-nag findings that the constructs cause. It does not need cdk-nag."""

from __future__ import annotations

import json
from typing import cast

import jsii
from aws_cdk import Acknowledgment, Stack, Validations
from aws_cdk import aws_iam as iam
from constructs import IConstruct, IValidation


def acknowledge_dead_letter_queue(queue: IConstruct) -> None:
    reason = "The on-failure queue is itself the dead-letter queue of the event source mapping."
    rules = ("AwsSolutions::AwsSolutions-SQS3", "Serverless::Serverless-SQSRedrivePolicy")
    Validations.of(queue).acknowledge(*(Acknowledgment(id=rule, reason=reason) for rule in rules))


def acknowledge_wildcard(grantee: iam.IGrantable, arn: str, reason: str) -> None:
    """Acknowledges cdk-nag's finding about the wildcard in ``arn`` for the grantee's role.

    Other wildcards in the role's policies are still reported.
    """
    role = cast(IConstruct, grantee.grant_principal)
    if hasattr(role, "node"):  # A principal need not be a construct.
        role.node.add_validation(_Wildcard(role, arn, reason))


@jsii.implements(IValidation)
class _Wildcard:
    """A validation that acknowledges cdk-nag's finding about one wildcard ARN.

    The finding's ID contains the resolved ARN. For a resource of another stack, that is known only
    at the end of synthesis.
    """

    def __init__(self, role: IConstruct, arn: str, reason: str) -> None:
        self._role, self._arn, self._reason = role, arn, reason

    def validate(self) -> list[str]:
        resource = _format_for_nag(Stack.of(self._role).resolve(self._arn))
        rule = f"AwsSolutions::AwsSolutions-IAM5[Resource::{resource}]"
        Validations.of(self._role).acknowledge(Acknowledgment(id=rule, reason=self._reason))
        return []


def _format_for_nag(value: object) -> str:
    """Formats a resolved CloudFormation value as it appears in the ID of a cdk-nag finding."""
    match value:
        case str():
            return value.replace("${", "<").replace("}", ">")
        case {"Fn::Join": [str(separator), list(parts)]}:
            return separator.join(map(_format_for_nag, parts))
        case {"Fn::GetAtt": [resource, attribute]}:
            return f"<{resource}.{attribute}>"
        case {"Fn::ImportValue": text} | {"Fn::Sub": text}:
            return _format_for_nag(text)
        case {"Ref": name}:
            return f"<{name}>"
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)
