"""A record that kills its process, under ``shardlane-lab up`` in real time."""

import json
import subprocess
import sys
import time
from contextlib import closing

from shardlane_cli.main import main
from shardlane_lab.aws.services import local_client
from tests.e2e.operations.billing_app import APP
from tests.e2e.operations.stage import eventually

HANDLER = """
import os, signal
from aws_lambda_powertools.utilities.batch import process_partial_response
from shardlane import KeyedBatchProcessor, failure_policy

processor = KeyedBatchProcessor(on_failure=failure_policy(os.environ))

def bill(record):
    if record.data == b"bob-1":
        os.kill(os.getpid(), signal.SIGKILL)  # what the kernel does when memory runs out
    with open(LEDGER, "ab") as ledger:
        ledger.write(record.data + b" ")

@processor.entrypoint
def handler(event, context):
    return process_partial_response(event, bill, processor, context)
"""


def test_record_that_kills_the_process_is_parked_and_its_key_stays_in_order(tmp_path, monkeypatch):
    ledger, corrected = tmp_path / "ledger", tmp_path / "corrected"
    ledger.touch()
    corrected.write_text("bob-1-corrected")
    (tmp_path / "cdk.json").write_text('{"app": "python3 app.py"}')
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "function").mkdir()
    (tmp_path / "function/billing.py").write_text(f"LEDGER = {str(ledger)!r}{HANDLER}")
    monkeypatch.chdir(tmp_path)

    def handled():
        return list(dict.fromkeys(ledger.read_text().split()))

    command = [sys.executable, "-m", "shardlane_lab.cli.main", "up", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as stack:
        try:
            variables = json.loads(stack.stdout.readline())
            for name, value in variables.items():
                monkeypatch.setenv(name, value)
            orders = ("ann-1", "bob-0", "bob-1", "ann-2", "bob-2", "ann-3")
            with closing(local_client("kinesis", variables["AWS_ENDPOINT_URL_KINESIS"])) as kinesis:
                records = [{"Data": each, "PartitionKey": each[:3]} for each in orders]
                kinesis.put_records(StreamName="orders", Records=records)
            started_s = time.monotonic()
            eventually(lambda: "ann-3" in handled(), within_s=300)
            print(f"the shard resumed after {time.monotonic() - started_s:.0f} s")
            assert handled() == ["ann-1", "bob-0", "ann-2", "ann-3"]

            # A scheduled redrive that the record has killed holds the key for a while.
            replace = f"redrive --function billing --key bob --replace-first {corrected} --yes"
            eventually(lambda: "bob-2" in handled() or main(replace.split()) == 0, within_s=300)
            eventually(lambda: "bob-2" in handled(), within_s=300)
            assert handled()[4:] == ["bob-1-corrected", "bob-2"]
        finally:
            stack.terminate()
