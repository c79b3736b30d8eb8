"""Deprecated import path of ``shardlane.measurement.latency``."""

from shardlane.measurement.latency import *  # noqa: F403
