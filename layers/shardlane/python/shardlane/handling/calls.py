"""Calls a user's handler, in Lambda and in the worker."""

from __future__ import annotations

import asyncio
import inspect
import signal
import sys
import traceback
from collections.abc import Callable
from functools import partial, wraps
from importlib import import_module
from typing import Any

from shardlane.record import Record

Handler = Callable[..., Any]
"""A synchronous or async function that takes a record and, optionally, ``lambda_context``."""
Call = Callable[[Any], Any]

_PLAIN_RESULT_TYPES = frozenset((bool, bytes, dict, float, int, list, str, tuple))
"""Common types of a handler's return value that cannot be a coroutine or a generator."""


def attempt(call: Call, record: Record) -> Exception | None:
    """Call a synchronous handler and return its error, if any."""
    try:
        # Read the data now, so that malformed data raises an error. Otherwise, a handler that never
        # reads the data would succeed on a malformed record.
        _ = record.data
        result = call(record)
        if result is not None:
            reject_deferred_result(result)
    except BaseException as error:
        return to_handler_error(error)
    return None


async def attempt_async(call: Call, record: Record) -> Exception | None:
    """Call an async handler and return its error, if any."""
    try:
        _ = record.data
        result = await call(record)
        if result is not None:
            reject_deferred_result(result)
    except BaseException as error:
        return to_handler_error(error)
    return None


def reject_deferred_result(result: Any) -> None:
    """Raise ``TypeError`` if a handler returned deferred work, such as a coroutine."""
    if result is None or type(result) in _PLAIN_RESULT_TYPES:
        return
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the handler returned a coroutine: declare it with async def")
    if inspect.isawaitable(result):
        raise TypeError("the handler returned an awaitable: await it in an async def")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the handler is a generator, so its body did not run: remove its yield")


def to_handler_error(error: BaseException) -> Exception:
    """Return whatever a handler raised as an ``Exception`` that a failure policy can judge.

    Raise ``error`` again if it is not the handler's failure: an interrupt, an exit from a signal
    handler, or the cancellation of the task that runs the handler.
    """
    if isinstance(error, Exception):
        return error
    if isinstance(error, SystemExit) and not _is_from_signal_handler(error):
        return RuntimeError(f"the handler called sys.exit({error.code!r})")
    if not isinstance(error, asyncio.CancelledError):
        raise error
    try:
        task = asyncio.current_task()
    except RuntimeError:  # No event loop is running in this thread.
        task = None
    if task is not None and task.cancelling():
        raise error
    # The handler's own task was not cancelled, so the error came from a task that it awaited.
    return RuntimeError("the handler raised CancelledError")


def _is_from_signal_handler(error: SystemExit) -> bool:
    """Return whether a signal handler raised this ``SystemExit``.

    A signal handler can interrupt any code on the main thread, including a record handler.
    """
    handlers = map(signal.getsignal, signal.valid_signals())
    codes = {getattr(handler, "__code__", None) for handler in handlers}
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


def is_async(handler: Handler) -> bool:
    """Return whether ``handler`` is an async function, or an object with an async ``__call__``."""
    if inspect.isfunction(handler):
        return inspect.iscoroutinefunction(handler)
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(
        getattr(type(handler), "__call__", None)  # noqa: B004 - This is not a test for callable().
    )


def wrap_hidden_async_handler(handler: Handler) -> Handler:
    """Return an async wrapper if a synchronous decorator hides the handler's ``async def``.

    Return any other handler unchanged.
    """
    if is_async(handler) or not is_async(inspect.unwrap(handler)):
        return handler

    @wraps(handler)
    async def await_handler(*args: Any, **kwargs: Any) -> Any:
        result = handler(*args, **kwargs)
        try:
            return await result if inspect.isawaitable(result) else result
        finally:
            del result  # A future's error would form a reference cycle with this frame.

    return await_handler


def get_signature(function: Handler, *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of a user's callable, even if its annotations are undefined.

    From Python 3.14 on, annotations can name types that are imported only under ``TYPE_CHECKING``.
    """
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):
        # Import the module dynamically. With an import statement, tools that run on an earlier
        # Python would report a missing package.
        options["annotation_format"] = import_module("annotationlib").Format.FORWARDREF
    return inspect.signature(function, follow_wrapped=follow_wrapped, **options)


def bind_handler(handler: Handler, context: Any = None, keyword: str = "record") -> Call:
    """Return a function of one argument that calls ``handler`` as Powertools would.

    Powertools passes ``record=`` by keyword, and decorators such as ``idempotent_function`` rely on
    that. A handler whose parameter has another name receives the record by position.
    """
    if _takes_one_argument(handler):
        return handler
    try:
        parameters = get_signature(handler).parameters
        by_keyword = _takes_keyword(handler, keyword)
    except ValueError:  # Some built-in callables have no signature.
        return handler
    if context is not None and "lambda_context" in parameters:
        handler = partial(handler, lambda_context=context)
    return (lambda value: handler(**{keyword: value})) if by_keyword else handler


def _takes_one_argument(handler: Handler) -> bool:
    """Return whether ``handler`` is a function or method with a single positional parameter.

    Such a handler cannot detect whether its argument is passed by position or by keyword.
    """
    arguments = 1
    if inspect.ismethod(handler):
        handler, arguments = handler.__func__, 2
    if not inspect.isfunction(handler):
        return False
    code = handler.__code__
    variadic = code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS)
    return code.co_argcount == arguments and not code.co_kwonlyargcount and not variadic


def _takes_keyword(handler: Handler, keyword: str) -> bool:
    """Return whether the handler and every decorator around it accept the record by keyword."""
    parameters = get_signature(handler, follow_wrapped=False).parameters
    if keyword in parameters:
        return parameters[keyword].kind is not inspect.Parameter.POSITIONAL_ONLY
    kinds = [parameter.kind for parameter in parameters.values()]
    if inspect.Parameter.VAR_KEYWORD not in kinds or kinds[0] < inspect.Parameter.VAR_POSITIONAL:
        return False
    if inspect.Parameter.VAR_POSITIONAL not in kinds:
        return True
    wrapped = getattr(handler, "__wrapped__", None)
    if wrapped is not None and inspect.isfunction(handler):
        return _takes_keyword(wrapped, keyword)
    return keyword in get_signature(handler).parameters
