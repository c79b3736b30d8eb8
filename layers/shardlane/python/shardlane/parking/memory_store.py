"""Deprecated import path of ``shardlane.parking.stores.MemoryParkingStore``."""

from shardlane.deprecation import warn_deprecated
from shardlane.parking.stores import MemoryParkingStore as MemoryParkingStore

warn_deprecated(__name__, "shardlane.parking.stores")
