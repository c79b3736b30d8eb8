"""How long a consumer can be paused before it loses records."""

from __future__ import annotations

from dataclasses import dataclass

MAX_WINDOW_MIN = 1_440
"""The longest window of a CloudWatch alarm whose period is less than an hour."""
MAX_WINDOW_HOURS = 168
"""The longest window of any CloudWatch alarm."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    max_record_age_s: int | None
    retention_hours: int | None
    """The stream's retention period, or ``None`` if the app does not define the stream."""

    def limit_s(self, assumed_retention_hours: int) -> int:
        retention_s = (self.retention_hours or assumed_retention_hours) * 3_600
        return min(retention_s, self.max_record_age_s or retention_s)

    def alarm_after_min(self, assumed_retention_hours: int) -> int:
        """Returns the minutes after which a pause fires its alarm.

        This is half of the time until records are lost, rounded down to a window that CloudWatch
        can evaluate.
        """
        minutes = max(1, self.limit_s(assumed_retention_hours) // 120)
        return minutes if minutes <= MAX_WINDOW_MIN else 60 * min(minutes // 60, MAX_WINDOW_HOURS)

    def describe_limit(self, assumed_retention_hours: int) -> str:
        limit_s = self.limit_s(assumed_retention_hours)
        if limit_s == self.max_record_age_s:
            return describe_age_limit(limit_s)
        caveat = "" if self.retention_hours else " (taken from the alarms' retention setting)"
        return f"Records expire after the stream's retention period of {in_words(limit_s)}{caveat}."


def describe_age_limit(age_s: int) -> str:
    return f"Lambda discards records at the mapping's maximum record age of {in_words(age_s)}."


def in_words(seconds: int) -> str:
    units = ((3_600, "hour"), (60, "minute"), (1, "second"))
    count, unit = next((seconds // size, unit) for size, unit in units if seconds % size == 0)
    return f"{count} {unit}{'' if count == 1 else 's'}"
