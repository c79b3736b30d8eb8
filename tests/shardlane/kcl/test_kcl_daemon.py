"""``shardlane.kcl`` in a child process, with the test as a stand-in for the Java daemon."""

import json
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

# The message loop has the structure and the wire format of amazon_kclpy 3, whose package
# downloads the Java libraries when it is built.
CHILD = """
import json, logging, os, sys, threading
from types import SimpleNamespace
from shardlane.kcl import adapter as kcl
from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.stores import MemoryParkingStore
from tests.support.entries import entry

class KCLProcess:
    def __init__(self):
        self.io_handler = SimpleNamespace(output_file=sys.stdout)

    def write(self, **message):
        self.io_handler.output_file.write(f"\\n{json.dumps(message)}\\n")
        self.io_handler.output_file.flush()

    def checkpoint(self, number, sub_number):
        self.write(action="checkpoint", sequenceNumber=number)
        json.loads(sys.stdin.readline())

    def run(self, processor):
        for message in map(json.loads, sys.stdin):
            if message["action"] == "initialize":
                processor.initialize(SimpleNamespace(shard_id="shardId-000000000000"))
            else:
                records = [
                    SimpleNamespace(
                        sequence_number=str(number), sub_sequence_number=0, partition_key=key,
                        binary_data=b"", timestamp_millis=1,
                    )
                    for number, key in enumerate(message["keys"], 1)
                ]
                processor.process_records(SimpleNamespace(records=records, checkpointer=self))
            self.write(action="status", responseFor=message["action"])

sys.modules["amazon_kclpy"] = sys.modules["amazon_kclpy.kcl"] = sys.modules[__name__]
log = logging.Logger("application")
log.addHandler(logging.StreamHandler(sys.stdout))

def handle(record):
    if record.partition_key == "noisy":
        print("x" * 200_000)
        log.warning("x" * 200_000)
        os.write(1, b"x" * 200_000 + b"\\n")
    print(f"\\ncalled {record.partition_key}\\n", file=sys.stderr)
    if record.partition_key == "down":
        raise ConnectionError
    if record.partition_key == "slow":
        threading.Event().wait()

def fail(record):
    raise ValueError

policy = FailurePolicy.stop(attempts=1)
if "parked" in sys.argv:
    policy = FailurePolicy.park(ParkingLot(consumer="app", store=MemoryParkingStore()), attempts=1)
    earlier = KeyedBatchProcessor(on_failure=policy)
    earlier.metrics = None
    earlier([entry(0, "noisy")], fail).process()
    kcl.REDRIVE_S = 0.05
KCLProcess().run(kcl.KeyedRecordProcessor("order-events", handle, on_failure=policy))
"""


class Daemon:
    """Like the real daemon, it reads stdout only while it awaits a response."""

    def __init__(self, child):
        self.child = child
        self.send("initialize")
        assert self.receive() == {"action": "status", "responseFor": "initialize"}

    def send(self, action, **fields):
        print(json.dumps({"action": action, **fields}), file=self.child.stdin, flush=True)

    def receive(self):
        return json.loads(next(line for line in self.child.stdout if line.strip()))

    def await_call(self, key):
        assert f"called {key}\n" in self.child.stderr

    def exit(self):
        self.child.stdout.close()
        self.child.stdin.close()


@pytest.fixture
def start(request):
    def start(*arguments):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = [sys.executable, "-c", CHILD, *arguments]
        child = subprocess.Popen(command, text=True, cwd=request.config.rootpath, **pipes)
        stack.enter_context(child)
        stack.callback(child.kill)
        (timeout := threading.Timer(120, child.kill)).start()
        stack.callback(timeout.cancel)
        return Daemon(child)

    with ExitStack() as stack:
        yield start


def test_redrive_that_prints_finishes_while_the_daemon_is_not_reading(start):
    daemon = start("parked")
    daemon.await_call("noisy")
    daemon.send("processRecords", keys=["healthy"])
    assert daemon.receive() == {"action": "checkpoint", "sequenceNumber": "1"}
    daemon.send("checkpoint")
    assert daemon.receive() == {"action": "status", "responseFor": "processRecords"}
    daemon.child.stdin.close()
    assert daemon.child.wait() == 0


@pytest.mark.parametrize("keys", [["down"], ["healthy", "down"], ["slow"]], ids="-".join)
def test_child_exits_with_the_daemon(start, keys):
    daemon = start()
    daemon.send("processRecords", keys=[*keys, "later"])
    daemon.await_call(keys[-1])
    daemon.exit()
    assert "called later" not in daemon.child.stderr.read()
    assert daemon.child.wait() > 0  # It was not killed by the fixture's timeout.
