"""Temporary re-exports."""

# ruff: noqa
from shardlane.consumer.leases.coordinator import *
