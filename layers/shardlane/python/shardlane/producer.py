"""Deprecated import path: import these names from ``shardlane.consumer``."""

from __future__ import annotations

from shardlane.consumer.producer import Acknowledged, Outgoing, Producer, Report, Unsent
from shardlane.deprecation import warn_deprecated

__all__ = ["Acknowledged", "Outgoing", "Producer", "Report", "Unsent"]

warn_deprecated("shardlane.producer", "shardlane.consumer")
