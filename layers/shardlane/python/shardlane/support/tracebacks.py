"""Turns a handler's exception into text of bounded size for logs and the parking table.

Loggers receive only this text and never the exception object, because the exception's message may
quote the record's payload.
"""

from __future__ import annotations

import gc
import linecache
import re
import sys
import threading
from contextlib import suppress
from itertools import takewhile
from math import inf
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import Any, NamedTuple

from shardlane.errors import HandlerTimeout

MAX_REASON_CHARACTERS = 300
MAX_TRACEBACK_BYTES = 4_000
NO_KEY_NOTE = "if such records have no key, make the key function return a constant for them"
_MAX_MESSAGE_CHARACTERS = 10_000
_MAX_EXCEPTIONS = 5
_MAX_VALIDATION_ERRORS = 3
_MAX_FRAMES = 20
_GC_DISABLE_LOCK = threading.Lock()
_SIGNAL_HANDLER_MODULE = "shardlane.batch.deadline.timer"
_HANDLER_CALLER_MODULES = (
    "shardlane.handling.calls",
    "shardlane.batch.calls.executors",
    "shardlane.consumer.supervision.gate",
)

# These patterns match the input data that Pydantic and SQLAlchemy quote in error messages. The data
# is removed from every exception's message, because applications copy those messages into their own
# exceptions.
_PYDANTIC_INPUT_PATTERN = r"(?s), input_value=.*?(?:(?=, input_type=\w+\])|\Z)"
_SQLALCHEMY_PARAMETERS_PATTERN = r"\[parameters: .*"


class ErrorText(NamedTuple):
    """The description of an earlier attempt's error, which is kept in place of the exception.

    An exception keeps its call's variables alive, including connections and the locks that they
    hold. A record's exception must therefore be released before its retry starts.
    """

    reason: str
    unredacted_reason: str
    """The reason with the exception's message. It is only compared, and never logged or stored."""
    traceback: str
    is_outage: bool


def reason_of(error: BaseException, *, messages: bool = True) -> str:
    """Return one line with the exception's class and, if ``messages`` is true, its message."""
    name = type(error).__name__
    text = _format_message(error) if messages else ""
    if text and _has_note(error, NO_KEY_NOTE):
        text = f"{to_one_line(text, MAX_REASON_CHARACTERS // 2)} ({NO_KEY_NOTE})"
    return to_one_line(f"{name}: {text}" if text else name)


def add_missing_key_note(error: Exception) -> None:
    """Add a hint about records without a key to an error raised by the ``key`` function.

    The hint is attached with ``add_note`` rather than by wrapping the error, because the error's
    class determines the failure policy.
    """
    if not _has_note(error, NO_KEY_NOTE):
        # An immutable exception rejects add_note(), and is left unchanged.
        with suppress(AttributeError, TypeError):
            error.add_note(NO_KEY_NOTE)


def _has_note(error: BaseException, note: str) -> bool:
    notes = vars(error).get("__notes__")
    return isinstance(notes, list) and note in notes


def to_one_line(value: object, max_characters: int = MAX_REASON_CHARACTERS) -> str:
    """Convert any value to one short line of printable text that can be stored in DynamoDB."""
    try:
        text = str(value)[:_MAX_MESSAGE_CHARACTERS]
    except Exception as error:  # A broken __str__ must not prevent parking.
        text = f"{type(error).__name__} while formatting the message"
    text = re.sub(_SQLALCHEMY_PARAMETERS_PATTERN, "", re.sub(_PYDANTIC_INPUT_PATTERN, "", text))
    line = " ".join(text.split())
    if not line.isprintable():
        line = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in line)
    return line if len(line) <= max_characters else line[: max_characters - 1] + "…"


def summarize_validation_error(error: Any) -> str | None:
    """Return the fields and error types of a Pydantic error, or None for any other exception.

    Pydantic's own messages are omitted, because some of them quote the input, for example the
    messages for validators and tagged unions.
    """
    if not any(cls.__module__.startswith("pydantic") for cls in type(error).__mro__):
        return None
    try:
        errors = error.errors()
        shown = [
            f"{'.'.join(map(str, detail['loc'])) or 'data'}: {detail['type']}"
            for detail in errors[:_MAX_VALIDATION_ERRORS]
        ]
    except (AttributeError, KeyError, TypeError):
        return None
    more = len(errors) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


def _format_message(error: BaseException) -> str:
    return summarize_validation_error(error) or to_one_line(error)


def get_cause(error: BaseException) -> BaseException | None:
    """Return the exception that Python's own traceback would print before ``error``."""
    return error.__cause__ if error.__suppress_context__ else error.__context__


def format_traceback(
    error: BaseException, *, messages: bool = True, max_bytes: int = MAX_TRACEBACK_BYTES
) -> str:
    """Return the traceback of ``error``, followed by those of its causes and group members."""
    related = [("Traceback (most recent call last):", error)]
    # ``related`` grows during the loop, so the appended causes and group members are visited too.
    for _, current in related:
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        grouped = (
            ("Member of the exception group:", member) for member in members[:_MAX_EXCEPTIONS]
        )
        for heading, exception in (*grouped, ("Caused by:", get_cause(current))):
            is_new = all(exception is not known for _, known in related)
            if exception is not None and is_new and len(related) < _MAX_EXCEPTIONS:
                related.append((heading, exception))
    sections = []
    for index, (heading, exception) in enumerate(related, 1):
        share = max_bytes if index == len(related) else max_bytes // 2
        sections.append(_format_section(heading, exception, messages, share))
        max_bytes -= len(sections[-1].encode()) + 1
    return "\n".join(sections)


def frame_of(thread_id: int) -> FrameType | None:
    """Return the frame that a thread is executing.

    Garbage collection is disabled during ``sys._current_frames()``. In Python 3.11, the process
    would deadlock if the collector freed a ``threading.local`` during that call, because both
    operations lock the interpreter's thread list.
    """
    with _GC_DISABLE_LOCK:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return sys._current_frames().get(thread_id)
        finally:
            if was_enabled:
                gc.enable()


def format_running_stack(thread_id: int, coroutine: Any = None) -> str:
    """Return the current stack of a running handler call as text, for a ``HandlerTimeout``.

    Any thread can call this function. For an async handler, pass the coroutine of its task and the
    ID of the event loop's thread.
    """
    frames: list[tuple[FrameType, int]] = []
    if coroutine is not None and not coroutine.cr_running:
        while frame := getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None):
            frames.append((frame, frame.f_lineno))
            coroutine = getattr(coroutine, "cr_await", getattr(coroutine, "gi_yieldfrom", None))
    elif (frame := frame_of(thread_id)) is not None:
        frames = list(walk_stack(frame))[::-1]
    return _format_handler_stack(frames)


def format_error_stack(error: BaseException) -> str:
    """Return, as text, the stack of a handler call at the time when ``error`` interrupted it."""
    return _format_handler_stack(list(walk_tb(error.__traceback__)))


def _format_handler_stack(frames: list[tuple[FrameType, int]]) -> str:
    frames = list(
        takewhile(
            lambda entry: entry[0].f_globals.get("__name__") != _SIGNAL_HANDLER_MODULE, frames
        )
    )
    callers = (
        index
        for index, (frame, _) in enumerate(frames, 1)
        if frame.f_globals.get("__name__") in _HANDLER_CALLER_MODULES
    )
    return "\n".join(_format_frames(frames[max(callers, default=0) :], MAX_TRACEBACK_BYTES // 2))


def _format_section(heading: str, error: BaseException, messages: bool, max_bytes: int) -> str:
    reason = _truncate(reason_of(error, messages=messages), max_bytes // 2)
    available_bytes = max_bytes - len(f"{heading}\n\n{reason}".encode())
    if isinstance(error, HandlerTimeout) and error.stack:
        lines = [_truncate(error.stack, available_bytes)]
    else:
        lines = _format_frames(list(walk_tb(error.__traceback__)), available_bytes)
    return _truncate("\n".join([heading, *lines, reason]), max_bytes)


def _format_frames(frames: list[tuple[FrameType, int]], max_bytes: int) -> list[str]:
    """Format stack frames as traceback lines that fit in ``max_bytes``.

    Frames are omitted from the middle, because the outer frames show the handler and the inner
    frames show the error.
    """
    while frames and frames[0][0].f_globals.get("__name__", "").startswith("shardlane."):
        del frames[0]  # shardlane's own frames above the handler are omitted.
    for count in range(min(len(frames), _MAX_FRAMES), -1, -1):
        outer, omitted = (count + 1) // 2, len(frames) - count
        lines = [_format_frame(*entry) for entry in (*frames[:outer], *frames[outer + omitted :])]
        if omitted:
            lines.insert(outer, f"  [frames omitted: {omitted}]")
        if len("\n".join(lines).encode(errors="replace")) <= max_bytes:
            break
    return lines


def _format_frame(frame: FrameType, number: int | None) -> str:
    code = frame.f_code
    source = linecache.getline(code.co_filename, number or 0).strip()
    location = f'  File "{code.co_filename}", line {number}, in {code.co_name}'
    return f"{location}\n    {source}" if source else location


def _truncate(text: str, max_bytes: int) -> str:
    return text.encode(errors="replace")[:max_bytes].decode(errors="ignore")


def build_traceback_key(error: BaseException) -> tuple[object, ...]:
    """Return a key that identifies an exception's class and the code path that raised it."""
    frames = walk_tb(error.__traceback__)
    return type(error), *((frame.f_code, number) for frame, number in frames)


class TracebackLimiter:
    """Limits logged tracebacks to a few distinct ones per interval. Threads may share it."""

    def __init__(self, max_tracebacks: int = 5, interval_s: float = 60.0) -> None:
        self._max_tracebacks = max_tracebacks
        self._interval_s = interval_s
        self._reset_s = -inf
        self._seen: set[tuple[object, ...]] = set()
        self._lock = threading.Lock()

    def should_log(self, error: BaseException, now_s: float = 0.0) -> bool:
        """Return whether to log this exception's traceback. ``now_s`` is a monotonic time."""
        origin = build_traceback_key(error)
        with self._lock:
            if now_s >= self._reset_s:
                self._reset_s = now_s + self._interval_s
                self._seen.clear()
            if origin in self._seen or len(self._seen) >= self._max_tracebacks:
                return False
            self._seen.add(origin)
            return True
