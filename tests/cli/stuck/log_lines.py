"""Produces the lines of a function's log that ``shardlane stuck`` reads."""

from __future__ import annotations

import json
import logging


class Lines(logging.Handler):
    """Collects the processor's log records, and formats them as text or as JSON."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(record)

    def as_text(self) -> list[str]:
        return [
            f"[WARNING]\t2026-11-30T08:00:00.000Z\t7a3c\t{r.getMessage()}" for r in self.records
        ]

    def as_json(self) -> list[str]:
        return [
            json.dumps(
                {"level": "WARNING", "message": r.getMessage(), "shardlane": vars(r)["shardlane"]}
            )
            for r in self.records
        ]


REQUEST = "4725a167-0000-5731-99c2-c3d0e3dfd770"


def platform(kind="report", **record):
    """Return one of Lambda's platform events in the JSON log format."""
    return json.dumps({"type": f"platform.{kind}", "record": {"requestId": REQUEST, **record}})
