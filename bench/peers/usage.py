"""What a process has used, and how busy the machine is."""

from __future__ import annotations

import os

import psutil


def cpu_s(process_id: int) -> float:
    """Seconds of processor time so far, in user mode and in the kernel."""
    times = psutil.Process(process_id).cpu_times()
    return times.user + times.system


def resident_mib(process_id: int) -> float:
    resident = psutil.Process(process_id).memory_info().rss
    if not resident:
        raise RuntimeError(f"the process {process_id} has ended")
    return resident / 2**20


def load() -> str:
    """Running processes, on average over a minute, and the processors there are."""
    return f"load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores"
