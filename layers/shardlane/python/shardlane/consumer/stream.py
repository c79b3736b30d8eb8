"""Temporary re-exports."""

# ruff: noqa
from shardlane.consumer.position import *
from shardlane.consumer.lineage import *
from shardlane.consumer.control_plane import *
from shardlane.consumer.shard_sync import *
