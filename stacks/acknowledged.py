"""The accepted cdk-nag findings. A test checks that the AwsSolutions and Serverless packs report
no others."""

from __future__ import annotations

from aws_cdk import Acknowledgment, App, Stack, Validations

PINNED_RUNTIME = "The runtime is pinned and is upgraded deliberately, together with the tests."
IS_THE_DLQ = "The on-failure queue is itself the dead-letter queue of the event source mapping."
EVERYWHERE = {
    "AwsSolutions::AwsSolutions-L1": PINNED_RUNTIME,
    "Serverless::Serverless-LambdaLatestVersion": PINNED_RUNTIME,
    "Serverless::Serverless-LambdaDLQ": (
        "A dead-letter queue is for asynchronous invocations. A mapping invokes synchronously and "
        "has an on-failure destination, and the load function is invoked manually."
    ),
    "Serverless::Serverless-LambdaAsyncFailureDestination": (
        "Only the redrive schedule invokes asynchronously, and its next run repeats failed work."
    ),
    "Serverless::Serverless-LambdaTracing": (
        "Tracing would add to the latency that the functions measure. Their logs contain the "
        "timestamps of every record."
    ),
    "AwsSolutions::AwsSolutions-SQS3": IS_THE_DLQ,
    "Serverless::Serverless-SQSRedrivePolicy": IS_THE_DLQ,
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
    "AwsSolutions::AwsSolutions-IAM5[Resource::<OnFailureBatches59403C52.Arn>/*]": (
        "Lambda requires s3:PutObject on the whole bucket, which has no other purpose."
    ),
    "AwsSolutions::AwsSolutions-IAM5[Resource::<LotPayloadsE9FFD212.Arn>/shardlane/*]": (
        "Each parked payload is a separate object below this prefix of one bucket."
    ),
}
"""The reason for each rule. A rule matches only with the prefix of its pack."""


FROM_ECR = Acknowledgment(
    id="AwsSolutions::AwsSolutions-IAM5[Resource::*]",
    reason="ecr:GetAuthorizationToken does not support resource-level permissions.",
)
"""Applies only to the role that pulls the worker's image."""


def any_registration(stack: Stack, arn: str) -> Acknowledgment:
    """Accepts the wildcard in a stream consumer's ARN, written as cdk-nag reports it."""
    return Acknowledgment(
        id=f"AwsSolutions::AwsSolutions-IAM5[Resource::{_flattened(stack.resolve(arn))}]",
        reason="The wildcard matches only the creation time of one named stream consumer.",
    )


def _flattened(value: object) -> str:
    match value:
        case {"Fn::Join": [str(separator), list(parts)]}:
            return separator.join(map(_flattened, parts))
        case {"Fn::GetAtt": [resource, attribute]}:
            return f"<{resource}.{attribute}>"
    return str(value)


def acknowledge(app: App) -> None:
    rules = [Acknowledgment(id=rule, reason=reason) for rule, reason in EVERYWHERE.items()]
    Validations.of(app).acknowledge(*rules)
