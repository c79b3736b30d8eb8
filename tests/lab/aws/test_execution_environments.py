"""What survives a timeout or a crash in the local Lambda runtime."""

import asyncio
import os
from pathlib import Path

import pytest

pytestmark = pytest.mark.long("it runs local services and functions in real time")

HANDLER = """
import os, pathlib, tempfile, time
folder = pathlib.Path(tempfile.gettempdir())
time.sleep(600 if (folder / "slow-init").exists() else 0.2)

def handler(event, context):
    files = sorted(each.name for each in folder.iterdir())
    (folder / event.get("write", "seen")).touch()
    if event.get("crash"):
        os._exit(1)
    while not (folder / event.get("wait_for", "")).exists():
        time.sleep(0.01)
    print("finished", event.get("write"))
    return {"files": files, "folder": str(folder), "pid": os.getpid(),
            "remaining_ms": context.get_remaining_time_in_millis(),
            "type": os.environ["AWS_LAMBDA_INITIALIZATION_TYPE"]}
"""


@pytest.fixture(autouse=True)
def handler(sandboxed):
    sandboxed.write(HANDLER)


def test_reset_keeps_files_and_charges_initialization_to_the_next_invocation(sandboxed):
    _, after = sandboxed.invoke({"write": "note", "crash": True}, {})

    assert after.payload["files"] == ["note"]
    assert after.payload["remaining_ms"] <= 59_800
    assert after.init_duration_ms is None
    assert not Path(after.payload["folder"]).exists()


def test_initialization_after_a_timeout_can_time_out(sandboxed):
    sandboxed.options["timeout_s"] = 2
    results = sandboxed.invoke({"write": "slow-init", "wait_for": "never"}, {})

    assert [each.error["errorType"] for each in results] == ["Sandbox.Timedout"] * 2


def test_concurrent_environments_have_separate_folders(sandboxed):
    async def work(function):
        return await asyncio.gather(function.invoke({}), function.invoke({}))

    first, second = sandboxed.use(work)

    assert first.payload["folder"] != second.payload["folder"]


def test_handler_keeps_running_if_the_timeout_is_not_enforced(sandboxed):
    sandboxed.options |= {"timeout_s": 5, "enforce_timeout": False}

    async def work(function):
        late = await function.invoke({"write": "first", "wait_for": "second"})
        beside = await function.invoke({"write": "second"})
        await asyncio.wait_for(sandboxed.wait_for("finished first"), 60)
        await function.invoke({"crash": True})
        return late, beside, await function.invoke({})

    late, beside, after = sandboxed.use(work)

    assert late.error["errorType"] == "Sandbox.Timedout"
    assert beside.payload["type"] == "lambda-managed-instances"
    assert after.payload["files"] == ["first", "second", "seen"]


def test_in_process_function_does_not_see_the_runtime_api(kinesis_mapping, monkeypatch):
    monkeypatch.setenv("AWS_LAMBDA_RUNTIME_API", "127.0.0.1:9")
    seen = []
    trial = kinesis_mapping(lambda *_: seen.append("AWS_LAMBDA_RUNTIME_API" in os.environ))
    trial.put("order")
    trial.settle()

    assert seen == [False]
