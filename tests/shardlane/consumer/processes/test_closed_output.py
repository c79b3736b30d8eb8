"""Signals control ``shardlane consume`` after the reader of its output has exited."""

import signal
import subprocess
import time
from dataclasses import replace

import pytest

from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from tests.shardlane.consumer.processes.piped_process import consume
from tests.shardlane.parking.lots import CONSUMER, parked, parked_key

pytestmark = pytest.mark.long("it runs workers in real time")

PACKAGE = "tests.shardlane.consumer.processes"


def wait_until(worker, condition):
    """The worker is killed if it hangs, which also ends this wait."""
    while not condition():
        assert worker.poll() is None
        time.sleep(0.05)


@pytest.mark.parametrize(
    ("number", "policy", "source", "unbuffered"),
    [(signal.SIGINT, "stop", "polling", ""), (signal.SIGTERM, "park", "efo:billing", "1")],
)
def test_the_first_signal_drains_checkpoints_and_releases_the_leases(
    services, name, tmp_path, number, policy, source, unbuffered
):
    leases, handled = f"{name}-leases", tmp_path / "handled"
    services.create_stream(name, shards=2)
    services.create_parking_table(name)
    sent = services.kinesis.put_record(StreamName=name, Data=b"1", PartitionKey="alice")
    arguments = (
        *(name, "--handler", f"{PACKAGE}.talkative:wait_for_input", "--start", "horizon"),
        *("--source", source, "--on-failure", policy, "--parking-table", name),
        *("--leases", f"dynamodb:{leases}", "--drain", "3600", "--metrics"),
    )
    variables = {"HANDLED_FILE": str(handled), "PYTHONUNBUFFERED": unbuffered}
    with consume(services, *arguments, variables=variables, stderr=subprocess.STDOUT) as worker:
        assert b"waiting\n" in worker.stdout
        wait_until(worker, lambda: sum(map(bool, services.owners(leases).values())) == 2)
        worker.stdout.close()
        worker.send_signal(number)
        # The release of the idle shard shows that the drain has begun.
        wait_until(worker, lambda: None in services.owners(leases).values())
        assert services.owners(leases)[sent["ShardId"]] is not None
        worker.stdin.write(b"\n")
        assert worker.wait() >= 0
    assert [line.split()[0] for line in handled.read_text().splitlines()] == ["1"]
    assert set(services.owners(leases).values()) == {None}
    lease = services.dynamodb.get_item(TableName=leases, Key={"leaseKey": {"S": sent["ShardId"]}})
    assert lease["Item"]["checkpoint"]["S"] == sent["SequenceNumber"]


def test_every_sigusr1_redrives(services, name, tmp_path):
    handled, keys = tmp_path / "handled", ["alice", "bob", "carol"]
    services.create_stream(name, shards=1)
    services.create_parking_table(name)
    store = DynamoDBParkingStore(name, client=services.dynamodb)
    arguments = (
        *(name, "--handler", f"{PACKAGE}.handlers:note", "--status-port", "0"),
        *("--on-failure", "park", "--parking-table", name, "--consumer", CONSUMER),
    )
    # A scheduled redrive would also handle the records.
    variables = {"HANDLED_FILE": str(handled), "REDRIVE_INTERVAL_S": "3600"}
    with consume(services, *arguments, variables=variables, stderr=subprocess.STDOUT) as worker:
        # This message follows the installation of the signal handlers.
        assert any(b"serving /health" in line for line in worker.stdout)
        worker.stdout.close()
        for key in keys:
            store.park_first(parked_key(key), replace(parked(1, key, data=b"1"), stream=name))
            worker.send_signal(signal.SIGUSR1)
            wait_until(worker, lambda: not store.keys(CONSUMER))
    assert [line.split()[1] for line in handled.read_text().splitlines()] == keys
