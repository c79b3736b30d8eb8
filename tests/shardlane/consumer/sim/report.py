"""What a breach looks like to whoever has to find its cause."""

from __future__ import annotations

from tests.shardlane.consumer.sim.history import History
from tests.shardlane.consumer.sim.world import play
from tests.support.shrink import shrunk


def breach_of(history: History) -> str | None:
    """The breach, with the shortest history that still has one and what led to it; None if the
    contract is kept."""
    if play(history).breach is None:
        return None
    shortest = shrunk(history, lambda each: play(each).breach is not None)
    result = play(shortest)
    lines = [f"breach: {result.breach}", str(shortest), "trace:", *result.trace]
    return "\n".join(lines)
