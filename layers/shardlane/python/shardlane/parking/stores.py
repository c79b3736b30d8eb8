"""The public import path of the store interface and of the in-memory store for tests.

DynamoDB is the only production store. The commands cannot read another store, and the notes of
Lambda deliveries and a worker's lease checks rely on more than this interface describes.
"""

from shardlane.parking.contract import (
    MAX_LOOKUP_KEYS,
    MAX_TRANSACTION_BYTES,
    MOST_BEHIND,
    Behind,
    First,
    OwnerCheck,
    ParkingStore,
)
from shardlane.parking.keys import UNTRIED, Hint, ParkedKey, Tries, key_hash
from shardlane.parking.memory_store import MemoryParkingStore
from shardlane.parking.records import Parked

__all__ = [
    "MAX_LOOKUP_KEYS",
    "MAX_TRANSACTION_BYTES",
    "MOST_BEHIND",
    "UNTRIED",
    "Behind",
    "First",
    "Hint",
    "MemoryParkingStore",
    "OwnerCheck",
    "Parked",
    "ParkedKey",
    "ParkingStore",
    "Tries",
    "key_hash",
]
