"""The storage for parked records."""

from __future__ import annotations

import re
from dataclasses import dataclass

from aws_cdk import RemovalPolicy
from aws_cdk import aws_dynamodb as dynamodb
from aws_cdk import aws_iam as iam
from aws_cdk import aws_kms as kms
from aws_cdk import aws_s3 as s3
from constructs import Construct

from .acknowledgments import acknowledge_wildcard
from .compat import SeparateGrants
from .private_bucket import PrivateBucket

# A transaction needs the permission of each operation in it (DynamoDB Developer Guide, "Using IAM
# with DynamoDB transactions").
PARK_AND_REDRIVE = [
    "dynamodb:BatchGetItem",
    "dynamodb:DeleteItem",
    "dynamodb:GetItem",
    "dynamodb:PutItem",
    "dynamodb:Query",
    "dynamodb:UpdateItem",
]
# PutObject is for code of an earlier release, which keeps running until the deployment ends.
USE_PAYLOADS = ["s3:DeleteObject", "s3:GetObject", "s3:PutObject"]
_CONSUMER = re.compile(r"[A-Za-z0-9._-]{1,100}")


class ParkingLot(Construct, SeparateGrants):
    """An encrypted on-demand DynamoDB table for parked records. Its items never expire.

    `KeyedConsumer` creates a lot by default. Create one yourself to share it between consumers
    or to change its settings. **Passing a new lot to a deployed consumer replaces its table**, and
    the records in the old table are never redriven. For a deployed consumer, follow
    docs/operations/changing-a-consumer.md#move.

    Args:
        scope: The parent construct.
        construct_id: The ID of the construct.
        key: A customer managed KMS key. Default: the AWS managed key.
        removal_policy: `RETAIN` also turns on deletion protection for the table, and
            `RemovalPolicies` does not turn that off. Pass `DESTROY` in a disposable stage.
        point_in_time_recovery: Whether the table has continuous backups.
        existing_table: The name of an existing parking table to use instead of creating one.
        with_bucket: Keeps the S3 bucket in which an earlier release stored large payloads, or
            names an existing one. New lots do not need it: payloads of any size fit in the table.

    Attributes:
        table (dynamodb.ITable): The parking table.
        bucket (s3.IBucket | None): The payload bucket, if `with_bucket` is set.

    Example:
        ```python
        part = ParkingLot(stack, "Lot").part("billing")
        KeyedConsumer(stack, "Billing", function=function, source=stream, consumer=part)
        ```
    """

    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        *,
        key: kms.IKey | None = None,
        removal_policy: RemovalPolicy = RemovalPolicy.RETAIN,
        point_in_time_recovery: bool = True,
        existing_table: str | None = None,
        with_bucket: bool | str = False,
    ) -> None:
        super().__init__(scope, construct_id)
        self._key = key
        self.table = (
            dynamodb.Table.from_table_name(self, "Table", existing_table)
            if existing_table is not None
            else self._create_table(removal_policy, point_in_time_recovery)
        )
        self.bucket: s3.IBucket | None = None
        if isinstance(with_bucket, str):
            self.bucket = s3.Bucket.from_bucket_name(self, "Payloads", with_bucket)
        elif with_bucket:
            self.bucket = PrivateBucket(self, "Payloads", key=key, removal_policy=removal_policy)

    def _create_table(self, removal_policy: RemovalPolicy, backups: bool) -> dynamodb.ITable:
        encryption = dynamodb.TableEncryption
        return dynamodb.Table(
            self,
            "Table",
            partition_key=_string_attribute("pk"),
            sort_key=_string_attribute("sk"),
            billing_mode=dynamodb.BillingMode.PAY_PER_REQUEST,
            encryption=encryption.CUSTOMER_MANAGED if self._key else encryption.AWS_MANAGED,
            encryption_key=self._key,
            point_in_time_recovery_specification=dynamodb.PointInTimeRecoverySpecification(
                point_in_time_recovery_enabled=backups
            ),
            deletion_protection=removal_policy is RemovalPolicy.RETAIN,
            removal_policy=removal_policy,
        )

    def part(self, consumer: str) -> LotPart:
        """Returns one consumer's part of the lot.

        Give each function a unique name. Functions that share a name redrive and delete each
        other's records.
        """
        return LotPart(self, consumer)

    def grant(self, grantee: iam.IGrantable) -> list[iam.Grant]:
        """Grants the permissions to park and redrive records."""
        access = [(PARK_AND_REDRIVE, self.table.table_arn)]
        if self.bucket is not None:
            payloads = self.bucket.arn_for_objects("shardlane/*")
            access.append((USE_PAYLOADS, payloads))
            reason = "Each parked payload is a separate object below this prefix of one bucket."
            acknowledge_wildcard(grantee, payloads, reason)
        grants = [
            iam.Grant.add_to_principal(grantee=grantee, actions=actions, resource_arns=[arn])
            for actions, arn in access
        ]
        if self._key is not None:
            grants.append(self._key.grant(grantee, "kms:Decrypt", "kms:GenerateDataKey"))
        return grants


@dataclass(frozen=True, slots=True)
class LotPart:
    """One consumer's part of a parking lot, as returned by `ParkingLot.part()`.

    Attributes:
        lot: The parking lot.
        consumer: The name under which the consumer's records are stored.

    Raises:
        ValueError: The name is not 1 to 100 letters, digits, periods, underscores or hyphens.
    """

    lot: ParkingLot
    consumer: str

    def __post_init__(self) -> None:
        if not isinstance(self.consumer, str) or not _CONSUMER.fullmatch(self.consumer):
            raise ValueError(
                "consumer must be 1 to 100 letters, digits, periods, underscores or hyphens, "
                f"got {self.consumer!r}"
            )

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables from which `shardlane.failure_policy` finds the lot."""
        variables = {"PARKING_TABLE": self.lot.table.table_name, "PARKING_CONSUMER": self.consumer}
        if self.lot.bucket is not None:
            variables["PARKING_BUCKET"] = self.lot.bucket.bucket_name
        return variables


def _string_attribute(name: str) -> dynamodb.Attribute:
    return dynamodb.Attribute(name=name, type=dynamodb.AttributeType.STRING)
