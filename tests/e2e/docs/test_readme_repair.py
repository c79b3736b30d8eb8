"""Parks the README's sample event in the local app, and repairs it with the README's commands."""

import asyncio
import json
import re
import shlex

import pytest

from shardlane_lab.aws.stack import LocalStack
from shardlane_lab.aws.template import read_assembly
from tests.e2e.docs.blocks import ROOT, named, works


async def invoke_and_repair(assembly, event, commands, folder):
    """Returns the output of the commands, and the ``seq`` of each handled record in order."""
    handled = []

    def on_log(_function, line):
        if '"latency":' in line:
            handled.extend(json.loads(line)["latency"]["seq"])

    async with LocalStack(read_assembly(assembly), on_log=on_log) as services:
        await services.functions["order-latency-efo"].invoke(json.loads(event))
        exports = [f"export {k}={shlex.quote(v)}" for k, v in services.variables().items()]
        script = "\n".join((*exports, commands))
        return await asyncio.to_thread(works, script, "README.md", folder), handled


@pytest.mark.long("it runs three commands against a local stack")
def test_the_later_record_of_the_bad_key_waits_for_the_repair(assembly, tmp_path):
    (tmp_path / ".venv").symlink_to(ROOT / ".venv")
    event = (ROOT / re.search(r"\S+\.json", named("readme-invoke-park").text)[0]).read_bytes()
    block = named("readme-repair")
    commands = re.sub(r"# Add (.+) to (\S+)\.", r"sed -i.old 's/{/{\1,/' \2", block.text)
    commands = commands.replace(" redrive ", " redrive --yes ")

    output, handled = asyncio.run(invoke_and_repair(assembly, event, commands, tmp_path))

    assert "order-c" in output
    assert (sorted(handled[:3]), handled[3:]) == ([0, 1, 4], [2, 3])
