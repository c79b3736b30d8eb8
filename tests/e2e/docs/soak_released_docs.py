"""Runs the documented commands and the examples of each release on the current code.

A case that several releases share runs once, under the name of the earliest.
"""

import asyncio
import base64
import json
import re
import runpy
import shutil

import pytest

from shardlane_lab.aws.assembly import synthesize
from shardlane_lab.aws.template import read_assembly
from tests.e2e.docs.blocks import QUICK_START, ROOT, blocks_of, story, works
from tests.e2e.docs.commands import check
from tests.e2e.docs.quick_start import (
    UNTIL_PARKED,
    WITH_DASHBOARD_AND_DAILY_REDRIVES,
    create_project,
    released_files,
    replace_consumer,
    run_in_project,
)
from tests.shardlane.consumer.sim.stage import play
from tests.support.releases import RELEASES, checkout

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

ORDER = b'{"id": 7, "cents": 100}'
PARSED = ("aws", "manual")
EXAMPLE_APP = "examples/existing_stream"
EXAMPLE_WORKER = "examples/worker"
PAGES = {
    f"{release}:{page.relative_to(folder)}": blocks
    for release in RELEASES
    for folder in [checkout(release)]
    for page in [folder / "README.md", *sorted(folder.glob("docs/**/*.md"))]
    if (blocks := [each for each in blocks_of(page, folder) if each.is_shell])
}
# These pages run in the reader's own project, so they have a separate test.
QUICK_STARTS = [
    page
    for page, blocks in PAGES.items()
    if any(block.page == QUICK_START and block.tag == "serve" for block in blocks)
]


def distinct(cases, inputs):
    """Return the first case for each distinct value of ``inputs(case)``."""
    values = [inputs(case) for case in cases]
    return [case for index, case in enumerate(cases) if values[index] not in values[:index]]


def runnable_blocks(page):
    return [block for block in PAGES[page] if block.tag not in PARSED]


def page_inputs(page):
    """Return all the commands that a page runs, because a block can read an earlier one's output.

    The commands run in the current clone, so they read no file of their release.
    """
    return [(block.tag, block.text) for block in runnable_blocks(page)]


def quick_start_blocks(page):
    folder = checkout(page.partition(":")[0])
    return list(blocks_of(folder / QUICK_START, folder))


def quick_start_inputs(page):
    return page_inputs(page), released_files(quick_start_blocks(page))


def releases_that_changed(example):
    """Return the first release with each version of the files in an example's folder."""

    def files(release):
        folder = checkout(release) / example
        paths = (path for path in folder.rglob("*") if path.is_file())
        return {path.relative_to(folder): path.read_bytes() for path in paths}

    return distinct(RELEASES, files)


def with_layer(source):
    """Add ``ShardlaneLayer`` to the functions of an app that predates it.

    Those apps deploy neither shardlane nor Powertools, and the lab hides undeployed packages.
    """
    if "ShardlaneLayer" in source:
        return source
    layer = 'from shardlane_cdk import ShardlaneLayer; layer = ShardlaneLayer(stack, "Shardlane")'
    source = re.sub(r"(?m)^( *)stack = Stack\(.*\)$", rf"\g<0>\n\1{layer}", source)
    return source.replace("code=lambda_.Code", "layers=[layer], code=lambda_.Code")


RUNNABLE_PAGES = [page for page in PAGES if runnable_blocks(page) and page not in QUICK_STARTS]
PARSED_BLOCKS = {
    f"{page}:{block.line}": block.text
    for page, blocks in PAGES.items()
    for block in blocks
    if block.tag in PARSED
}


@pytest.mark.parametrize("name", distinct(PARSED_BLOCKS, PARSED_BLOCKS.get))
def test_commands_that_cannot_run_here_are_valid(name):
    # Early releases named the CDK CLI's major version, which is equally valid.
    check(PARSED_BLOCKS[name].replace("…", "").replace("aws-cdk@2 ", "aws-cdk@latest "))


@pytest.mark.parametrize("page", distinct(RUNNABLE_PAGES, page_inputs))
def test_shell_blocks_of_each_page_run(page):
    shutil.rmtree(ROOT / "out/docs", ignore_errors=True)
    if "tutorial" in page:
        output = works(with_layer(story(runnable_blocks(page))), page)
        billed = re.findall(r"^(?:billing|keyed)  billed (\d)", output, re.MULTILINE)
        assert billed == ["1", "3", "5", "2", "4"], output
    else:
        for block in runnable_blocks(page):
            works(story([block]), block.name)


@pytest.mark.parametrize("page", distinct(QUICK_STARTS, quick_start_inputs))
def test_the_quick_start_corrects_skips_and_redrives_an_order(page, tmp_path):
    blocks = quick_start_blocks(page)
    project = create_project(tmp_path, blocks)
    replace_consumer(project, WITH_DASHBOARD_AND_DAILY_REDRIVES)
    send, inspect, save, *repairs = (story([block]) for block in blocks if block.tag == "run")
    replace, skip, redrive = (f"{line} --yes" for line in "".join(repairs).splitlines())
    correct = """sed -i.bak 's/"990"/990/' order.json"""

    output = run_in_project(
        project,
        blocks,
        *(send, UNTIL_PARKED, inspect, save, correct, replace),
        *(send, UNTIL_PARKED, skip),
        *(send, UNTIL_PARKED, "cat fix.py >> function/billing.py", redrive),
    )

    both, second = ["2 9.9", "3 8.0"], ["3 8.0"]
    assert re.findall(r"billed order (\d .*)", output) == both + second + both, output


@pytest.mark.parametrize("release", releases_that_changed(EXAMPLE_APP))
def test_the_example_app_handles_an_event(release):
    app = checkout(release) / EXAMPLE_APP
    (app / "app.py").write_text(with_layer((app / "app.py").read_text("utf-8")), "utf-8")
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


@pytest.mark.parametrize("release", releases_that_changed(EXAMPLE_WORKER))
def test_the_example_worker_handles_a_record(release, caplog):
    handle = runpy.run_path(str(checkout(release) / EXAMPLE_WORKER / "orders.py"))["handle"]

    async def handler(record):
        handle(record)

    async def scene(stage):
        stage.put(ORDER.decode(), "alice")
        stage.start(handler=handler)
        await asyncio.sleep(10)

    with caplog.at_level("INFO", "orders"):
        play(scene)
    assert "order 7" in caplog.messages
