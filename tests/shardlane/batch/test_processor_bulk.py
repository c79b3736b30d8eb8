"""Bulk handlers: ``bulk_size=``."""

import asyncio
import random
import sqlite3
import threading
from contextlib import closing

import pytest
from pydantic import BaseModel

from shardlane import Drop, FailurePolicy, KeyedBatchProcessor, PartialFailure, SettingsError
from tests.support.entries import Context, event_of, reported
from tests.support.ledger import Ledger
from tests.support.packed import packed
from tests.support.parking_function import Deployment, event_from


class Table:
    def __init__(self, bad=(), error=ValueError):
        self.bad, self.error, self.calls, self.rows = set(bad), error, [], []

    def insert(self, records):
        rows = [record.json()["n"] for record in records]
        self.calls.append(rows)
        if self.bad.intersection(rows):
            raise self.error("rejected")
        self.rows += rows

    async def insert_async(self, records):
        await asyncio.sleep(0)
        self.insert(records)


def test_calls_are_full_and_in_stream_order():
    table = Table()
    assert reported(Deployment(bulk_size=3).function(table.insert)(event_of("aabacbb"))) is None
    assert table.calls == [[0, 1, 2], [3, 4, 5], [6]]


def test_executemany_is_split_until_the_bad_row_is_found():
    app, sizes = Deployment(bulk_size=500), []
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("create table orders (n integer check (n != 137))")

        def insert(records):
            sizes.append(len(records))
            with database:
                database.executemany("insert into orders values (?)", [[r.json()] for r in records])

        event = event_from([(f"k{n % 100}", n) for n in range(500)])
        assert reported(app.function(insert)(event, Context())) is None
        rows = [n for (n,) in database.execute("select n from orders")]
    assert rows == [n for n in range(500) if n not in (137, 237, 337, 437)]
    assert app.parked() == {"k37": 4}
    assert len(sizes) <= 21  # two calls per halving, and the bad record's retries


def test_an_outage_is_retried_but_not_split():
    app, table = Deployment(bulk_size=4), Table(range(8), ConnectionError)
    assert reported(app.function(table.insert)(event_of("abcdabcd"), Context())) == 0
    assert (table.calls, app.parked()) == ([[0, 1, 2, 3]] * 3, {})


def test_one_record_that_looks_like_an_outage_does_not_block_the_shard_forever():
    app, table = Deployment(bulk_size=4), Table([2], TimeoutError)
    function = app.function(table.insert)
    assert reported(function(event_of("abcd"), Context())) == 0
    app.clock.now_s += 15
    assert reported(function(event_of("abcd"), Context())) is None
    assert (table.rows, app.parked()) == ([0, 1, 3], {"c": 1})


@pytest.mark.usefixtures("interrupts_only_hangs")
def test_a_call_that_hangs_is_repeated_one_record_at_a_time():
    app = Deployment(bulk_size=4)

    def insert(records):
        if any(record.partition_key == "c" for record in records):
            app.clock.now_s += 1
            threading.Event().wait(30)

    function = app.function(insert)
    assert (reported(function(event_of("abcd"), Context(600))), app.parked()) == (0, {})
    assert (reported(function(event_of("abcd"), Context(600))), app.parked()) == (3, {"c": 1})


def test_stop_reports_the_bad_record_and_writes_nothing_after_it():
    app, table = Deployment(policy=lambda lot: FailurePolicy.stop(), bulk_size=8), Table([5])
    assert reported(app.function(table.insert)(event_of("abcdefgh"))) == 5
    assert table.rows == [0, 1, 2, 3, 4]


def test_drop_applies_only_to_the_record_that_causes_it():
    app, table = Deployment(bulk_size=4), Table([1], Drop)
    app.function(table.insert)(event_of("aaaa"))
    assert (table.rows, app.processor.outcome.dropped) == ([0, 2, 3], 1)


def test_a_bulk_handler_receives_models_and_the_context_and_returns_results():
    class Row(BaseModel):
        n: int

    def insert(records, lambda_context):
        return [(record.value.n, lambda_context.function_name) for record in records]

    app = Deployment(bulk_size=10, model=Row)
    event = event_from([("a", {"n": 1}), ("b", {}), ("c", {"n": 3}), ("a", {"n": 4})])
    results = app.processor(event["Records"], insert, Context()).process()
    assert [got for status, got, _ in results if status == "success"] == [
        (n, "orders") for n in (1, 3, 4)
    ]
    assert app.parked() == {"b": 1}


@pytest.mark.parametrize("method", ["insert", "insert_async"])
@pytest.mark.parametrize("workers", [1, 4])
def test_every_record_is_written_once_and_in_key_order(workers, method):
    for seed in range(40):
        rng = random.Random(seed)
        keys = "".join(rng.choices("abcdefgh"[: rng.randint(1, 8)], k=rng.randint(3, 70)))
        size, table = rng.randint(1, 30), Table(rng.sample(range(len(keys)), 3))
        app = Deployment(bulk_size=size, workers=workers)
        function = app.function(getattr(table, method))
        assert reported(function(event_of(keys), Context())) is None, seed
        while table.bad:
            assert app.parked().keys() == {keys[n] for n in table.bad}, seed
            table.bad.pop()
            app.redrive(function)
        by_key = keys.__getitem__
        assert sorted(table.rows, key=by_key) == sorted(range(len(keys)), key=by_key), seed
        assert max(map(len, table.calls)) <= size


@pytest.mark.parametrize("size", [0, 10_001, True, "5"])
def test_an_invalid_size_is_rejected(size):
    with pytest.raises(SettingsError, match="bulk_size must be an integer from 1 to 10,000, got"):
        KeyedBatchProcessor(bulk_size=size)


def test_an_aggregate_is_written_in_bulk_again_after_an_outage():
    app, table = Deployment(bulk_size=500), Table(range(400), ConnectionError)
    event = event_from([("a", packed([("a", b'{"n": %d}' % n) for n in range(400)]))])
    assert reported(app.function(table.insert)(event, Context())) == 0
    app.clock.now_s += 20
    table.bad, table.calls = set(), []
    assert reported(app.function(table.insert)(event, Context())) is None
    assert (table.rows, len(table.calls)) == (list(range(400)), 2)


@pytest.mark.parametrize("workers", [1, 4])
def test_a_long_outage_is_not_split(workers):
    app, table = Deployment(bulk_size=100, workers=workers), Table(range(100), ConnectionError)
    for _ in range(10):
        app.function(table.insert)(event_from([(f"k{n}", {"n": n}) for n in range(100)]), Context())
        app.clock.now_s += 10
    assert len(table.calls) <= 100


def test_a_process_waits_only_for_the_first_record_that_looks_like_an_outage():
    app, table = Deployment(bulk_size=8, draw=lambda: 0.0), Table([5, 14], TimeoutError)
    function = app.function(table.insert)
    first, second = (
        event_from([(f"k{n}", {"n": n}) for n in range(at, at + 8)], at) for at in (0, 8)
    )
    assert reported(function(first, Context())) == 0
    app.clock.now_s += 15
    assert reported(function(first, Context())) is None
    assert reported(function(second, Context())) is None
    assert app.parked() == {"k5": 1, "k14": 1}

    # In an outage, the solo call fails too, and its record is not blamed.
    table.bad, table.calls = set(range(16, 24)), []
    third = event_from([(f"k{n}", {"n": n}) for n in range(16, 24)], 16)
    assert reported(function(third, Context())) == 16
    assert (table.calls, len(app.parked())) == ([list(range(16, 24)), [16]], 2)


def test_a_process_finds_oversized_calls_although_others_receive_the_repeated_batches():
    app, results = Deployment(policy=lambda _: FailurePolicy.stop(), bulk_size=8), []

    def insert(records):
        if len(records) > 4:
            raise ConnectionError

    function = app.function(insert)
    for start in range(0, 56, 8):
        event = event_from([(f"k{n}", n) for n in range(8)], start)
        results.append(reported(function(event, Context())))
        app.clock.now_s += 4
    assert results == [0, 8, 16, 24, 32, None, None]


def test_a_solo_call_does_not_wait_behind_a_throttled_record_of_its_own_call():
    app = Deployment(policy=FailurePolicy.park, bulk_size=4, draw=lambda: 0.9)
    table = Table([2], TimeoutError)
    throttled = PartialFailure(dict.fromkeys(range(4), ConnectionError()))
    errors = []

    def insert(records):
        if errors:
            raise errors.pop(0)
        table.insert(records)

    function = app.function(insert)
    first, second = (
        event_from([(f"k{n}", {"n": n}) for n in range(at, at + 4)], at) for at in (0, 4)
    )
    function(first, Context())
    app.clock.now_s += 15
    assert reported(function(first, Context())) is None

    # The fourth attempt is an extra one, before which no later record may start.
    app.clock.now_s += 60
    errors += [throttled] * 3 + [ConnectionError()]
    assert reported(function(second, Context())) is None
    assert table.rows[-4:] == [4, 5, 6, 7]


@pytest.mark.parametrize("policy", ["stop", "drop", "park"])
@pytest.mark.parametrize(("workers", "is_async"), [(1, False), (4, False), (4, True)])
def test_solo_calls_keep_the_order_of_each_key(policy, workers, is_async):
    for seed in range(6):
        rng = random.Random(seed)
        keys = rng.choices("abcdefghijkl"[: rng.randint(1, 12)], k=120)
        ledger, lock, max_rows = Ledger(keys), threading.Lock(), rng.choice([3, 100])
        bad = set(rng.sample(range(120), 4 if policy == "park" else 0))

        def insert(records, bad=bad, ledger=ledger, lock=lock, max_rows=max_rows, rng=rng):
            rows = [record.json() for record in records]
            with lock:
                if len(rows) > max_rows or bad.intersection(rows) or rng.random() < 0.1:
                    raise ConnectionError
                for row in rows:
                    ledger.commit(row)

        async def insert_async(records, insert=insert):
            await asyncio.sleep(0)
            insert(records)

        app = Deployment(
            policy=None if policy == "park" else lambda _: getattr(FailurePolicy, policy)(),
            bulk_size=rng.randint(4, 20),
            workers=workers,
            draw=rng.random,
        )
        function, start = app.function(insert_async if is_async else insert), 0
        for _ in range(500):
            end = min(120, start + 30)
            if start < end:
                event = event_from([(keys[n], n) for n in range(start, end)], start)
                failed = reported(function(event, Context()))
                start, app.clock.now_s = end if failed is None else failed, app.clock.now_s + 8
            elif app.parked():
                bad.clear()
                app.redrive(function)
        ledger.assert_complete_and_ordered(seed)


class PartialTable(Table):
    def insert(self, records):
        rows = [record.json()["n"] for record in records]
        self.calls.append(rows)
        self.rows += [row for row in rows if row not in self.bad]
        if errors := {at: self.error("rejected") for at, row in enumerate(rows) if row in self.bad}:
            raise PartialFailure(errors)


@pytest.mark.parametrize("workers", [1, 4])
def test_rejected_records_are_retried_together_and_then_parked(workers):
    app, table = Deployment(bulk_size=6, workers=workers), PartialTable([0, 3])
    assert reported(app.function(table.insert)(event_of("abcdef"), Context())) is None
    assert table.calls == [[0, 1, 2, 3, 4, 5], [0, 3], [0, 3]]
    assert app.parked() == {"a": 1, "d": 1}


def test_a_record_behind_a_rejected_one_is_parked_with_a_warning(caplog):
    app, table = Deployment(bulk_size=6), PartialTable([1])
    app.function(table.insert)(event_of("aaab"), Context())
    assert app.parked() == {"a": 2}
    assert "unique_keys=True" in caplog.text


@pytest.mark.long("it tries many generated inputs")
@pytest.mark.parametrize("method", ["insert", "insert_async"])
@pytest.mark.parametrize("workers", [1, 4])
def test_unique_keys_keeps_order_in_a_sink_that_accepts_part_of_a_call(workers, method):
    for seed in range(20):
        rng = random.Random(seed)
        keys = "".join(rng.choices("abcdefgh", k=50))
        table = PartialTable(rng.sample(range(50), 4))
        app = Deployment(bulk_size=rng.randint(1, 10), workers=workers, unique_keys=True)
        function = app.function(getattr(table, method))
        assert reported(function(event_of(keys), Context())) is None, seed
        while table.bad:
            table.bad.pop()
            app.redrive(function)
        assert sorted(table.rows, key=keys.__getitem__) == sorted(range(50), key=keys.__getitem__)


@pytest.mark.parametrize("size", [None, 1, 3])
@pytest.mark.parametrize(
    "errors",
    [
        {},
        None,
        [0],
        {3: Drop("x")},
        {-1: Drop("x")},
        {"0": Drop("x")},
        {0: "text"},
        {0: ValueError},
    ],
)
def test_an_invalid_partial_failure_settles_nothing(errors, size):
    def insert(records):
        raise PartialFailure(errors)

    app = Deployment(policy=lambda lot: FailurePolicy.drop(), bulk_size=size)
    assert reported(app.function(insert)(event_of("abc"), Context())) == 0
    assert app.processor.outcome.unsettled == 3
    assert ("must" if size else "bulk handler") in app.processor.outcome.first_failures[0].reason
