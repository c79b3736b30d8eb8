"""Runs ``shardlane consume`` in a separate process, and reads its output and handled records."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from shardlane_lab.experiment.process import local_environment

PATIENCE_S = 120.0
"""The timeout for steps that finish immediately on an idle machine."""


@dataclass(frozen=True, slots=True)
class Handled:
    """A handler call."""

    by: str
    data: str
    key: str
    shard_id: str
    at_s: float
    """The time on the machine's monotonic clock, which all processes share."""


@dataclass(frozen=True, slots=True)
class Exit:
    status: int
    within_s: float
    """The time that the test waited for the process to exit."""
    said: str
    """The standard error of the process."""


class ConsumerProcess:
    """A worker process that starts on construction and runs until ``stop`` or ``kill``."""

    def __init__(
        self,
        name: str,
        folder: Path,
        variables: Mapping[str, str],
        stream: str,
        *arguments: str,
        handler: str = "note",
        log_level: str = "info",
    ) -> None:
        self.name = name
        self._file = folder / f"{name}.handled"
        self._errors = folder / f"{name}.err"
        self._out = folder / f"{name}.out"
        command = [sys.executable, "-m", "shardlane_cli.main", "consume", stream]
        command += ["--handler", f"tests.shardlane.consumer.processes.handlers:{handler}"]
        command += ["--log-level", log_level, *arguments]
        environment = local_environment({**variables, "HANDLED_FILE": str(self._file)})
        with self._errors.open("w") as errors, self._out.open("w") as out:
            self._process = subprocess.Popen(command, env=environment, stdout=out, stderr=errors)

    @property
    def handled(self) -> list[Handled]:
        if not self._file.exists():
            return []
        found = []
        for line in self._file.read_text().split("\n")[:-1]:  # The last line may be incomplete.
            data, key, shard_id, ns = line.split(" ")
            found.append(Handled(self.name, data, key, shard_id, int(ns) / 1e9))
        return found

    @property
    def said(self) -> str:
        return self._errors.read_text()

    @property
    def printed(self) -> str:
        return self._out.read_text()

    def is_worker(self, owner: str) -> bool:
        """Whether a lease's owner is this process."""
        return owner.split("/")[2] == str(self._process.pid)

    def send(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> Exit:
        self._process.send_signal(number)
        return self.ended()

    def ended(self) -> Exit:
        began_s = time.monotonic()
        status = self._process.wait(PATIENCE_S)
        return Exit(status, time.monotonic() - began_s, self.said)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def until(self, condition: Callable[[], bool], what: str, within_s: float = PATIENCE_S) -> None:
        """Wait for the condition. On a timeout or an exit, fail with the standard error."""
        until_s = time.monotonic() + within_s
        while not condition():
            assert self._process.poll() is None, f"{self.name} has ended: {self.said}"
            assert time.monotonic() < until_s, f"{self.name}: no {what}; it said: {self.said}"
            time.sleep(0.05)

    def until_handled(self, count: int, within_s: float = PATIENCE_S) -> None:
        self.until(lambda: len(self.handled) >= count, f"{count} records", within_s)


def first_handlings(handled: Iterable[Handled]) -> dict[str, list[int]]:
    """Return each key's record numbers in the order in which they were first handled."""
    seen: set[str] = set()
    found: dict[str, list[int]] = defaultdict(list)
    for each in sorted(handled, key=lambda each: each.at_s):
        if each.data not in seen:
            seen.add(each.data)
            found[each.key].append(int(each.data))
    return found
