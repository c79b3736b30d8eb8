"""Reports the progress of a resend on standard error."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable

from shardlane_cli.common.terminal import Progress, format_duration, pluralize

REFRESH_INTERVAL_S = 1.0


class ResendProgress:
    """Shows how many messages and records a resend has sent."""

    def __init__(self, expected_messages: int) -> None:
        self._expected_messages = expected_messages
        self._message_number = self._sent = self._failed = 0
        self._progress = Progress()

    def start_message(self) -> None:
        self._message_number += 1

    def show(self, suffix: str = "") -> None:
        # SQS's count is approximate, and further messages can arrive during the resend.
        total = max(self._expected_messages, self._message_number)
        counts = f"{pluralize(self._sent, 'record')} sent, {self._failed:,} failed"
        text = f"Message {self._message_number:,} of {total:,}: {counts}{suffix}"
        try:
            self._progress.update(text)
        except OSError:
            # The resend continues without its progress. Standard error is redirected so that
            # Python does not retry the failed write when it exits.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())

    def track(self, send: Callable[[], str]) -> str:
        """Calls ``send`` and returns its result, which is the reason for a failure or is empty.

        An invocation can hang until the function's timeout, so a thread shows the time spent
        waiting. That thread ends before this method returns, because ``Progress`` cannot be updated
        while another thread prints.
        """
        self.show()
        has_ended, has_failed = threading.Event(), True
        thread = threading.Thread(target=self._show_wait, args=(has_ended,), daemon=True)
        thread.start()
        try:
            reason = send()
            has_failed = bool(reason)
            return reason
        finally:
            has_ended.set()
            thread.join()
            self._sent += 1
            self._failed += has_failed

    def erase(self) -> None:
        """Removes the progress line from a terminal."""
        print(end="")  # Any output erases the line.

    def _show_wait(self, has_ended: threading.Event) -> None:
        started_s = time.monotonic()
        while not has_ended.wait(REFRESH_INTERVAL_S):
            self.show(f"; no response for {format_duration(1000 * (time.monotonic() - started_s))}")
