"""Selects, holds and reads the parked keys of a redrive, for ``handling/redrive.py``."""

from shardlane.parking.events import redrive_event

__all__ = ["redrive_event"]
