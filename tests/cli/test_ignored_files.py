"""``git add .`` in a clone must not commit the payloads that the commands save."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.full_setup import ROOT


def files_that_git_would_add():
    shutil.copy(ROOT / ".gitignore", ".")
    subprocess.run(["git", "init", "--quiet"], check=True)
    command = ["git", "ls-files", "--others", "--exclude-from=.gitignore"]
    return subprocess.check_output(command, text=True).split()


def test_git_ignores_the_original_of_a_replaced_record(function, run):
    function.deliver("alice", b'{"cent": 10}')
    Path("input").write_text('{"cents": 10}')
    run("redrive", "--key", "alice", "--replace-first", "input", "--yes")
    assert b'{"cent": 10}' in [path.read_bytes() for path in Path().iterdir()]
    assert files_that_git_would_add() == [".gitignore", "input"]


@pytest.mark.parametrize(
    "name", ["backup-1a.jsonl", "given-up-billing-1a.json", "original-1a-2b.bin.x7.partial"]
)
def test_git_ignores_other_saved_payloads_in_any_folder(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("examples").mkdir()
    Path("examples", name).touch()
    assert files_that_git_would_add() == [".gitignore"]


def test_git_ignores_every_payload_file_that_a_page_or_message_suggests(tmp_path, monkeypatch):
    options = "output|backup|from-file|replace-first|save-original|message|journal"
    suggestion = re.compile(rf'(?:--(?:{options})[ ",\n]+| > |fileb://)([\w-]+\.(?:j|bin)\w*)')
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*/README.md")]
    sources = [*pages, *ROOT.glob("cli/**/*.py")]
    names = {name for path in sources for name in suggestion.findall(path.read_text("utf-8"))}
    assert {"payload.json", "event.json", "records.jsonl"} <= names
    monkeypatch.chdir(tmp_path)
    Path("examples").mkdir()
    for name in names:
        Path(name).touch()
        Path("examples", name).touch()
    assert files_that_git_would_add() == [".gitignore"]


def test_git_adds_the_owners_data_files_but_no_backup_beside_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    owned = [
        "functions/billing/schemas/order.json",
        "layers/rates/rates.jsonl",
        "results/round-1/samples.jsonl",
        "stacks/schemas/response.json",
        "tests/data/orders.jsonl",
        "tests/events/event.json",
    ]
    for path in map(Path, owned):
        path.parent.mkdir(parents=True)
        for name in (path.name, "backup-1a.jsonl", "given-up-billing-1a.json", "payload.json"):
            path.with_name(name).touch()
    assert files_that_git_would_add() == [".gitignore", *owned]
