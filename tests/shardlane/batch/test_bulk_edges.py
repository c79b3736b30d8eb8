"""A bulk call contains only records that may run now, and each record keeps its own result."""

from shardlane import PartialFailure
from tests.shardlane.batch.function import aggregate, rows
from tests.support.entries import Context, event_of, reported
from tests.support.parking_function import Deployment


def test_a_valid_record_is_written_before_a_corrupt_one_of_its_key_is_parked():
    app, event, written = Deployment(bulk_size=10), event_of("abb"), []
    for position in (0, 2):
        event["Records"][position]["kinesis"]["data"] = "?"
    function = app.function(lambda records: written.extend(each.json()["n"] for each in records))
    assert reported(function(event, Context())) is None
    assert (written, app.parked()) == ([1], {"a": 1, "b": 1})


def test_a_call_is_acknowledged_if_the_handler_returns_a_list_of_another_length():
    function = Deployment(bulk_size=10).function(lambda records: [])
    assert reported(function(event_of("ab"), Context())) is None


def test_an_aggregate_that_finishes_late_takes_no_record_of_the_next_delivery(deploy):
    function = deploy(lambda n: 20 if n == 0 else 1, bulk_size=3)
    assert function.deliver([*aggregate(rows(4)), ("b", 4)]) == [1, None]
    assert function.committed == [0, 1, 2, 3, 4]


def test_a_redriven_record_is_deleted_if_its_retry_succeeds_beside_a_failure():
    def reject(records):
        raise ValueError("bad release")

    def write(records):
        keys = [each.partition_key for each in records]
        errors = {index: planned[key].pop() for index, key in enumerate(keys) if planned[key]}
        written.extend(key for index, key in enumerate(keys) if index not in errors)
        if errors:
            raise PartialFailure(errors)

    app, written = Deployment(bulk_size=10), []
    app.function(reject)(event_of("abc"), Context())
    planned = {
        key: [ConnectionError()] * count for key, count in zip("abc", (1, 2, 0), strict=True)
    }
    for _ in range(2):
        app.redrive(app.function(write))
    assert (sorted(written), app.parked()) == (["a", "b", "c"], {})
