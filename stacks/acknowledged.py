"""The cdk-nag findings that the app accepts, besides those of the constructs. A test checks that
the AwsSolutions and Serverless packs report no others."""

from __future__ import annotations

from aws_cdk import Acknowledgment, App, Validations

PINNED_RUNTIME = "The runtime is pinned and is upgraded deliberately, together with the tests."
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


FROM_ECR = Acknowledgment(
    id="AwsSolutions::AwsSolutions-IAM5[Resource::*]",
    reason="ecr:GetAuthorizationToken does not support resource-level permissions.",
)
"""The finding that is accepted only for the role that pulls the worker's image."""


def acknowledge(app: App) -> None:
    rules = [Acknowledgment(id=rule, reason=reason) for rule, reason in EVERYWHERE.items()]
    Validations.of(app).acknowledge(*rules)
