"""A record kills real worker processes. It takes a minute, because each lease must expire."""

import signal

from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.parking.stores import key_hash


def test_a_record_that_kills_the_worker_is_parked_with_its_key(services, start):
    services.create_stream("fatal", shards=1)
    services.create_parking_table("fatal-parking")
    services.put("fatal", ("1", "alice"), ("2", "bob"), ("fatal", "alice"), ("3", "alice"))
    services.put("fatal", ("4", "bob"))
    store = DynamoDBParkingStore("fatal-parking", client=services.dynamodb)
    arguments = (
        *("--start", "horizon", "--leases", "dynamodb:fatal-leases"),
        *("--on-failure", "park", "--parking-table", "fatal-parking"),
    )

    def run():
        variables = {"REDRIVE_INTERVAL_S": "60"}
        return start(
            "worker", services, "fatal", *arguments, handler="kill_process", variables=variables
        )

    for _ in range(4):
        assert run().ended().status == -signal.SIGKILL
    survivor = run()
    survivor.until(lambda: any(each.data == "4" for each in survivor.handled), "last record")
    assert [each.data for each in store.parked("fatal", key_hash("alice"))] == [b"fatal", b"3"]
    assert {each.data for each in survivor.handled} == {"1", "2", "4"}
    assert "ProcessCrashed" in survivor.said
