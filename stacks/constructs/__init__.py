"""AWS CDK constructs for Lambda consumers of Kinesis data streams.

The package requires shardlane's ``cdk`` extra. Only the names in ``__all__`` are public.
"""

from __future__ import annotations

from .alarm_topic import AlarmTopic
from .alarms import AlarmProps, ConsumerAlarms, StreamAlarms
from .dashboard import ConsumerDashboard
from .keyed_consumer import KeyedConsumer
from .layer import ShardlaneLayer
from .mapping_props import MappingProps, Policy
from .metrics import Watched
from .on_failure import OnFailureBucket, OnFailureQueue
from .parking_lot import LotPart, ParkingLot

__all__ = [
    "AlarmProps",
    "AlarmTopic",
    "ConsumerAlarms",
    "ConsumerDashboard",
    "KeyedConsumer",
    "LotPart",
    "MappingProps",
    "OnFailureBucket",
    "OnFailureQueue",
    "ParkingLot",
    "Policy",
    "ShardlaneLayer",
    "StreamAlarms",
    "Watched",
]
