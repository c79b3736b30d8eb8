"""``stuck`` reads a log line with a long run of digits in linear time."""

import subprocess
import sys

from tests.cli.made import SEQUENCE

SUMMARIZE = """
import sys
from shardlane_cli.stuck.function_log import Line, summarize_log

summary = summarize_log(Line(at_ms, text) for at_ms, text in enumerate(sys.stdin))
print(summary.errors, [record.sequence_number for record in summary.failing])
"""


def test_megabyte_of_digits_does_not_hang_the_summary():
    """Either pattern would need over an hour if it tried every start within the digits."""
    lines = [
        f"[ERROR] ValueError: {'7' * 2**20}",
        f"[WARNING] 12 of 20 records failed; the first: {SEQUENCE} OSError: x",
    ]
    output = subprocess.check_output(
        [sys.executable, "-c", SUMMARIZE], input="\n".join(lines), text=True, timeout=120
    )
    assert output == f"(('ValueError', 1),) ['{SEQUENCE}']\n"
