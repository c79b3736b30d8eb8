"""Shortens a failing history to the events that it needs in order to fail."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, TypeVar

History = TypeVar("History", bound=Any)


def shrunk(history: History, breaks: Callable[[History], bool], tries: int = 150) -> History:
    """Remove ever smaller groups of events for as long as ``breaks`` remains true."""
    piece = max(1, len(history.events) // 2)
    while piece:
        at = 0
        while at < len(history.events) and tries > 0:
            tries -= 1
            shorter = replace(history, events=history.events[:at] + history.events[at + piece :])
            if breaks(shorter):
                history = shorter
            else:
                at += piece
        piece //= 2
    return history
