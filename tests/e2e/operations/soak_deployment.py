"""Keys whose records really crash and hang a function recover with a deployment's last step."""

import time
from pathlib import Path

from shardlane_cli.main import main
from tests.e2e.operations.billing_app import APP
from tests.e2e.operations.runbook import billed, produce, up, write_handler
from tests.e2e.operations.stage import eventually

BROKEN_RELEASE = """
import threading
correct = bill

def bill(record):
    if not os.path.exists(f"{FOLDER}/fixed"):
        if record.partition_key == "crashes":
            os._exit(1)
        if record.partition_key == "hangs":
            threading.Event().wait()
    correct(record)
"""


def test_one_redrive_recovers_hung_and_crashed_keys_despite_a_stale_hold(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("cdk.json").write_text('{"app": "python3 app.py"}')
    Path("app.py").write_text(APP)
    Path("function").mkdir()
    write_handler(code := Path("function/billing.py"))
    code.write_text(code.read_text() + BROKEN_RELEASE)
    with up(monkeypatch) as (kinesis, store):
        for n, key in enumerate(("hangs", "crashes")):
            produce(kinesis, [key], 0)
            produce(kinesis, [key, f"healthy-{n}"], 1)
            eventually(
                lambda n=n: sum(each.count for each in store.keys("billing")) > 2 * n + 1, 600
            )

        def has_new_hold():
            in_80_s = 1000 * (time.time() + 80)
            return any(each.tries.times and each.is_held(in_80_s) for each in store.keys("billing"))

        eventually(has_new_hold, 600)
        Path("fixed").touch()
        started_s = time.monotonic()
        assert main(["redrive", "--function", "billing", "--all", "--yes"]) == 0
        print(f"recovered after {time.monotonic() - started_s:.0f} s")
        assert (billed()["hangs"], billed()["crashes"], store.keys("billing")) == (
            [0, 1],
            [0, 1],
            [],
        )
