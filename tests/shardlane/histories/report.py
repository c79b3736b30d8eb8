"""Formats breaches of the delivery contract for debugging."""

from __future__ import annotations

from tests.shardlane.histories.history import History
from tests.shardlane.histories.world import play
from tests.support.shrink import shrunk


def breach_of(history: History) -> str | None:
    """Return a report on the history's breaches, or None if it has none.

    The report contains a minimized history and its trace.
    """
    if not play(history).breaches:
        return None
    shortest = shrunk(history, lambda each: bool(play(each).breaches))
    played = play(shortest)
    return "\n".join([*played.breaches, str(shortest), "trace:", *played.trace])
