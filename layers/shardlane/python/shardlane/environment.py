"""Builds a failure policy from environment variables."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

from shardlane.errors import SettingsError
from shardlane.outage import Outage, OutagePredicate
from shardlane.policy import FailurePolicy, OnFailure, Policies
from shardlane.support.validation import check_choice, check_integer

if TYPE_CHECKING:
    from shardlane.parking.lot import ParkingLot


class _PolicyByClass(dict[type[Exception], FailurePolicy]):
    """A mapping of policies in which ``Outage`` falls back to the policy for ``Exception``.

    The fallback is looked up each time rather than stored. A stored fallback would become stale if
    a user replaced the policy for ``Exception``.
    """

    def __missing__(self, kind: type[Exception]) -> FailurePolicy:
        if kind is not Outage:
            raise KeyError(kind)
        return self[Exception]


def failure_policy(
    environ: Mapping[str, str], *, is_outage: OutagePredicate | None = None
) -> OnFailure:
    """Build the failure policy from the variables that the ``KeyedConsumer`` construct sets.

    With the policy ``stop``, Lambda discards a failing record at the mapping's retry or age limit.
    See docs/concepts/parking.md#stop-discards-records-by-default.

    Args:
        environ: The environment. ``FAILURE_POLICY`` must be ``stop``, ``park`` or ``drop``.
            ``park`` also requires ``PARKING_TABLE`` and ``PARKING_CONSUMER``. The optional
            ``MAX_PARKED_KEYS`` sets the lot's ``max_parked_keys``.
        is_outage: Classifies errors, as in ``FailurePolicy``.

    Returns:
        A value for ``on_failure``. For ``park``, it is ``{Exception: FailurePolicy.park(lot)}``.

    Raises:
        SettingsError: A variable is missing or invalid.

    Example:
        ```python
        processor = KeyedBatchProcessor(on_failure=failure_policy(os.environ))
        ```
    """
    if "FAILURE_POLICY" not in environ:
        raise SettingsError("FAILURE_POLICY is not set; it must be 'stop', 'park' or 'drop'")
    policy = check_choice("FAILURE_POLICY", environ["FAILURE_POLICY"], ("stop", "park", "drop"))
    if policy != "park":
        create = FailurePolicy.stop if policy == "stop" else FailurePolicy.drop
        return create(is_outage=is_outage)
    lot = read_lot_from_environment(environ)
    if lot is None:
        missing = [name for name in ("PARKING_TABLE", "PARKING_CONSUMER") if not environ.get(name)]
        raise SettingsError(f"{' and '.join(missing)} must be set when FAILURE_POLICY is 'park'")
    return _PolicyByClass({Exception: FailurePolicy.park(lot, is_outage=is_outage)})


def build_policies(on_failure: OnFailure | None, error_messages: bool = True) -> Policies:
    """Build a consumer's failure policies from its ``on_failure`` setting.

    If the environment variables name a parking lot, the consumer reads that lot even if no policy
    parks records. Otherwise, new records could overtake records that are still parked.
    """
    on_failure = on_failure if on_failure is not None else FailurePolicy.stop()
    policies = Policies(on_failure, error_messages=error_messages)
    if policies.lot is None and "PARKING_TABLE" in os.environ:
        policies.lot = read_lot_from_environment(os.environ)
    return policies


def read_lot_from_environment(environ: Mapping[str, str]) -> ParkingLot | None:
    """Return the parking lot given by ``PARKING_TABLE`` and ``PARKING_CONSUMER``.

    Return None if either variable is unset. ``KeyedConsumer`` sets both. A function must keep
    reading its lot even if its policy no longer parks records. Otherwise, new records would
    overtake the records that are still parked.
    """
    # Imported here so that only functions that park records load the parking code.
    from shardlane.parking.lot import ParkingLot

    table, consumer = environ.get("PARKING_TABLE"), environ.get("PARKING_CONSUMER")
    if not (table and consumer):
        return None
    return ParkingLot(table=table, consumer=consumer, max_parked_keys=read_max_parked_keys(environ))


def read_max_parked_keys(environ: Mapping[str, str]) -> int | None:
    """Return the value of ``MAX_PARKED_KEYS``, or None if it is unset or empty."""
    text = environ.get("MAX_PARKED_KEYS", "").strip()
    if not text:
        return None
    is_number = text.isdecimal() and len(text) < 20
    return check_integer("MAX_PARKED_KEYS", int(text) if is_number else text, 1)
