"""The cdk-nag findings that the app accepts, besides those of the constructs. A test checks that
the AwsSolutions and Serverless packs report no others.

Each finding is accepted only where its reason is true, so your own resources keep theirs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from aws_cdk import Acknowledgment, App, Validations
from aws_cdk import aws_iam as iam
from aws_cdk import aws_lambda as lambda_
from constructs import IConstruct

from stacks.constructs import KeyedConsumer
from stacks.constructs.function import ConsumerFunction
from stacks.constructs.redrive_schedule import RedriveSchedule

PINNED_RUNTIME = "The runtime is pinned and is upgraded deliberately, together with the tests."
REASONS = {
    "AwsSolutions::AwsSolutions-L1": PINNED_RUNTIME,
    "Serverless::Serverless-LambdaLatestVersion": PINNED_RUNTIME,
    "Serverless::Serverless-LambdaDLQ": (
        "A dead-letter queue is for asynchronous invocations. A mapping invokes synchronously and "
        "has an on-failure destination, and the load function is invoked manually."
    ),
    "Serverless::Serverless-LambdaAsyncFailureDestination": (
        "Only a redrive schedule invokes asynchronously, and its next run repeats failed work."
    ),
    "Serverless::Serverless-LambdaTracing": (
        "The function is part of a latency measurement, and tracing would add to that latency."
    ),
    "AwsSolutions::AwsSolutions-S1": (
        "Access logs would require another bucket. Use CloudTrail data events to audit reads."
    ),
    "Serverless::Serverless-EventBusDLQ": (
        "The scheduled event carries no data, and the next event starts the same work."
    ),
    "Serverless::Serverless-SNSRedrivePolicy": (
        "The subscriber is an email address. The alarm history records every state change."
    ),
    "AwsSolutions::AwsSolutions-DDB3": (
        "Point-in-time recovery is off only where a stage's data is deleted with the stage."
    ),
    "AwsSolutions::AwsSolutions-KDS3": (
        "The stream uses a customer managed key only when the stage specifies one."
    ),
}
"""The reason for accepting each rule's findings. An ID must start with the rule pack's name."""
EVERYWHERE = dict(REASONS)
"""``acknowledge`` accepts a rule for the whole app only if you add or change its entry here."""
ASYNC_RULES = ("LambdaDLQ", "LambdaAsyncFailureDestination")


FROM_ECR = Acknowledgment(
    id="AwsSolutions::AwsSolutions-IAM5[Resource::*]",
    reason="ecr:GetAuthorizationToken does not support resource-level permissions.",
)
"""The finding that is accepted only for the role that pulls the worker's image."""


def accept(scope: IConstruct, *names: str) -> None:
    """Accepts the findings of the named rules, such as ``S1``, for ``scope`` and its children."""
    rules = {rule.rpartition("-")[2]: rule for rule in REASONS}
    for name in names:
        rule = rules[name]
        Validations.of(scope).acknowledge(Acknowledgment(id=rule, reason=REASONS[rule]))


def acknowledge(app: App) -> None:
    """Accepts the findings whose reason is also true for the consumers that you add.

    The app's other findings are accepted where their resources are created.
    """
    constructs = app.node.find_all()
    triggered = _arns_with_other_triggers(constructs)
    for construct in constructs:
        if isinstance(construct, ConsumerFunction):
            accept(construct.function, "L1", "LambdaLatestVersion")
        elif isinstance(construct, RedriveSchedule):
            accept(construct, "EventBusDLQ")
        elif isinstance(construct, KeyedConsumer):
            function = construct.function  # A subclass can use this name for something else.
            if isinstance(function, lambda_.Function) and function.function_arn not in triggered:
                accept(function, *ASYNC_RULES)
    for rule, reason in EVERYWHERE.items():
        if reason != REASONS.get(rule):
            Validations.of(app).acknowledge(Acknowledgment(id=rule, reason=reason))


def _arns_with_other_triggers(constructs: Sequence[IConstruct]) -> set[str]:
    """Returns the functions and aliases that anything but a redrive schedule may invoke."""
    arns = {arn for construct in constructs for arn in _arns_allowed_by(construct)}
    return arns | {
        construct.version.lambda_.function_arn
        for construct in constructs
        if isinstance(construct, lambda_.Alias) and construct.function_arn in arns
    }


def _arns_allowed_by(construct: IConstruct) -> Iterator[str]:
    """Yields the ARNs that a permission or a policy allows a service or a role to invoke."""
    if isinstance(construct, lambda_.CfnPermission):
        if not isinstance(construct.node.scope, RedriveSchedule):
            yield construct.function_name
    elif isinstance(construct, iam.Policy) and not construct.document.is_empty:
        for statement in construct.document.to_json()["Statement"]:
            if "lambda:InvokeFunction" in statement.get("Action", ()):
                resources = statement.get("Resource", [])
                yield from map(str, resources if isinstance(resources, list) else [resources])
