"""Creates and checks the DynamoDB lease table at startup. Every function blocks."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Mapping
from typing import Any

from shardlane.consumer.errors import LeaseTableError

_log = logging.getLogger("shardlane.consumer.leases.dynamodb")

ACTIVE_WITHIN_S = 120
_POLL_INTERVAL_S = 1.0
_USABLE = ("ACTIVE", "UPDATING")
"""A table serves requests while its capacity, billing mode or indexes change."""
_PARKING_WRITE_UNITS = 140
"""One shard makes up to about 70 parking transactions per second, at 2 units for each check."""


def usable_table(client: Any, name: str, *, create: bool) -> Mapping[str, Any]:
    """Return the table's description as soon as it serves requests."""
    status = "missing"
    for attempt in range(ACTIVE_WITHIN_S):
        try:
            table: Mapping[str, Any] = client.describe_table(TableName=name)["Table"]
        except client.exceptions.ResourceNotFoundException as error:
            if not create:
                raise LeaseTableError(
                    f"the lease table {name} does not exist: create it, or pass create=True"
                ) from error
            if attempt == 0:  # DescribeTable may not find a table that was just created.
                _create(client, name)
                continue
        else:
            if (status := table["TableStatus"]) in _USABLE:
                return table
        time.sleep(_POLL_INTERVAL_S)
    raise LeaseTableError(f"the lease table {name} is still {status} after {ACTIVE_WITHIN_S} s")


def warn_of_low_capacity(name: str, table: Mapping[str, Any], leases: int) -> None:
    """An on-demand table reports no write units. Older KCL versions provisioned only 10."""
    units = table.get("ProvisionedThroughput", {}).get("WriteCapacityUnits", 0)
    if 0 < units < leases + _PARKING_WRITE_UNITS:
        _log.warning(
            "the lease table %s has only %d provisioned write units. Each busy shard uses 1 per "
            "second and each parking transaction uses 2, and throttled renewals lose leases. "
            "Switch the table to on-demand capacity",
            name,
            units,
        )


def _create(client: Any, name: str) -> None:
    with contextlib.suppress(client.exceptions.ResourceInUseException):  # Another worker did.
        client.create_table(
            TableName=name,
            KeySchema=[{"AttributeName": "leaseKey", "KeyType": "HASH"}],
            AttributeDefinitions=[{"AttributeName": "leaseKey", "AttributeType": "S"}],
            BillingMode="PAY_PER_REQUEST",
        )
        _log.info("created the lease table %s", name)
