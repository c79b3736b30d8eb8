"""Deprecated parts of the ``shardlane`` package. Only programs that use them import this module."""

from __future__ import annotations

from shardlane.support.deprecation import moved_names

policy_attribute = moved_names(
    "shardlane.policy",
    {
        "failure_policy": "shardlane:failure_policy",
        "MOST_REASON_CHARACTERS": "shardlane.support.tracebacks:MAX_REASON_CHARACTERS",
    },
)
