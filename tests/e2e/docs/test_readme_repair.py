"""Runs the README's commands that park and repair a record, against the local app."""

import asyncio
import json
import os
import shlex
import shutil

import pytest

from shardlane_lab.aws.stack import LocalStack
from shardlane_lab.aws.template import read_assembly
from tests.e2e.docs.blocks import ROOT, named, works


async def run_commands(assembly, commands, folder):
    """Returns the output of the commands, and the latency log lines."""
    lines = []

    def on_log(_function, line):
        if '"latency":' in line:
            lines.append(json.loads(line))

    async with LocalStack(read_assembly(assembly), on_log=on_log) as services:
        exports = [f"export {k}={shlex.quote(v)}" for k, v in services.variables().items()]
        script = "\n".join((*exports, commands))
        return await asyncio.to_thread(works, script, "README.md", folder), lines


@pytest.fixture
def confirming_terminal():
    """The path of a terminal on which the user has answered the confirmation."""
    keyboard, terminal = os.openpty()
    os.write(keyboard, b"y\n")
    yield os.ttyname(terminal)
    os.close(terminal)
    os.close(keyboard)


@pytest.mark.long("it runs five commands against a local stack")
def test_the_later_record_of_the_bad_key_waits_for_the_repair(
    assembly, tmp_path, confirming_terminal
):
    (tmp_path / ".venv").symlink_to(ROOT / ".venv")
    shutil.copytree(ROOT / "tests/events", tmp_path / "tests/events")
    commands = f"exec < {confirming_terminal}\n{named('readme-repair').text}"

    output, lines = asyncio.run(run_commands(assembly, commands, tmp_path))

    assert "order-c" in output
    handled = [seq for line in lines for seq in line["latency"]["seq"]]
    assert (sorted(handled[:3]), handled[3:]) == ([0, 1, 4], [2, 3])
    assert lines[0]["max_arrival_to_receive_ms"] < 600_000  # The file's timestamps are months old.
