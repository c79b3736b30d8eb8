"""Writes records to a stream, in order for each partition key."""

from __future__ import annotations

from shardlane.consumer.producer import Acknowledged, Outgoing, Producer, Report, Unsent

__all__ = ["Acknowledged", "Outgoing", "Producer", "Report", "Unsent"]
