"""Removes what Python lacks on Windows. A process loads this file if PYTHONPATH has its folder."""

import asyncio
import importlib
import signal
import sys

# These modules choose their implementation by platform, so they must load before the removal.
for name in ("concurrent.futures.thread", "multiprocessing.connection", "random", "uuid"):
    importlib.import_module(name)

WINDOWS_SIGNALS = {"SIGABRT", "SIGFPE", "SIGILL", "SIGINT", "SIGSEGV", "SIGTERM"}
UNIX_ONLY = {
    "os": "fork register_at_fork killpg setsid getpgid getuid geteuid fchmod chown fdatasync "
    "getloadavg sched_getaffinity sysconf pread pwrite set_blocking O_DIRECTORY O_NOFOLLOW",
    "select": "poll epoll kqueue",
    "signal": "alarm getitimer setitimer pause pthread_kill pthread_sigmask siginterrupt "
    + " ".join(set(signal.Signals.__members__) - WINDOWS_SIGNALS),
    "socket": "MSG_DONTWAIT SO_REUSEPORT",
    "time": "clock_gettime pthread_getcpuclockid tzset",
}
for module, names in UNIX_ONLY.items():
    for name in names.split():
        vars(importlib.import_module(module)).pop(name, None)
sys.modules.update(dict.fromkeys(("fcntl", "grp", "pwd", "resource", "termios")))
for name in ("add_signal_handler", "remove_signal_handler", "add_reader", "add_writer"):
    setattr(asyncio.SelectorEventLoop, name, getattr(asyncio.AbstractEventLoop, name))
