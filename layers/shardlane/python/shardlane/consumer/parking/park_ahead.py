"""Parks queued records of already parked keys while their lane waits for another parking write.

The writes share a transaction. If each record took its own round trip, a lane with many parked keys
would have no time left for its other keys.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import islice, takewhile

from shardlane.consumer.channel.held_record import snapshot
from shardlane.consumer.channel.progress import Delivery
from shardlane.consumer.parking.order_keys import can_park_under_order_key
from shardlane.consumer.parking.redrive import Redriver
from shardlane.errors import ParkingError
from shardlane.parking.contract import MOST_BEHIND
from shardlane.parking.lot import Settled
from shardlane.record import Record

_MAX_KEYS_PARKED_AHEAD = 24


@asynccontextmanager
async def park_ahead_during(
    upcoming: Sequence[Delivery],
    redriver: Redriver,
    park_behind: Callable[[Sequence[Record]], Settled],
) -> AsyncIterator[None]:
    """While the block runs, park those ``upcoming`` records whose keys are already parked.

    ``upcoming`` comes from ``Channel.find_waiting_records_of_other_keys``. The records' lane must
    wait until the block ends.
    """
    client, by_key = redriver.client, dict[str, list[Delivery]]()
    if client.opened is not None and client.opened.blocking:
        for delivery in upcoming:
            if not delivery.parked and delivery.order_key in client.keys:
                by_key.setdefault(delivery.order_key, []).append(delivery)

    async def park(key: str, deliveries: Sequence[Delivery]) -> None:
        # Ignore table errors. Each record is then parked later, when its lane reaches it.
        with suppress(ParkingError):
            if redriver.is_finishing_key(key) or await redriver.may_redrive_delete_records(key):
                return
            deliveries = list(
                takewhile(lambda delivery: can_park_under_order_key(client, delivery), deliveries)
            )
            if deliveries and not deliveries[0].shard.halted:
                records = [snapshot(delivery) for delivery in deliveries[:MOST_BEHIND]]
                settled = await client.call_for(deliveries[0].shard, park_behind, records)
                for index in settled.indexes:
                    deliveries[index].parked = True

    writes = asyncio.gather(
        *(park(*group) for group in islice(by_key.items(), _MAX_KEYS_PARKED_AHEAD))
    )
    try:
        yield
    except asyncio.CancelledError:
        writes.cancel()
        raise
    finally:
        await writes
