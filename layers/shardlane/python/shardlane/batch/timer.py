"""Interrupts a handler on the main thread when the invocation is about to time out."""

from __future__ import annotations

import signal
import threading
from types import FrameType
from typing import Self

_MIN_DELAY_S = 0.001
"""``setitimer`` treats a delay of zero as a cancellation."""


class HandlerInterrupted(BaseException):
    """Raised inside the handler. It is not an ``Exception``, so retry loops do not catch it."""


class Timer:
    """Raises ``HandlerInterrupted`` after a delay, but only while ``in_handler`` is set.

    It uses ``SIGALRM`` if the application does not. Otherwise a helper thread sends ``SIGURG``,
    which is ignored by default. It does nothing if both are in use, on Windows, or outside the main
    thread, where Python cannot handle signals.
    """

    def __init__(self, delay_s: float | None, repeat_s: float) -> None:
        """``SIGALRM`` repeats every ``repeat_s``, in case the handler's cleanup hangs too."""
        self.in_handler = False
        self.interruption: HandlerInterrupted | None = None
        """Set once a handler was interrupted, even if it suppressed the exception."""
        self._delay_s = delay_s
        self._repeat_s = repeat_s
        self._signal: int | None = None
        self._thread: threading.Timer | None = None

    def __enter__(self) -> Self:
        on_main_thread = threading.current_thread() is threading.main_thread()
        if self._delay_s is None or not on_main_thread or not hasattr(signal, "setitimer"):
            return self
        delay_s = max(self._delay_s, _MIN_DELAY_S)
        if not signal.getitimer(signal.ITIMER_REAL)[0] and self._claim(signal.SIGALRM):
            signal.setitimer(signal.ITIMER_REAL, delay_s, max(self._repeat_s, _MIN_DELAY_S))
        elif self._claim(signal.SIGURG):
            target = (threading.get_ident(), signal.SIGURG)
            self._thread = threading.Timer(delay_s, signal.pthread_kill, target)
            self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.in_handler = False
        if self._signal is None:
            return
        if self._thread is not None:
            self._thread.cancel()
            self._thread.join()
        elif signal.getitimer(signal.ITIMER_REAL)[1] or self._is_installed():
            # An alarm that the handler set has no interval, and is left running.
            signal.setitimer(signal.ITIMER_REAL, 0)
        if self._is_installed():
            signal.signal(self._signal, signal.SIG_DFL)

    def _claim(self, number: int) -> bool:
        if signal.getsignal(number) is not signal.SIG_DFL:
            return False
        self._signal = number
        signal.signal(number, self._interrupt)
        return True

    def _is_installed(self) -> bool:
        return self._signal is not None and signal.getsignal(self._signal) == self._interrupt

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        if self.in_handler:
            interruption = HandlerInterrupted("the invocation is about to time out")
            self.interruption = self.interruption or interruption
            raise interruption
