"""Process Amazon Kinesis Data Streams by partition key.

The API reference lists the public names.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from shardlane.backoff import Backoff as Backoff
    from shardlane.batch.events.records import is_redrive as is_redrive
    from shardlane.environment import failure_policy as failure_policy
    from shardlane.errors import BadEvent as BadEvent
    from shardlane.errors import BadRecord as BadRecord
    from shardlane.errors import HandlerTimeout as HandlerTimeout
    from shardlane.errors import ParkingError as ParkingError
    from shardlane.errors import SettingsError as SettingsError
    from shardlane.errors import ShardlaneError as ShardlaneError
    from shardlane.errors import StoreUnavailable as StoreUnavailable
    from shardlane.outage import Outage as Outage
    from shardlane.parking.lot import ParkingLot as ParkingLot
    from shardlane.policy import Drop as Drop
    from shardlane.policy import FailurePolicy as FailurePolicy
    from shardlane.policy import Park as Park
    from shardlane.policy import PartialFailure as PartialFailure
    from shardlane.processor import KeyedBatchProcessor as KeyedBatchProcessor
    from shardlane.record import PARTITION_KEY_HEADER as PARTITION_KEY_HEADER
    from shardlane.record import Record as Record

__version__ = "0.23.7"
"""The version of this library, which is also the version of the ``shardlane_lab`` package."""

# Each module is imported when one of its names is first used. As a result, a Lambda function loads
# only the code that it needs at a cold start, and the package can be imported without boto3.
_NAMES_BY_MODULE = {
    "errors": (
        "BadEvent",
        "BadRecord",
        "HandlerTimeout",
        "ParkingError",
        "SettingsError",
        "ShardlaneError",
        "StoreUnavailable",
    ),
    "parking.lot": ("ParkingLot",),
    "environment": ("failure_policy",),
    "batch.events.records": ("is_redrive",),
    "outage": ("Outage",),
    "backoff": ("Backoff",),
    "policy": ("Drop", "FailurePolicy", "Park", "PartialFailure"),
    "processor": ("KeyedBatchProcessor",),
    "record": ("PARTITION_KEY_HEADER", "Record"),
}

__all__ = [
    "PARTITION_KEY_HEADER",
    "Backoff",
    "BadEvent",
    "BadRecord",
    "Drop",
    "FailurePolicy",
    "HandlerTimeout",
    "KeyedBatchProcessor",
    "Outage",
    "Park",
    "ParkingError",
    "ParkingLot",
    "PartialFailure",
    "Record",
    "SettingsError",
    "ShardlaneError",
    "StoreUnavailable",
    "failure_policy",
    "is_redrive",
]


def __getattr__(name: str) -> Any:
    module_name = next(
        (module for module, names in _NAMES_BY_MODULE.items() if name in names), None
    )
    if module_name is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(f"{__name__}.{module_name}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__])
