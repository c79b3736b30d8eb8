"""Deprecated import paths. Use ``shardlane_lab.aws``."""
