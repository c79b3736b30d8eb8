"""Formats a breach of the delivery contract for debugging."""

from __future__ import annotations

from tests.shardlane.consumer.sim.history import History
from tests.shardlane.consumer.sim.world import play
from tests.support.shrink import shrunk


def breach_of(history: History) -> str | None:
    """Return a report on the history's breach, or None if it has none.

    The report contains a minimized history and its trace.
    """
    if play(history).breach is None:
        return None
    shortest = shrunk(history, lambda each: play(each).breach is not None)
    result = play(shortest)
    lines = [f"breach: {result.breach}", str(shortest), "trace:", *result.trace]
    return "\n".join(lines)
