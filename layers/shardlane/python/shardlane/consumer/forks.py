"""Keeps the worker's signal handlers out of the child processes of a record handler.

A forked child inherits the signal handlers, and the socket through which they wake the event loop.
``child.terminate()`` would then stop the worker, and the child would keep running.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_SIGNALS = {
    getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGUSR1") if hasattr(signal, name)
}
_in_worker = ContextVar("shardlane_in_worker", default=False)
_mask: ContextVar[set[int]] = ContextVar("shardlane_signal_mask")


@contextmanager
def default_signals_in_children() -> Iterator[None]:
    """Apply to the forks of all tasks and threads that inherit the current context."""
    before = _in_worker.get()
    _in_worker.set(True)
    try:
        yield
    finally:
        _in_worker.set(before)


def _before_fork() -> None:
    if _in_worker.get():  # A signal must wait until the child has reset its handlers.
        _mask.set(signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS))


def _unblock() -> None:
    if _in_worker.get():
        signal.pthread_sigmask(signal.SIG_SETMASK, _mask.get())


def _in_child() -> None:
    if not _in_worker.get():
        return
    signal.set_wakeup_fd(-1)
    for number in _SIGNALS:
        if callable(signal.getsignal(number)):
            is_interrupt = number == signal.SIGINT
            signal.signal(number, signal.default_int_handler if is_interrupt else signal.SIG_DFL)
    _unblock()
    _in_worker.set(False)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_unblock, after_in_child=_in_child)
