"""Deprecated parts of the ``shardlane`` package. Only programs that use them import this module."""

from __future__ import annotations
