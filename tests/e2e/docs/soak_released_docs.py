"""Runs the documented commands and the examples of each release on the current code."""

import asyncio
import base64
import json
import re
import runpy
import shutil

import pytest

from shardlane_lab.aws.assembly import synthesize
from shardlane_lab.aws.template import read_assembly
from tests.e2e.docs.blocks import ROOT, blocks_of, story, works
from tests.e2e.docs.commands import check
from tests.shardlane.consumer.sim.stage import play
from tests.support.releases import RELEASES, checkout

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

ORDER = b'{"id": 7, "cents": 100}'
PAGES = {
    f"{release}:{page.relative_to(folder)}": blocks
    for release in RELEASES
    for folder in [checkout(release)]
    for page in [folder / "README.md", *sorted(folder.glob("docs/**/*.md"))]
    if (blocks := [each for each in blocks_of(page, folder) if each.is_shell])
}


@pytest.mark.parametrize("page", PAGES)
def test_shell_blocks_of_each_page_run_or_parse(page):
    shutil.rmtree(ROOT / "out/docs", ignore_errors=True)
    for block in PAGES[page]:
        if block.tag in ("aws", "manual"):
            check(block.text.replace("…", ""))
    runnable = [each for each in PAGES[page] if each.tag not in ("aws", "manual")]
    if "tutorial" in page:
        output = works(story(runnable), page)
        billed = re.findall(r"^(?:billing|keyed)  billed (\d)", output, re.MULTILINE)
        assert billed == ["1", "3", "5", "2", "4"], output
    else:
        for block in runnable:
            works(story([block]), block.name)
    print(f"{page}: {len(runnable)} run, {len(PAGES[page]) - len(runnable)} parsed")


@pytest.mark.parametrize("release", RELEASES)
def test_the_example_app_handles_an_event(release):
    app = checkout(release) / "examples/existing_stream"
    (app / "cdk.json").write_text('{"app": "python3 app.py"}')
    assembly = synthesize(app, app / "cdk.out")
    (function,) = read_assembly(assembly).functions
    event = json.loads((ROOT / "tests/events/standard.json").read_text())
    for record in event["Records"]:
        record["kinesis"]["data"] = base64.b64encode(ORDER).decode()
    (app / "event.json").write_text(json.dumps(event))
    invoke = (
        f".venv/bin/shardlane-lab invoke {function.name} {app}/event.json --assembly {assembly}"
    )
    output = works(f"{invoke} 2>&1", release)
    assert output.count("billed order 7") == len(event["Records"]), output
    assert '"batchItemFailures": []' in output


@pytest.mark.parametrize("release", RELEASES)
def test_the_example_worker_handles_a_record(release, caplog):
    handle = runpy.run_path(str(checkout(release) / "examples/worker/orders.py"))["handle"]

    async def handler(record):
        handle(record)

    async def scene(stage):
        stage.put(ORDER.decode(), "alice")
        stage.start(handler=handler)
        await asyncio.sleep(10)

    with caplog.at_level("INFO", "orders"):
        play(scene)
    assert "order 7" in caplog.messages
