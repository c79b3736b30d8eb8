"""Argument parsing, exit codes and output formats for ``shardlane`` and ``shardlane-lab``."""

from __future__ import annotations

import argparse
import errno
import io
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from difflib import get_close_matches
from textwrap import TextWrapper
from typing import Any, NoReturn

from shardlane.errors import ShardlaneError
from shardlane.parking.stores import key_hash
from shardlane_cli.common.status_line import StatusLine, get_terminal_columns
from shardlane_cli.common.text import COLUMNS, printable

DISPLAYED_HASH_DIGITS = 12
PROGRESS_INTERVAL_S = 2.0


class _DefaultsHelpFormatter(argparse.HelpFormatter):
    """Appends each option's default to its help."""

    def _get_help_string(self, action: argparse.Action) -> str:
        text = action.help or ""
        if "(default" in text or action.default in (None, False, "", [], (), argparse.SUPPRESS):
            return text
        return f"{text} (default: %(default)s)"


class Parser(argparse.ArgumentParser):
    """An argument parser that suggests the closest match for a misspelled word."""

    def __init__(self, *positional: Any, **options: Any) -> None:
        super().__init__(*positional, **{"formatter_class": _DefaultsHelpFormatter} | options)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        parsed, unknown = super().parse_known_args(args, namespace)
        # Report unknown arguments here, in the subcommand's parser. The parent parser does not know
        # the subcommand's options, so it could not suggest the closest one.
        if unknown:
            self.error(f"unrecognized arguments: {' '.join(unknown)}")
        return parsed, unknown

    def error(self, message: str) -> NoReturn:
        wrong = re.search(r"(?:invalid choice: '|unrecognized arguments: )([^\s'=]+)", message)
        choices = [str(choice) for action in self._actions for choice in action.choices or ()]
        visible = (action for action in self._actions if action.help != argparse.SUPPRESS)
        known = [*(flag for action in visible for flag in action.option_strings), *choices]
        close = get_close_matches(wrong[1], known, 1) if wrong else []
        super().error(printable(message) + (f"; did you mean {close[0]}?" if close else ""))


def run_command(program: str, execute: Callable[[], int], error_type: type[Exception]) -> int:
    """Runs a command and returns its exit code.

    After an exception of type ``error_type`` or a full disk, this function prints a message and
    returns 2. It returns 1 after a closed pipe, and 130 after Ctrl-C. Any other exception is a bug,
    and propagates with its traceback.
    """
    if isinstance(sys.stdout, io.TextIOWrapper):
        # A key may contain characters that the output's encoding lacks, so escape them.
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        exit_code = execute()
        print(end="", flush=True)  # Flushing here catches errors in writing buffered output.
        return exit_code
    except error_type as error:
        print(printable(f"{program}: {error}".expandtabs(), multiline=True), file=sys.stderr)
        return 2
    except BrokenPipeError:
        _discard_output()  # The reader has closed the pipe, as `| head` does.
        return 1
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        try:
            # Try to write the buffered output. Another file may have caused the disk-full error, so
            # standard output may still be writable.
            sys.stdout.flush()
        except OSError:
            _discard_output()
        print(f"{program}: cannot write: {error.strerror}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print(f"{program}: stopped", file=sys.stderr)
        return 130


def _discard_output() -> None:
    """Redirects standard output to the null device, so that Python does not retry a failed write
    when it exits."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def add_confirmation_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--dry-run", action="store_true", help="show what would happen without changing anything")
    add("--yes", action="store_true", help="skip the confirmation prompt")


def report_dry_run_failure(cause: str) -> None:
    """Prints, during a dry run, that ``cause`` would make the real command exit with 1."""
    print(wrap_text(f"Without --dry-run, {cause} would make the command exit with 1."), flush=True)


def confirm(question: str, *, yes: bool) -> bool:
    """Asks the user to confirm a change, unless ``yes`` confirms it in advance."""
    if yes:
        return True
    if not sys.stdin.isatty():
        raise ShardlaneError(f"{question} Standard input is not a terminal; pass --yes to confirm")
    print(f"{printable(question, multiline=True)} [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def integer_in_range(minimum: int, maximum: int) -> Callable[[str], int]:
    """Returns an argparse type that accepts an integer from ``minimum`` to ``maximum``."""

    def number(text: str) -> int:
        if not (text.isascii() and text.isdigit() and minimum <= int(text) <= maximum):
            raise argparse.ArgumentTypeError(
                f"must be an integer from {minimum} to {maximum}, got {text!r}"
            )
        return int(text)

    return number


def print_highlighted(text: str, *, highlight_pattern: str = "") -> None:
    """Prints the text. If colors are enabled, matches of ``highlight_pattern`` are red."""
    from rich.console import Console
    from rich.text import Text

    written = Text(text)
    if highlight_pattern:
        written.highlight_regex(highlight_pattern, "bold red")
    Console(highlight=False).print(written, soft_wrap=True)


def format_table(
    headings: Sequence[str], rows: Iterable[Sequence[str]], max_width: int | None = None
) -> list[str]:
    """Returns one string per row. Cells are escaped but never shortened.

    With ``max_width``, the last cell wraps between words to fit that width.
    """
    lines = [[printable(cell) for cell in row] for row in (headings, *rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return [
        _format_row("  ".join([*map(str.ljust, cells, widths), ""]), last, max_width)
        for *cells, last in lines
    ]


def _format_row(leading_cells: str, last_cell: str, max_width: int | None) -> str:
    if max_width is None or len(leading_cells + last_cell) <= max_width:
        return leading_cells + last_cell
    if all(len(leading_cells + word) <= max_width for word in last_cell.split()):
        return (
            wrap_text(last_cell, leading_cells, " " * len(leading_cells), max_width)
            or leading_cells
        )
    return f"{leading_cells.rstrip()}\n{wrap_text(last_cell, '  ', columns=max_width)}"


def print_json_list(items: Iterable[Any]) -> None:
    """Prints an indented JSON array without holding all of it in memory."""
    previous = None
    # Each item is held back until it is known whether a comma follows. This way, only whole lines
    # are printed, and a progress line cannot appear in the middle of one.
    for item in items:
        print("[" if previous is None else f"{previous},")
        previous = json.dumps([item], indent=2)[2:-2]
    print("[]" if previous is None else f"{previous}\n]")


class Progress:
    """Reports a long task's progress on standard error.

    On a terminal, one line is updated in place. Otherwise, a new line is printed every few seconds.
    """

    def __init__(self) -> None:
        self._started_s = self._printed_s = time.monotonic()
        self._text = ""
        self._status = StatusLine()

    def update(self, text: str, fraction_done: float = 0.0) -> None:
        now_s = time.monotonic()
        is_due = now_s - self._printed_s >= PROGRESS_INTERVAL_S and text != self._text
        # A standard stream is None if it was closed when the command started.
        if not (is_due or self._status.was_erased) or None in (sys.stdout, sys.stderr):
            return
        self._printed_s, self._text, left = now_s, text, ""
        if 0 < fraction_done < 1:
            remaining_s = (now_s - self._started_s) * (1 / fraction_done - 1)
            left = f"{format_duration(1000 * max(1, remaining_s))} left"
        # On a terminal, the remaining time is shown first, because a narrow terminal cuts off the
        # end of the line.
        if columns := get_terminal_columns(sys.stderr):
            self._status.show(f"About {left}; {text}" if left else text, columns)
        else:
            print(f"{text}; about {left}" if left else text, file=sys.stderr, flush=True)


def wrap_text(text: str, first: str = "", indent: str = "  ", columns: int = COLUMNS) -> str:
    """Escapes and wraps text. ``first`` is the prefix of the first line, and ``indent`` is the
    prefix of the other lines."""
    wrapper = TextWrapper(
        columns,
        initial_indent=first,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return "\n".join(wrapper.wrap(printable(text)))


def format_duration(ms: float) -> str:
    """Formats a duration with at most two adjacent units, such as ``2 d 3 h`` or ``850 ms``."""
    if ms < 1000:
        return f"{max(0.0, ms):.0f} ms"
    seconds, parts = int(ms // 1000), []
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min"), (1, "s")):
        count, seconds = divmod(seconds, size)
        if count:
            parts.append(f"{count} {unit}")
        elif parts:
            break
    return " ".join(parts[:2])


def format_time(ms: float) -> str:
    """Formats epoch milliseconds as a UTC date and time, to the second."""
    return f"{datetime.fromtimestamp(ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


def format_key(key: str | None, *, show_key: bool) -> str:
    """Returns a key for display: the key itself with ``show_key``, or else a prefix of its SHA-256.

    A key can be personal data. The parking table identifies the key by the same hash.
    """
    if key is None or (show_key and key.startswith("\0")):
        # The record has no partition key. The parking table stores such a record under a substitute
        # key that is made from its sequence number.
        return "none"
    return key if show_key else f"sha256:{key_hash(key)[:DISPLAYED_HASH_DIGITS]}…"


def pluralize(count: int, noun: str) -> str:
    """Returns the count with a singular or plural noun, such as ``1 key`` or ``2 keys``."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"
