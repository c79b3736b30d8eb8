"""Builds a failure policy from environment variables."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from shardlane.errors import SettingsError
from shardlane.policy import FailurePolicy, OnFailure, park_unless_outage

if TYPE_CHECKING:
    from shardlane.parking.lot import ParkingLot


def failure_policy(environ: Mapping[str, str]) -> OnFailure:
    """What ``FAILURE_POLICY`` says, with the parking lot of ``PARKING_TABLE`` and
    ``PARKING_CONSUMER``: the variables that the CDK construct ``KeyedConsumer`` sets, so that a
    policy is changed where the mapping is declared.

    Raises ``SettingsError`` naming the variable and what is allowed.
    """
    policy = environ.get("FAILURE_POLICY")
    if policy in ("stop", "drop"):
        return FailurePolicy.stop() if policy == "stop" else FailurePolicy.drop()
    if policy != "park":
        said = "not set" if policy is None else repr(policy)
        raise SettingsError(f"FAILURE_POLICY is {said}; allowed: stop, park, drop")
    lot = lot_of(environ)
    if lot is None:
        raise SettingsError(
            "PARKING_TABLE and PARKING_CONSUMER are not both set, and FAILURE_POLICY is park"
        )
    return park_unless_outage(lot)


def lot_of(environ: Mapping[str, str]) -> ParkingLot | None:
    """The lot that ``PARKING_TABLE`` and ``PARKING_CONSUMER`` name, as ``KeyedConsumer`` sets them.

    A function whose policy parks no longer must go on reading its lot: otherwise new records would
    overtake those that are still parked.
    """
    # Imported here so that only functions that park records load the parking code.
    from shardlane.parking.lot import ParkingLot

    table, consumer = environ.get("PARKING_TABLE"), environ.get("PARKING_CONSUMER")
    return ParkingLot(table=table, consumer=consumer) if table and consumer else None
