"""Edits the app as docs/getting-started/own-consumer.md shows."""

import re
import shutil
import textwrap
from pathlib import Path

import pytest

from stacks import order_latency_stack
from tests.e2e.docs.blocks import ROOT, blocks_of

PAGE = ROOT / "docs/getting-started/own-consumer.md"


def block_with(text):
    """Returns the page's first code block that contains the text."""
    return next(block.text for block in blocks_of(PAGE, ROOT) if text in block.text)


HANDLER = block_with("def lambda_handler")
IMPORTS = block_with("import KeyedConsumer") + block_with("from aws_cdk import")


def edited_stack(lines):
    """Returns the stack's source with ``lines`` instead of any consumers that you added."""
    source = Path(order_latency_stack.__file__).read_text("utf-8")
    (added,) = re.findall(r"(?s) +# Add your own consumers here.*?(?=\n +StreamAlarms\()", source)
    return source.replace(added, textwrap.indent(lines, " " * 8)) + IMPORTS


def with_lines(synthesized, sources, lines, handler=HANDLER, requirements=None):
    """Synthesizes the app with ``lines`` and the function ``billing``."""
    for folder in ("functions", "layers/dependencies"):
        shutil.copytree(ROOT / folder, sources / folder, ignore=shutil.ignore_patterns("billing"))
    (sources / "functions/billing").mkdir(exist_ok=True)
    (sources / "functions/billing/handler.py").write_text(handler, "utf-8")
    if requirements is not None:
        (sources / "functions/billing/requirements.txt").write_text(requirements, "utf-8")
    names = {"__name__": "edited_stack"}
    exec(edited_stack(lines), names)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(order_latency_stack, "OrderLatencyStack", names["OrderLatencyStack"])
        return synthesized(sources=sources)
