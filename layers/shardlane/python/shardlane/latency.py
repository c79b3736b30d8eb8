"""Deprecated import path of ``shardlane.measurement.latency``."""

from shardlane.deprecation import warn_deprecated
from shardlane.measurement.latency import *  # noqa: F403

warn_deprecated(__name__, "shardlane.measurement.latency")
