"""The runbook for many parked keys, in a large incident and beside scheduled redrives."""

import os

from tests.e2e.operations.billing_app import APP
from tests.e2e.operations.runbook import (
    STREAM_AND_TABLE,
    VARIABLES,
    rehearse,
    running,
    up,
    write_handler,
)
from tests.lab.aws.synthesized_app import SynthesizedApp

KEYS = max(9, int(os.environ.get("PARKED_KEYS", "3000")))


def test_the_runbook_repairs_a_functions_keys(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cdk.json").write_text('{"app": "python3 app.py"}')
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "function").mkdir()
    write_handler(tmp_path / "function/billing.py")
    with up(monkeypatch) as services:
        print(rehearse(services, capsys, parked_keys=KEYS))


def test_the_runbook_repairs_a_workers_keys(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    SynthesizedApp(tmp_path).stack("Billing", STREAM_AND_TABLE)
    write_handler(tmp_path / "billing.py")
    command = (
        "shardlane_cli.main consume orders --handler billing:bill --start horizon --workers 8 "
        "--by-key --on-failure park --parking-table parking --consumer billing --quiet"
    )
    with (
        up(monkeypatch, "--assembly", str(tmp_path)) as services,
        running(*command.split(), env=os.environ | VARIABLES),
    ):
        lot = "--table parking --consumer billing"
        print(rehearse(services, capsys, parked_keys=max(9, KEYS // 10), lot=lot))
