"""The source that a consumer reads: a stream or one of its enhanced fan-out consumers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

from aws_cdk import Token
from aws_cdk import aws_iam as iam
from aws_cdk import aws_kinesis as kinesis

# A function needs these IAM actions to read a stream (Lambda Developer Guide, "Process Amazon
# Kinesis Data Streams records with Lambda"). ListStreams is included because Lambda lists it as
# required when it validates the function's role for a new event source mapping.
READ_STREAM = [
    "kinesis:DescribeStream",
    "kinesis:DescribeStreamSummary",
    "kinesis:GetRecords",
    "kinesis:GetShardIterator",
    "kinesis:ListShards",
    "kinesis:ListStreams",
]
# These actions must be granted on the stream consumer's ARN. Stream.grant_read grants them on the
# stream, where they have no effect.
READ_CONSUMER = ["kinesis:DescribeStreamConsumer", "kinesis:SubscribeToShard"]


@dataclass(frozen=True, slots=True)
class StreamSource:
    stream: kinesis.IStream
    consumer: kinesis.IStreamConsumer | None = None
    """The enhanced fan-out consumer, or ``None`` for shared throughput."""

    @classmethod
    def of(cls, source: kinesis.IStream | kinesis.IStreamConsumer) -> StreamSource:
        if isinstance(source, kinesis.CfnStreamConsumer):
            raise TypeError(
                "source must be a Stream or a StreamConsumer, got CfnStreamConsumer. If it is "
                "deployed, the StreamConsumer needs its logical ID, or the mapping loses its "
                "position. Follow docs/guides/cdk.md#keep-a-cfnstreamconsumer in shardlane."
            )
        if hasattr(source, "stream_consumer_arn"):
            consumer = cast(kinesis.IStreamConsumer, source)
            return cls(consumer.stream, consumer)
        if not hasattr(source, "stream_arn"):
            raise TypeError(
                f"source must be a Kinesis stream or stream consumer construct, got {source!r}. "
                "Use Stream.from_stream_arn() for an existing stream."
            )
        return cls(source)

    @property
    def arn(self) -> str:
        return self.consumer.stream_consumer_arn if self.consumer else self.stream.stream_arn

    @property
    def retention_hours(self) -> int | None:
        return self._get_literal_setting("retention_period_hours")

    @property
    def max_record_kib(self) -> int | None:
        return self._get_literal_setting("max_record_size_in_kib")

    def _get_literal_setting(self, name: str) -> int | None:
        """Returns a setting of the stream, if this app sets it to a literal value."""
        value = getattr(self.stream.node.default_child, name, None)
        return None if value is None or Token.is_unresolved(value) else int(value)

    def grant_read(self, grantee: iam.IGrantable) -> list[iam.Grant]:
        reads = [(READ_STREAM, self.stream.stream_arn)]
        if self.consumer is not None:
            reads.append((READ_CONSUMER, self.consumer.stream_consumer_arn))
        grants = [
            iam.Grant.add_to_principal(grantee=grantee, actions=actions, resource_arns=[arn])
            for actions, arn in reads
        ]
        if self.stream.encryption_key is not None:  # The AWS managed key needs no grant.
            grants.append(self.stream.encryption_key.grant_decrypt(grantee))
        return grants
