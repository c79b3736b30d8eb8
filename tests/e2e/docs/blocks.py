"""Extracts the code blocks of the documentation and turns them into scripts.

The tag of a shell block, as in ```` ```sh run ````, selects how it is tested:

- ``run``: executed as written.
- ``short``: executed with a shorter duration, in virtual time where possible.
- ``serve``: executed in the background while the following blocks of the page run.
- ``aws`` and ``manual``: parsed by ``commands.py``. These need an account or take too long.

Paths under ``out/`` become ``out/docs/``, so that a test never overwrites a real measurement.

A test finds a block with ``named``, by the comment on the line above it: ``<!-- block: NAME -->``
or ``<!-- block: NAME, tested by tests/PATH.py -->``. The name is unique in the whole manual, so the
block can move to another section or page.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import textwrap
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from tests.support.full_setup import AWS_CLI, require_path

ROOT = Path(__file__).parents[3]
QUICK_START = "docs/getting-started/lambda.md"
SHORT_S = 4
NO_ACCOUNT = {
    "AWS_ACCESS_KEY_ID": "local",
    "AWS_SECRET_ACCESS_KEY": "local",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_ENDPOINT_URL": "http://127.0.0.1:9",
    "CDK_DISABLE_CLI_TELEMETRY": "true",
}
"""Replaces the developer's AWS configuration, so that no block can reach an account."""
TAGS = ("run", "short", "aws", "serve", "manual")
_FENCE = re.compile(r"^```(?P<language>\w*)(?: (?P<tag>\w+))?\n(?P<text>.*?)^```$", re.M | re.S)
_NAME = re.compile(r"^ *<!-- block: (?P<name>[\w-]+)(?:, tested by \S+)? -->\n+", re.M)
_INDENTED_FENCE = re.compile(
    r" *```(?P<language>\w*)(?: (?P<tag>\w+))?\n(?P<text>.*?)^ *```$", re.M | re.S
)
_SERVED = """mkdir -p out/docs && : > out/docs/served.txt
{command} > out/docs/served.txt 2>&1 &
served=$!
trap 'kill $served; wait $served; cat out/docs/served.txt' EXIT
until grep -q Running out/docs/served.txt; do kill -0 $served; sleep 0.2; done
"""
_NEEDS_SETUP = re.compile(r"\.venv/|^\s*(aws|make) ", re.M)
_SHELL = ("sh", "bash", "shell", "console")


@dataclass(frozen=True)
class Block:
    page: str
    line: int
    language: str
    tag: str | None
    text: str

    @property
    def name(self) -> str:
        return f"{self.page}:{self.line}"

    @property
    def is_shell(self) -> bool:
        return self.language in _SHELL

    @property
    def has_its_own_test(self) -> bool:
        """Whether a separate test runs this block and checks more than its exit status."""
        return self.page == QUICK_START or self.text.startswith("make demo")


def blocks_of(page: Path, root: Path) -> Iterator[Block]:
    text = page.read_text(encoding="utf-8")
    for match in _FENCE.finditer(text):
        line = text.count("\n", 0, match.start()) + 1
        yield Block(
            str(page.relative_to(root)), line, match["language"], match["tag"], match["text"]
        )


def pages(root: Path) -> list[Path]:
    return [
        *sorted(root.glob("*.md")),
        root / "examples/README.md",
        *sorted((root / "docs").rglob("*.md")),
    ]


def named(name: str) -> Block:
    """Return the code block, table or paragraph with this name, without its indentation.

    Call this in a test or a fixture. At import, a missing block would fail the whole module.
    """
    blocks = named_blocks().get(name, [])
    assert len(blocks) == 1, f"the manual has {len(blocks)} comments <!-- block: {name} -->"
    return blocks[0]


@cache
def named_blocks() -> dict[str, list[Block]]:
    blocks = {}
    for page in [*pages(ROOT), *ROOT.glob("examples/*/README.md")]:
        text = page.read_text(encoding="utf-8")
        for comment in _NAME.finditer(text):
            start = comment.end()
            if fence := _INDENTED_FENCE.match(text, start):
                language, tag, body = fence.group("language", "tag", "text")
            else:
                language, tag, body = "", None, text[start:].partition("\n\n")[0]
            line = text.count("\n", 0, start) + 1
            block = Block(str(page.relative_to(ROOT)), line, language, tag, textwrap.dedent(body))
            blocks.setdefault(comment["name"], []).append(block)
    return blocks


def script(block: Block) -> str:
    """Returns the shell script to run for a block.

    Raises ``ValueError`` if a ``short`` block has no duration to shorten, because the block would
    run for minutes.
    """
    text = re.sub(r"\bout/", "out/docs/", block.text)
    if block.tag in ("run", "serve"):
        return text
    shortened = _shortened(text)
    if shortened == text:
        raise ValueError(f"{block.name}: found no seconds to replace in a short block")
    return shortened


def story(blocks: list[Block]) -> str:
    """Returns one shell script that runs all the blocks.

    A ``serve`` block runs in the background and writes to ``out/docs/served.txt``. The script waits
    until that server reports that it is running, and stops it at the end.
    """
    return "\n".join(
        _SERVED.format(command=script(block).strip()) if block.tag == "serve" else script(block)
        for block in blocks
    )


def _shortened(text: str) -> str:
    lines = []
    for line in text.splitlines():
        if line.startswith("make demo"):
            line = f"make demo SECONDS={SHORT_S} OUT=out/docs/demo"
        elif re.search(r"shardlane-lab run\b", line):
            line = re.sub(r" --(seconds|target) \S+", "", line)
            line += f" --target simulated --seconds {SHORT_S}"
        elif re.search(r"shardlane-lab (kinesis|up)\b", line):
            # These commands run until they are stopped. Port 0 avoids a conflict with a port that
            # is in use on this machine.
            free = re.sub(r"--port \d+", "--port 0", line)
            line = f".venv/bin/python -m tests.e2e.docs.until_it_serves {free}"
        lines.append(line)
    return "\n".join(lines) + "\n"


def works(commands: str, name: str, folder: Path = ROOT) -> str:
    """Run the commands and return their output. ``aws`` is the tests' own copy of the AWS CLI."""
    if _NEEDS_SETUP.search(commands):
        require_path(AWS_CLI)
    define_aws = f'aws() {{ {shlex.quote(str(AWS_CLI))} "$@"; }}'
    kept = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    environment = kept | NO_ACCOUNT | {"NO_COLOR": "1", "npm_config_yes": "true"}
    with subprocess.Popen(
        ["bash", "-euo", "pipefail", "-c", f"{define_aws}; {commands}"],
        cwd=folder,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as shell:
        try:
            stdout, stderr = shell.communicate(timeout=300)
        except BaseException:
            # After a timeout or Ctrl+C, also end the servers that the shell started.
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()
            raise
    assert shell.returncode == 0, f"{name}\n{commands}\n{stdout}\n{stderr}"
    return stdout
