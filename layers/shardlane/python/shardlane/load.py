"""Deprecated import path of ``shardlane.measurement.load``."""

from shardlane.measurement.load import *  # noqa: F403
