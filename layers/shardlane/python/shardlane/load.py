"""Deprecated import path of ``shardlane.measurement.load``."""

from shardlane.deprecation import warn_deprecated
from shardlane.measurement.load import *  # noqa: F403

warn_deprecated(__name__, "shardlane.measurement.load")
