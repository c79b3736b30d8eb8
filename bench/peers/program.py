"""Runs a reader as a process, and records when each line of its output arrives."""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench.peers.candidates import ROOT
from bench.peers.servers import environment
from bench.peers.usage import cpu_s

_CHUNK = 1 << 20
_ERRORS_SHOWN = 2_000
_LEAST_CPU_S = 0.01
"""The resolution of the kernel's CPU time accounting."""


class Program:
    """A process that starts immediately. ``close`` kills it if it is still running."""

    def __init__(self, command: Sequence[str | Path]) -> None:
        self._open = contextlib.ExitStack()
        self._errors = self._open.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        self.started_s = time.perf_counter()
        self._process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            # Start a new process group but not a new session. Linux can divide CPU time by session,
            # so a new session would change the reader's CPU share and skew the results.
            process_group=0,
        )
        self._chunks: list[tuple[float, bytes]] = []
        self._cpu_at_first_s = self._cpu_s = 0.0
        self._lines = 0
        self._ended = False
        self._more = threading.Condition()
        self._reading = threading.Thread(target=self._collect_stdout, daemon=True)
        self._reading.start()

    @property
    def process_id(self) -> int:
        return self._process.pid

    def _collect_stdout(self) -> None:
        assert self._process.stdout is not None
        while chunk := os.read(self._process.stdout.fileno(), _CHUNK):
            if not self._chunks:
                self._cpu_at_first_s = cpu_s(self._process.pid)
            with self._more:
                self._chunks.append((time.perf_counter(), chunk))
                self._lines += chunk.count(b"\n")
                self._more.notify_all()
        with self._more:
            self._ended = True
            self._more.notify_all()

    def wait_for_lines(self, count: int, patience_s: float) -> None:
        """Waits for ``count`` lines of output.

        Raises ``RuntimeError`` unless ``count`` lines arrive within ``patience_s``.
        """
        with self._more:
            self._more.wait_for(lambda: self._lines >= count or self._ended, patience_s)
            if self._lines < count:
                raise RuntimeError(f"printed {self._lines} of {count} lines: {self.errors()}")

    def wait(self, patience_s: float) -> None:
        """Waits for the process to exit. Raises ``RuntimeError`` if it fails or times out."""
        cpu_before_s = _read_children_cpu_s()
        try:
            code = self._process.wait(patience_s)
        except subprocess.TimeoutExpired:
            raise RuntimeError(
                f"did not end within {patience_s:g} s, after {self._lines} lines: {self.errors()}"
            ) from None
        self._cpu_s = _read_children_cpu_s() - cpu_before_s
        self._reading.join()
        if code:
            raise RuntimeError(f"ended with {code} after {self._lines} lines: {self.errors()}")

    def runs_on_for(self, seconds: float) -> None:
        """Waits for ``seconds``. Raises ``RuntimeError`` if the process exits during that time."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            code = self._process.wait(seconds)
            raise RuntimeError(f"ended with {code}: {self.errors()}")

    def end_input(self) -> None:
        """Closes standard input, which tells the reader to stop."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    def lines(self) -> list[str]:
        return b"".join(chunk for _, chunk in self._chunks).decode().splitlines()

    def reading_s(self) -> float:
        """Returns the time from the first line of output to the last."""
        return self._chunks[-1][0] - self._chunks[0][0] if self._chunks else 0.0

    def lines_per_s(self) -> float:
        """Returns the rate of lines after the first chunk of output. Raises ``RuntimeError`` if
        there was only one chunk."""
        if len(self._chunks) < 2:
            raise RuntimeError(f"printed its {self._lines} lines at once: put more records")
        return self._count_later_lines() / self.reading_s()

    def lines_per_cpu_s(self) -> float:
        """Returns the lines per CPU second from the first chunk until the exit. Unlike
        ``lines_per_s``, this is comparable on a busy machine."""
        return self._count_later_lines() / max(self._cpu_s - self._cpu_at_first_s, _LEAST_CPU_S)

    def _count_later_lines(self) -> int:
        return self._lines - self._chunks[0][1].count(b"\n")

    def first_line_s(self) -> float:
        """Returns the time from the start of the process to its first line."""
        return self._chunks[0][0] - self.started_s if self._chunks else 0.0

    def errors(self) -> str:
        """Returns the end of the process's standard error output."""
        size = os.fstat(self._errors.fileno()).st_size
        tail = os.pread(self._errors.fileno(), _ERRORS_SHOWN, max(0, size - _ERRORS_SHOWN))
        return tail.decode(errors="replace").strip() or "and said nothing"

    def close(self) -> None:
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._reading.join()
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()
        self._open.close()


def _read_children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@contextlib.contextmanager
def running(program: Program) -> Iterator[Program]:
    """Closes the program when the block exits."""
    try:
        yield program
    finally:
        program.close()
