"""Processes one Lambda batch. ``runner.Runner.run_batch`` shows the path of a record."""

from shardlane.outcome import BatchOutcome

__all__ = ["BatchOutcome"]
