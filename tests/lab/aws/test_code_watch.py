"""Tests for reloading code that is edited while the local stack runs."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from shardlane_lab.aws.functions import LocalFunction, fingerprint
from shardlane_lab.aws.local_python import unloadable_modules
from tests.lab.aws.sandbox_handlers import SandboxedHandler
from tests.support.binaries import write_files


def answering(value: int) -> str:
    return f"def handler(event, context):\n    return {value}\n"


def test_fingerprint_changes_with_source_files_but_not_with_bytecode(tmp_path: Path) -> None:
    file = tmp_path / "app.py"
    file.write_text("a = 1", encoding="utf-8")
    seen = [fingerprint(tmp_path)]
    (tmp_path / "__pycache__").mkdir()
    (tmp_path / "__pycache__" / "app.pyc").write_bytes(b"x")
    assert fingerprint(tmp_path) == seen[0]
    os.utime(file, ns=(1, 1))
    seen.append(fingerprint(tmp_path))
    (tmp_path / "more").mkdir()
    (tmp_path / "more" / "orders.py").write_text("", encoding="utf-8")
    seen.append(fingerprint(tmp_path))
    file.unlink()
    assert len({*seen, fingerprint(tmp_path)}) == 4


def test_a_virtual_environment_in_the_source_folder_is_ignored(tmp_path: Path) -> None:
    folder = tmp_path / ".venv" / "function"  # The bundled app is itself in such a folder.
    write_files(folder, {"app.py": b"", ".venv/lib/fast.cpython-39-darwin.so": b""})
    assert [path.name for path, *_ in fingerprint(folder)] == ["app.py"]
    assert unloadable_modules([folder]) == []


def test_the_invocation_after_an_edit_runs_the_new_code(sandboxed: SandboxedHandler) -> None:
    sandboxed.options["watch"] = True
    sandboxed.write(answering(1))

    async def edit(function: LocalFunction) -> list[object]:
        before = [(await function.invoke({})).payload for _ in range(2)]
        sandboxed.write(answering(22))
        return before + [(await function.invoke({})).payload for _ in range(2)]

    assert sandboxed.use(edit) == [1, 1, 22, 22]
    assert sum(line.startswith("INIT_START") for line in sandboxed.lines) == 2


def test_edits_are_not_reloaded_without_watch(sandboxed: SandboxedHandler) -> None:
    sandboxed.write(answering(1))

    async def edit(function: LocalFunction) -> list[object]:
        before = await function.invoke({})
        sandboxed.write(answering(22))
        return [before.payload, (await function.invoke({})).payload]

    assert sandboxed.use(edit) == [1, 1]


def test_running_invocation_finishes_on_the_old_code_and_later_ones_use_the_new(
    sandboxed: SandboxedHandler,
) -> None:
    sandboxed.options["watch"] = True
    sandboxed.write(
        "import pathlib, time\n"
        "def handler(event, context):\n"
        "    print('begun', flush=True)\n"
        "    while not pathlib.Path(event['until']).exists():\n"
        "        time.sleep(0.01)\n"
        "    return 'old'\n"
    )
    until = sandboxed.folder.parent / "until"

    async def edit(function: LocalFunction) -> list[object]:
        running = asyncio.create_task(function.invoke({"until": str(until)}))
        await sandboxed.wait_for("begun")
        sandboxed.write("def handler(event, context):\n    return 'new'\n")
        beside = await function.invoke({})
        until.touch()
        old = await running
        after = [await function.invoke({}) for _ in range(2)]
        return [beside.payload, old.payload, *(each.payload for each in after)]

    assert sandboxed.use(edit) == ["new", "old", "new", "new"]
