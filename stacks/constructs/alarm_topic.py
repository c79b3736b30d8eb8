"""The SNS topic that alarms notify."""

from __future__ import annotations

from aws_cdk import Annotations, Aws
from aws_cdk import aws_iam as iam
from aws_cdk import aws_kms as kms
from aws_cdk import aws_sns as sns
from aws_cdk import aws_sns_subscriptions as subscriptions
from constructs import Construct


class AlarmTopic(sns.Topic):
    """An SNS topic that requires TLS and accepts notifications from this account's alarms.

    Args:
        scope: The parent construct.
        construct_id: The ID of the construct.
        email: An email address to subscribe.
        key: A customer managed KMS key. CloudWatch is added to its key policy. For an imported
            key, you must add it yourself.

    Example:
        ```python
        AlarmProps(topic=AlarmTopic(stack, "Alarms", email="oncall@example.com"))
        ```
    """

    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        *,
        email: str | None = None,
        key: kms.IKey | None = None,
    ) -> None:
        super().__init__(scope, construct_id, enforce_ssl=True, master_key=key)
        # Allow alarms to publish. The default topic policy did, but the TLS statement replaces it.
        self.add_to_resource_policy(_allow_alarms(["sns:Publish"], self.topic_arn))
        grant_key_to_alarms(self)
        if email is not None:
            self.add_subscription(subscriptions.EmailSubscription(email))


def grant_key_to_alarms(topic: sns.ITopic) -> None:
    """Lets alarms use the key of an encrypted topic, or warns if the app does not own the key."""
    if topic.master_key is None:
        return
    statement = _allow_alarms(["kms:Decrypt", "kms:GenerateDataKey*"], "*")
    if not topic.master_key.add_to_resource_policy(statement).statement_added:
        Annotations.of(topic).add_warning_v2(
            "shardlane:topic-key",
            "The topic is encrypted with an imported key. Alarm notifications are lost unless the "
            "key policy allows kms:Decrypt and kms:GenerateDataKey* for cloudwatch.amazonaws.com, "
            "which requires a customer managed key. Add that statement, then acknowledge this "
            "warning.",
        )


def _allow_alarms(actions: list[str], resource: str) -> iam.PolicyStatement:
    return iam.PolicyStatement(
        principals=[iam.ServicePrincipal("cloudwatch.amazonaws.com")],
        actions=actions,
        resources=[resource],
        conditions={"StringEquals": {"aws:SourceAccount": Aws.ACCOUNT_ID}},
    )
