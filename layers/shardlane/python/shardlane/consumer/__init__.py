"""The long-running consumer: shared throughput or enhanced fan-out, workers by key, leases.

The public names are those in ``__all__``; what is not listed may change.
"""

from __future__ import annotations

from shardlane.consumer.config import Bounds, Tuning
from shardlane.consumer.errors import ConsumerError
from shardlane.consumer.kinesis import Boto3Kinesis
from shardlane.consumer.leases import LeaseTimings, MemoryLeaseStore
from shardlane.consumer.leases.dynamodb import DynamoDBLeaseStore
from shardlane.consumer.position import Position
from shardlane.consumer.producer import Acknowledged, Outgoing, Producer, Report, Unsent
from shardlane.consumer.source import Source
from shardlane.consumer.stats import EmbeddedMetricStats, RunResult, Stats, StatsSink
from shardlane.consumer.subscription import Subscription
from shardlane.consumer.worker_pools import by_key, workers

__all__ = [
    "Acknowledged",
    "Boto3Kinesis",
    "Bounds",
    "ConsumerError",
    "DynamoDBLeaseStore",
    "EmbeddedMetricStats",
    "LeaseTimings",
    "MemoryLeaseStore",
    "Outgoing",
    "Position",
    "Producer",
    "Report",
    "RunResult",
    "Source",
    "Stats",
    "StatsSink",
    "Subscription",
    "Tuning",
    "Unsent",
    "by_key",
    "workers",
]
