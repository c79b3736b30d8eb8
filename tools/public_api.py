"""Declares the public Python interface.

``api_reference.py`` documents these names, and ``surface.py`` records them at each release so that
later releases keep them.
"""

from __future__ import annotations

import re
from typing import NamedTuple


class Section(NamedTuple):
    """One part of a reference page."""

    title: str
    introduction: str
    exports: tuple[str, ...]
    """The names to document: ``module:Name``, or ``module`` for all names in its ``__all__``."""
    first: tuple[str, ...] = ()
    """The names that open the section, in this order."""


PYTHON_API = (
    Section(
        "Lambda processor",
        "Import these names from `shardlane`.",
        ("shardlane",),
        first=("KeyedBatchProcessor", "Record", "failure_policy", "FailurePolicy", "ParkingLot"),
    ),
    Section(
        "Worker and producer",
        "Import these names from `shardlane.consumer`. The producer's names are also in "
        "`shardlane.producer`.",
        ("shardlane.consumer", "shardlane.producer"),
        first=("Subscription", "workers", "by_key", "Source", "DynamoDBLeaseStore", "Producer"),
    ),
    Section(
        "Kinesis Client Library", "Import these names from `shardlane.kcl`.", ("shardlane.kcl",)
    ),
    Section(
        "Results, errors and helpers",
        "Import each of these names from the module in its heading.",
        (
            "shardlane.outcome:BatchOutcome",
            "shardlane.telemetry:BatchMetrics",
            "shardlane.errors:HandlerTimeout",
            "shardlane.errors:StoreUnavailable",
            "shardlane.consumer.errors:ConsumerEvicted",
            "shardlane.consumer.stats:Counters",
            "shardlane.consumer.stats:ShardStats",
            "shardlane.parking.hold:Redriven",
            "shardlane.parking.hold:End",
            "shardlane.parking.dynamodb_store:DynamoDBParkingStore",
            "shardlane.parking.memory_store:MemoryParkingStore",
            "shardlane.parking.keys:key_hash",
            "shardlane.parking.redrive:redrive_event",
            "shardlane.testing:without_tables",
        ),
    ),
)
CDK_API = (
    Section(
        "Constructs",
        "Import these names from `shardlane_cdk`.",
        ("shardlane_cdk",),
        first=("KeyedConsumer", "MappingProps", "Policy", "ShardlaneLayer"),
    ),
)

OUTSIDE_THE_REFERENCE = (
    "shardlane.parking.stores:MemoryParkingStore",
    "shardlane.settings:failure_policy",
    "shardlane_lab.pytest_plugin:kinesis_mapping",
    "shardlane_lab.virtual_time:run_virtual",
    "shardlane_lab.virtual_time:wall_ms",
    *(
        f"shardlane_lab.{package}.{name}"
        for package in ("kinesis", "local_kinesis")
        for name in (
            *("client:InProcessKinesis", "errors:ServiceError", "limits:Limits", "model:Kinesis"),
            *("faults:Fault", "faults:FaultKind", "faults:FaultPlan"),
        )
    ),
    *(
        f"shardlane_lab.{package}.{name}"
        for package in ("aws", "local_lambda")
        for name in ("mapping_config:Undocumented", "template:read_assembly")
    ),
)
"""The names in the lab's documentation, including the import paths of earlier releases."""

PUBLIC_MEMBERS: dict[str, tuple[str, ...]] = {
    "BatchMetrics": (),
    "Boto3Kinesis": ("close",),
    "DynamoDBLeaseStore": (),
    "DynamoDBParkingStore": (),
    "HeldRecord": ("fence", "lease_lost"),
    "InProcessKinesis": ("call",),
    "Kinesis": (),
    "MemoryLeaseStore": (),
    "MemoryParkingStore": ("gate", "gates", "key", "keys", "parked"),
    "ServiceError": ("code",),
}
"""The public members of each listed class. All its other members are internal."""
_INTERNAL_MEMBERS = re.compile(
    r"Record.(from_event|inner|with_\w+)|Source.(reader|reader_factory|pacing|patience_s|rules)"
    r"|Position.(checkpoint_for|start_ms)|Producer.(draw|wait_s)|Subscription.policies"
    r"|ParkingLot.(location|open|stand_ins)|PartialFailure.check"
    r"|\w*Alarms.add|Fault.(exception|matches)|FaultPlan.(draw|draw_one|skew_ms)"
)

DEPRECATED: dict[str, tuple[str, ...]] = {
    "BatchOutcome": ("oldest_quarantine_ms", "outage", "quarantined"),
    "MemoryParkingStore": ("gate", "gates"),
    "ParkingLot": ("bucket", "max_quarantined"),
    "StreamAlarms": ("topic",),
    "Tuning": ("machine", "terms"),
}
"""The arguments and members of each class that still work, but that the reference omits."""

UNDOCUMENTED: dict[str, tuple[str, ...]] = {
    "AlarmProps": ("losing_after_ms",),
    "Backoff": ("bound_ms", "wait_ms"),
    "BatchOutcome": ("needs_successes", "recovered_reason"),
    "EmbeddedMetricStats": ("take",),
    "FailurePolicy": ("has_default_retries",),
    "LeaseTimings": ("answer_s", "many_leases", "renewal_s"),
    "MappingProps": ("age_s", "retries"),
    "StatsInMemory": ("take",),
}
"""The released members that only shardlane itself needs. The reference omits them, but they stay
in the compatibility lists."""


def is_public_member(class_name: str, name: str) -> bool:
    return (
        not name.startswith(("_", "model_"))
        and name in PUBLIC_MEMBERS.get(class_name, (name,))
        and not _INTERNAL_MEMBERS.fullmatch(f"{class_name}.{name}")
    )


def source_path(path: str) -> str:
    """Convert an installed import path to the corresponding import path in this repository.

    The package ``stacks.constructs`` is installed under the name ``shardlane_cdk``.
    """
    return path.replace("shardlane_cdk", "stacks.constructs")
