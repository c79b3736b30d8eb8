"""Measures a process's CPU time and memory, and the machine's load."""

from __future__ import annotations

import os

import psutil


def cpu_s(process_id: int) -> float:
    """Returns the process's user and system CPU time in seconds."""
    times = psutil.Process(process_id).cpu_times()
    return times.user + times.system


def resident_mib(process_id: int) -> float:
    resident_bytes = psutil.Process(process_id).memory_info().rss
    if not resident_bytes:
        raise RuntimeError(f"the process {process_id} has ended")
    return resident_bytes / 2**20


def load() -> str:
    """Describes the one-minute load average and the number of cores."""
    return f"load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores"
