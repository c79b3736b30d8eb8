"""The output of the benchmark's Python readers, which print and count each record."""

from __future__ import annotations

import os
import threading
import time
from collections import deque

_FLUSH_S = 0.02


class Printed:
    """Prints a line for each record within 20 ms, and counts distinct records. It is
    thread-safe."""

    def __init__(self, count: int, *, timed: bool = False) -> None:
        """With ``timed``, each line ends with the time of receipt in epoch milliseconds."""
        self._count = count
        self._timed = timed
        self._seen: set[str] = set()
        self._held: deque[str] = deque()
        self._lock = threading.Lock()
        threading.Thread(target=self._flush_for_ever, daemon=True).start()

    def record(self, sequence_number: str, key: str) -> bool:
        """Queues a record's line, and returns whether ``count`` distinct records have been seen."""
        timestamp = f" {time.time() * 1000:.3f}" if self._timed else ""
        # This takes no lock, because contention for it would dominate the measurement.
        self._held.append(f"{sequence_number} {key}{timestamp}\n")
        self._seen.add(sequence_number)
        return len(self._seen) >= self._count

    def flush(self) -> None:
        with self._lock:
            data = "".join([self._held.popleft() for _ in range(len(self._held))]).encode()
            while data:
                data = data[os.write(1, data) :]

    def _flush_for_ever(self) -> None:
        while True:
            time.sleep(_FLUSH_S)
            self.flush()
