"""``shardlane consume`` with handlers that hang or fork."""

import os
import re

import httpx
import pytest

from shardlane.parking.dynamodb_store import DynamoDBParkingStore

pytestmark = pytest.mark.long("it runs workers in real time")

MODULE = "tests.shardlane.consumer.processes.misbehaving"


def options(services, name, handler):
    services.create_stream(name, shards=1)
    services.put(name, ("1", "alice"), ("hang", "bob"), ("2", "alice"))
    return services, name, "--start", "horizon", "--handler", f"{MODULE}:{handler}"


def test_a_hung_record_ends_one_process_and_is_parked_by_the_next(services, start):
    services.create_parking_table("hung")
    arguments = (
        *options(services, "hung", "hang_in_a_pool"),
        *("--leases", "dynamodb:hung-leases", "--on-failure", "park", "--parking-table", "hung"),
    )
    ended = start("first", *arguments, "--handler-timeout", "3").ended()
    assert ended.status == 1
    assert "did not return within 3 s" in ended.said
    assert not any(services.owners("hung-leases").values())

    second = start("second", *arguments, "--handler-timeout", "30", "--status-port", "0")
    store = DynamoDBParkingStore("hung", client=services.dynamodb)
    second.until(lambda: store.keys("hung"), "parked key")
    (record,) = store.parked("hung", store.keys("hung")[0].key_hash, 10)
    assert record.data == b"hang"
    assert "in hang_in_a_pool" in record.traceback
    assert [each.data for each in second.handled] == ["2"]
    port = re.search(r"127.0.0.1, port (\d+)", second.said)[1]
    assert httpx.get(f"http://127.0.0.1:{port}/health", trust_env=False, timeout=60).text == "ok\n"


def test_a_call_that_blocks_the_event_loop_ends_the_process(services, start):
    arguments = (*options(services, "blocked", "block_the_loop"), "--leases", "dynamodb:blocked")
    ended = start("c", *arguments, "--handler-timeout", "3").ended()
    assert ended.status == 1
    assert "in block_the_loop" in ended.said
    assert "exiting with a blocked event loop" in ended.said


@pytest.mark.skipif(not hasattr(os, "fork"), reason="only a forked child inherits signal handlers")
def test_a_signal_to_a_child_ends_only_the_child(services, start):
    consumer = start("c", *options(services, "forking", "terminate_a_child"))
    consumer.until_handled(3)
    assert "stopping" not in consumer.said
    assert consumer.stop().status == 0
