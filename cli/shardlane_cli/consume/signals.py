"""The signals that control ``shardlane consume``, and the immediate exit after a second one."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import threading
from collections.abc import Iterator
from typing import NoReturn

from shardlane.consumer import Subscription
from shardlane_cli.consume.output import print_message

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


@contextlib.contextmanager
def handle_signals(subscription: Subscription, redrive: asyncio.Event) -> Iterator[None]:
    """Installs signal handlers that stop the worker or request a redrive, until the block ends.

    The handlers are installed with ``signal.signal``. Unlike asyncio's signal handlers, they work
    on Windows and while the event loop is blocked.
    """
    loop, pid, is_stopping = asyncio.get_running_loop(), os.getpid(), False

    def stop() -> None:
        subscription.stop()
        print_message(
            "stopping after running handlers finish; send the signal again to exit immediately"
        )

    def handle(signal_number: int, _: object) -> None:
        nonlocal is_stopping
        # In a child process that the application has forked, use the signal's default action.
        if os.getpid() != pid:
            signal.signal(signal_number, signal.SIG_DFL)
            signal.raise_signal(signal_number)
        elif signal_number not in STOP_SIGNALS:
            loop.call_soon_threadsafe(redrive.set)
        elif is_stopping:
            exit_now(130, "exiting without waiting for running handlers")
        else:
            is_stopping = True
            loop.call_soon_threadsafe(stop)

    numbers = (*STOP_SIGNALS, signal.SIGUSR1) if hasattr(signal, "SIGUSR1") else STOP_SIGNALS
    previous = {number: signal.signal(number, handle) for number in numbers}
    try:
        yield
    finally:
        for number, signal_handler in previous.items():
            signal.signal(number, signal.SIG_DFL if signal_handler is None else signal_handler)


def exit_now(status: int, message: str) -> NoReturn:
    """Prints the message and ends the process immediately.

    A normal exit would cancel the running handlers and wait for their threads.
    """
    try:
        # The timer ends the process even if printing blocks.
        threading.Timer(1, os._exit, [status]).start()
        print_message(message)
        sys.stdout.flush()
    finally:
        os._exit(status)
