"""Tests of the channel's lanes, per-shard watermarks, fair sharing and lossless size limits."""

from __future__ import annotations

import hashlib
import sys
import threading
import time
import zlib
from collections import defaultdict

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardlane.consumer.channel.core import Channel
from shardlane.consumer.channel.progress import Delivery, ShardProgress
from shardlane.consumer.config import Bounds
from shardlane.errors import SettingsError
from shardlane.formats.aggregate import MAGIC
from tests.shardlane.consumer.builders import Timed, number, raw, reading
from tests.support.packed import field, number_field, packed, sealed


def pages(channel: Timed, shards: list[ShardProgress], records: int) -> None:
    for shard in shards:
        channel.offer(shard, [raw(n, f"{shard.shard_id}/{n}") for n in range(records)])


# --- lanes --------------------------------------------------------------------------------------


def test_two_lanes_divide_three_customers_as_in_the_published_example() -> None:
    """Alice and Carol share one lane, and Bob has the other lane."""
    channel, shard = Timed(lanes=2), reading()
    channel.offer(shard, [raw(1, "alice"), raw(2, "carol"), raw(3, "bob")])
    assert [number(each) for each in channel.all_started()] == [1, 3]


@given(st.lists(st.text(min_size=1), min_size=1, max_size=8, unique=True), st.integers(2, 64))
def test_a_key_always_has_the_same_lane(keys: list[str], count: int) -> None:
    channel = Timed(lanes=count)
    channel.offer(reading(), [raw(n, key) for n, key in enumerate(keys)])
    lanes = {zlib.crc32(key.encode("utf-8", "surrogatepass")) % count for key in keys}
    assert len(channel.all_started()) == len(lanes)


def test_a_plain_loop_keeps_arrival_order() -> None:
    channel = Timed()
    channel.offer(reading(), [raw(n, f"k{n % 3}") for n in range(6)])
    first = channel.started()
    assert channel.take_at() is None
    channel.settle(first)
    assert channel.worked_off() == [1, 2, 3, 4, 5]


def test_a_pool_runs_records_of_one_key_concurrently_up_to_its_width() -> None:
    channel = Timed(width=3)
    channel.offer(reading(), [raw(n, "same") for n in range(5)])
    assert [number(each) for each in channel.all_started()] == [0, 1, 2]


def test_a_key_that_is_set_aside_does_not_block_its_lane() -> None:
    channel, shard = Timed(), reading()
    channel.offer(shard, [raw(1, "a"), raw(2, "a"), raw(3, "b"), raw(4, "a")])
    channel.set_aside(channel.started(), due_s=5.0)
    assert channel.worked_off(0.0) == [3]
    assert channel.take_at(4.999) is None
    assert channel.worked_off(5.0) == [1, 2, 4]
    assert not shard.arrived


def test_records_that_are_set_aside_free_their_channel_capacity() -> None:
    channel = Timed(channel_records=2)
    channel.offer(reading(), [raw(n, "a") for n in range(10)] + [raw(10, "b")])
    channel.set_aside(channel.started(), due_s=9.0)
    assert channel.worked_off() == [10]


def test_a_retry_goes_before_what_arrived_later() -> None:
    channel = Timed()
    channel.offer(reading(), [raw(1, "a"), raw(2, "b"), raw(3, "b")])
    channel.set_aside(channel.started(), due_s=1.0)
    channel.settle(channel.started())
    assert number(channel.started(1.0)) == 1


def test_records_that_a_retry_has_unblocked_do_not_start_after_the_lease_is_lost() -> None:
    channel, shard = Timed(width=2), reading()
    channel.offer(shard, [raw(1), raw(2), raw(3)])
    channel.set_aside(channel.started(), due_s=1.0)
    assert channel.worked_off() == []
    channel.settle(channel.started(1.0))
    channel.close(shard, lost=True)
    assert channel.all_started(1.0) == []


def test_a_key_continues_in_another_shard_when_the_shard_of_its_failed_record_is_lost() -> None:
    channel, lost = Timed(), reading("lost")
    channel.offer(lost, [raw(1)])
    channel.set_aside(channel.started(), due_s=9.0)
    channel.offer(reading("kept"), [raw(2), raw(3)])
    assert channel.worked_off() == []
    channel.close(lost, lost=True)
    assert channel.worked_off() == [2, 3]


def test_a_key_keeps_its_order_after_a_record_was_released_twice() -> None:
    channel = Timed()
    channel.offer(reading(), [raw(1)])
    released = channel.started()
    channel.release(released)
    assert channel.confirm([released]) == []
    channel.release(released)
    channel.offer(reading(), [raw(1), raw(2)])
    assert [number(each) for each in channel.all_started()] == [1]


def test_a_key_that_is_not_valid_unicode_is_delivered_in_order() -> None:
    channel = Timed(lanes=4)
    channel.offer(reading(), [raw(n, "\ud83d") for n in range(3)])
    (first,) = channel.all_started()
    channel.settle(first)
    assert channel.worked_off() == [1, 2]


def test_records_without_a_key_do_not_block_each_other() -> None:
    channel, shard = Timed(lanes=4, width=1), reading()
    records = [{**raw(n), "PartitionKey": None} for n in range(20)]
    for record in records:
        del record["PartitionKey"]
    channel.offer(shard, records)
    running = channel.all_started()
    assert len(running) > 1
    assert {each.partition_key for each in running} == {None}
    failed = running.pop()
    channel.set_aside(failed, due_s=60.0)
    channel.settle(*running)
    assert len(channel.worked_off()) == 20 - 1 - len(running)


@given(
    keys=st.lists(st.sampled_from("abcdef"), min_size=1, max_size=60),
    lanes=st.integers(1, 5),
    script=st.lists(st.integers(0, 9), min_size=50, max_size=200),
)
def test_random_histories_keep_the_key_order_and_an_exact_watermark(
    keys: list[str], lanes: int, script: list[int]
) -> None:
    """Random steps take, settle or fail a record. The final steps settle all records."""
    channel, shard = Timed(lanes=lanes, channel_records=8), reading()
    channel.offer(shard, [raw(n, key) for n, key in enumerate(keys)])
    running: list[Delivery] = []
    handled: set[int] = set()

    def settle(delivery: Delivery) -> None:
        handled.add(number(delivery))
        channel.settle(delivery)
        first_open = next(n for n in range(len(keys) + 1) if n not in handled)
        assert shard.watermark == ((str(first_open - 1), 0) if first_open else None)

    now_s = 0.0
    for draw in [*script, *[0, 5] * (4 * len(keys))]:
        now_s += 1.0
        if draw < 4:
            delivery = channel.take_at(now_s)
            if delivery is not None:
                earlier = [n for n in range(number(delivery)) if keys[n] == keys[number(delivery)]]
                assert set(earlier) <= handled
                assert all(each.key != delivery.key for each in running)
                running.append(delivery)
        elif running and draw < 8:
            settle(running.pop(draw % len(running)))
        elif running:
            channel.set_aside(running.pop(draw % len(running)), now_s + draw)
        assert channel.waiting <= 8
    now_s += 100.0
    for _ in range(2 * len(keys)):
        for delivery in running:
            settle(delivery)
        running = channel.all_started(now_s)
    assert handled == set(range(len(keys)))
    assert not shard.arrived


# --- places, shares and bounds ------------------------------------------------------------------


def test_the_channel_queues_64_records_and_leaves_the_rest_in_the_backlog() -> None:
    channel, shard = Timed(), reading()
    pages(channel, [shard], 1_000)
    assert channel.waiting == 64
    assert len(shard.backlog) == 936
    assert not channel.reserve_read(shard)


def test_everything_arrives_however_small_the_channel() -> None:
    channel, shard = Timed(channel_records=1), reading()
    pages(channel, [shard], 500)
    assert channel.worked_off() == list(range(500))
    assert not shard.arrived


@pytest.mark.parametrize(("count", "share"), [(1, 64), (2, 32), (3, 21), (64, 1)])
def test_each_shard_that_has_data_gets_a_fair_share(count: int, share: int) -> None:
    channel = Timed()
    shards = [reading(f"shard-{n}") for n in range(count)]
    pages(channel, shards, 200)
    assert channel.waiting == share * count
    assert {shard.waiting for shard in shards} == {share}


def test_shards_take_turns_if_they_outnumber_the_channel_capacity() -> None:
    channel = Timed(width=100, channel_records=4)
    shards = [reading(f"shard-{n}") for n in range(10)]
    pages(channel, shards, 3)
    turns = [each.shard.shard_id for each in channel.all_started()]
    assert len(turns) == 30
    for length in range(1, 31):
        served = [turns[:length].count(shard.shard_id) for shard in shards]
        assert max(served) - min(served) <= 2


def test_a_shard_that_filled_the_channel_yields_half_of_it_to_a_second_shard() -> None:
    """A blocked handler of shard A must not keep shard B out."""
    channel = Timed(lanes=2)
    first, second = reading("A"), reading("B")
    channel.offer(first, [raw(n, "alice") for n in range(64)])
    assert number(channel.started()) == 0
    channel.offer(first, [raw(64, "alice")])
    assert channel.waiting == 64
    channel.offer(second, [raw(n, "bob") for n in range(100)])
    assert channel.waiting == 64
    assert (first.waiting, second.waiting) == (32, 32)
    assert channel.worked_off() == list(range(100))
    assert not second.arrived


def test_displaced_records_keep_their_order() -> None:
    channel = Timed(channel_records=4)
    first, second = reading("A"), reading("B")
    channel.offer(first, [raw(n, "a") for n in range(6)])
    channel.offer(second, [raw(n, "b") for n in range(4)])
    seen = []
    while (delivery := channel.take_at()) is not None:
        seen.append((delivery.shard.shard_id, number(delivery)))
        channel.settle(delivery)
    assert [n for shard, n in seen if shard == "A"] == [0, 1, 2, 3, 4, 5]
    assert [n for shard, n in seen if shard == "B"] == [0, 1, 2, 3]


def test_a_shard_at_its_bound_of_unsettled_records_admits_no_more() -> None:
    channel, shard = Timed(unsettled_records=5), reading()
    channel.offer(shard, [raw(n, "stuck" if n == 0 else f"k{n}") for n in range(20)])
    channel.set_aside(channel.started(), due_s=1e9)
    assert channel.worked_off() == [1, 2, 3, 4]
    assert "unsettled_records" in channel.describe_wait(shard)
    assert not channel.reserve_read(shard)
    assert len(shard.backlog) == 15
    told = []
    shard.notify = lambda: told.append(True)
    assert channel.worked_off(1e9) == [0, *range(5, 20)]
    assert told


def test_a_shard_at_its_bound_of_unsettled_bytes_is_read_no_further() -> None:
    channel, shard = Timed(unsettled_bytes=100), reading()
    channel.offer(shard, [raw(n, f"k{n}", b"x" * 40) for n in range(3)])
    assert not channel.reserve_read(shard)
    channel.set_aside(first := channel.started(), due_s=1e9)
    channel.settle(channel.started())
    # The second record is settled, but stays in memory until the watermark passes it.
    assert not channel.reserve_read(shard)
    told = []
    shard.notify = lambda: told.append(True)
    channel.resume(first)
    channel.settle(channel.started())
    assert told
    assert channel.reserve_read(shard)


def test_a_reader_is_notified_once_its_backlog_is_small() -> None:
    channel = Timed(channel_records=4, read_ahead_records=3, width=100)
    shard = reading()
    pages(channel, [shard], 10)
    told = []
    shard.notify = lambda: told.append(len(shard.backlog))
    assert not channel.reserve_read(shard)
    channel.all_started()
    assert told == [2]
    assert channel.reserve_read(shard)


def test_reads_in_progress_reserve_their_maximum_size() -> None:
    channel = Timed(read_ahead_bytes=100)
    first, second = reading("A"), reading("B")
    told = []
    second.notify = lambda: told.append(True)
    assert channel.reserve_read(first, 80)
    assert not channel.reserve_read(second, 80)
    channel.offer(first, [raw(0, data=b"x" * 10)])
    assert told
    assert channel.reserve_read(second, 80)
    channel.offer(second, [])
    assert channel.reserve_read(first, 1_000)  # One read is always allowed, whatever its size.


@pytest.mark.parametrize("name", ["channel_records", "unsettled_bytes"])
def test_a_bound_below_one_is_refused_by_name(name: str) -> None:
    with pytest.raises(SettingsError, match=name):
        Bounds(**{name: 0})


# --- the end of a reading -----------------------------------------------------------------------


def test_nothing_starts_at_or_past_the_deadline() -> None:
    channel, shard = Timed(), reading()
    told = []
    shard.notify = lambda: told.append(True)
    shard.deadline_s = 9.0
    pages(channel, [shard], 3)
    channel.settle(channel.started(8.999))
    assert channel.take_at(9.0) is None
    assert shard.lost
    assert told
    assert channel.waiting == 0


def test_a_record_that_settles_after_its_shard_was_closed_moves_no_watermark() -> None:
    channel, shard = Timed(), reading()
    pages(channel, [shard], 3)
    running = channel.started()
    channel.close(shard)
    channel.settle(running)
    assert shard.watermark is None
    assert (shard.running, channel.waiting) == (0, 0)
    channel.offer(shard, [raw(9)])
    assert channel.take_at() is None


def test_a_drain_finishes_what_started_and_what_came_before_it() -> None:
    channel, shard = Timed(lanes=2), reading()
    channel.offer(shard, [raw(0, "alice"), raw(1, "carol"), raw(2, "bob"), raw(3, "alice")])
    first, third = channel.started(), channel.started()
    assert [number(first), number(third)] == [0, 2]
    channel.halt(shard)
    channel.settle(third)
    assert not channel.is_drained(shard)
    channel.settle(first)
    assert channel.worked_off() == [1]
    assert channel.is_drained(shard)
    assert shard.watermark == ("2", 0)


def test_a_drain_does_not_wait_for_a_key_that_keeps_failing() -> None:
    channel, shard = Timed(), reading()
    channel.offer(shard, [raw(0, "bad"), raw(1, "bad"), raw(2, "good"), raw(3, "good")])
    bad = channel.started()
    bad.postponements = 3
    channel.set_aside(bad, due_s=60.0)
    good = channel.started()
    assert number(good) == 2
    channel.halt(shard)
    channel.settle(good)
    assert channel.is_drained(shard)
    assert channel.take_at(60.0) is None


def test_a_repeated_failure_during_a_drain_ends_the_drain() -> None:
    channel, shard = Timed(lanes=2), reading()
    channel.offer(shard, [raw(0, "alice"), raw(1, "carol"), raw(2, "bob")])
    first, third = channel.started(), channel.started()
    channel.halt(shard)
    first.postponements = 3
    channel.set_aside(first, due_s=1.0)
    channel.settle(third)
    assert channel.is_drained(shard)
    assert shard.watermark is None


def test_an_ended_shard_notifies_its_reader_when_it_is_drained() -> None:
    channel, shard = Timed(), reading()
    told = []
    shard.notify = lambda: told.append(True)
    pages(channel, [shard], 1)
    channel.end(shard)
    assert not told
    assert not channel.has_ended(shard)
    assert channel.worked_off() == [0]
    assert told
    assert channel.has_ended(shard)


# --- aggregates ---------------------------------------------------------------------------------


def aggregate(*records: tuple[str, bytes]) -> bytes:
    """Returns a KPL aggregate of (key, data) pairs, with one key table entry for each pair."""

    def field(tag: int, value: bytes) -> bytes:
        return bytes([tag << 3 | 2, len(value)]) + value

    keys = b"".join(field(1, key.encode()) for key, _ in records)
    packed = b"".join(
        field(3, bytes([1 << 3, index]) + field(3, data)) for index, (_, data) in enumerate(records)
    )
    message = keys + packed
    return MAGIC + message + hashlib.md5(message, usedforsecurity=False).digest()


THREE = aggregate(("a", b"0"), ("b", b"1"), ("c", b"2"))


def test_user_records_have_their_own_key_and_sub_sequence_number() -> None:
    channel, shard = Timed(width=9), reading()
    channel.offer(shard, [raw(7, "outer", THREE), raw(8, "d", b"3")])
    started = channel.all_started()
    seen = started
    assert [(each.sequence_number, each.sub, each.partition_key) for each in seen] == [
        ("7", 0, "a"),
        ("7", 1, "b"),
        ("7", 2, "c"),
        ("8", 0, "d"),
    ]
    channel.settle(*reversed(started[:2]))
    assert shard.watermark == ("7", 1)


@pytest.mark.parametrize(
    ("through", "rest"),
    [((7, 1), [("7", 2), ("8", 0)]), ((7, 2), [("8", 0)]), ((8, 0), []), (None, None)],
)
def test_after_a_crash_within_an_aggregate_only_its_rest_is_delivered(
    through: tuple[int, int] | None, rest: list[tuple[str, int]] | None
) -> None:
    channel = Timed(width=9)
    shard = ShardProgress(stream="orders", shard_id="shard", skip_through=through)
    channel.offer(shard, [raw(7, "outer", THREE), raw(8, "d", b"3")])
    places = [each.position for each in channel.all_started()]
    assert places == ([("7", 0), ("7", 1), ("7", 2), ("8", 0)] if rest is None else rest)


def test_no_part_is_skipped_if_the_checkpointed_record_has_expired():
    channel = Timed(width=9)
    shard = ShardProgress(stream="orders", shard_id="shard", skip_through=(6, 1))
    channel.offer(shard, [raw(7, "outer", THREE)])
    assert [part.position for part in channel.all_started()] == [("7", 0), ("7", 1), ("7", 2)]


def test_the_filter_leaves_out_what_a_split_has_given_to_another_shard() -> None:
    """The filter uses the MD5 hash of each partition key, as Kinesis does to select a shard."""
    channel = Timed(width=9, filters=True)
    middle = 2**127
    keys = {int.from_bytes(hashlib.md5(key.encode()).digest()) < middle: key for key in "abcdef"}
    shard = ShardProgress(stream="orders", shard_id="shard", hash_range=(0, middle - 1))
    channel.offer(shard, [raw(7, "outer", aggregate((keys[False], b"0"), (keys[True], b"1")))])
    (mine,) = channel.all_started()
    assert (mine.position, mine.partition_key) == (("7", 1), keys[True])
    assert channel.outside_range == 1


def test_the_filter_keeps_a_record_whose_explicit_hash_key_is_not_a_number() -> None:
    user_record = number_field(1, 0) + number_field(2, 0) + field(3, b"kept")
    data = sealed(field(1, b"a") + field(2, b"not a number") + field(3, user_record))
    channel = Timed(filters=True)
    shard = ShardProgress(stream="orders", shard_id="shard", hash_range=(0, 1))
    channel.offer(shard, [raw(7, "outer", data)])
    assert [each.raw["Data"] for each in channel.all_started()] == [b"kept"]


def test_a_large_aggregate_does_not_overfill_the_channel() -> None:
    many = aggregate(*((f"k{n}", b"x") for n in range(20)))
    channel = Timed(channel_records=4)
    channel.offer(reading(), [raw(7, "outer", many)])
    assert channel.waiting == 4
    assert len(channel.worked_off()) == 20


@pytest.mark.parametrize("first", [0, 1, 1_000, 2_499])
def test_a_huge_aggregate_is_expanded_in_parts(first):
    channel = Timed(width=9_999)
    shard = ShardProgress(stream="s", shard_id="a", skip_through=(7, first - 1))
    channel.offer(shard, [raw(7, "outer", packed([("k", b"x")] * 2_500)), raw(8)])
    assert len(shard.backlog) < 1_000
    started = channel.all_started()
    assert [x.position for x in started] == [*(("7", n) for n in range(first, 2_500)), ("8", 0)]
    channel.settle(*started)
    assert not any(channel.usage().values())


def test_a_plain_payload_that_starts_with_the_magic_is_one_record() -> None:
    channel = Timed(width=9)
    channel.offer(reading(), [raw(7, "outer", MAGIC + b"not an aggregate at all, really")])
    (only,) = channel.all_started()
    assert only.partition_key == "outer"


# --- budgets ------------------------------------------------------------------------------------


@given(
    steps=st.lists(st.tuples(st.integers(0, 19), st.integers(0, 2)), min_size=20, max_size=120),
    lanes=st.integers(1, 3),
    filters=st.booleans(),
)
def test_every_budget_returns_to_zero(steps, lanes, filters):
    channel = Timed(lanes=lanes, filters=filters, channel_records=4, unsettled_records=9)
    shards = [
        ShardProgress(stream="s", shard_id=name, skip_through=(5, 1), hash_range=(0, 2**127))
        for name in "ABC"
    ]
    payloads, running = [b"plain", THREE, THREE, aggregate(), MAGIC + b"damaged"], []
    for position, (step, which) in enumerate(steps):
        shard = shards[which]
        if step < len(payloads):
            channel.reserve_read(shard, 1_000)
            channel.offer(shard, [raw(position, "a", payloads[step])])
        elif step < 11:
            running += channel.all_started(position)
        elif step < 15 and running:
            channel.settle(running.pop())
        elif step < 17 and running:
            channel.set_aside(running.pop(0), position + 5)
        elif step == 17 and running:
            channel.release(running.pop())
        elif step >= 18 and which:
            channel.reserve_read(shard, 1_000)
            (channel.halt if step == 18 else channel.close)(shard)
    channel.settle(*running)
    channel.worked_off(1e9)
    assert not any(channel.usage().values()), channel.usage()
    for shard in shards:
        assert channel.is_drained(shard)
        if shard.halted:
            channel.close(shard)
        assert (shard.waiting, shard.unsettled, shard.unsettled_bytes) == (0, 0, 0)


@pytest.mark.parametrize("freed_by", ["handling", "closing"])
def test_a_reader_is_woken_when_another_shard_frees_the_budget_without_reading_again(freed_by):
    channel = Timed(channel_records=1, read_ahead_bytes=100)
    first, second, woken = reading("A"), reading("B"), []
    second.notify = lambda: woken.append(True)
    channel.offer(first, [raw(n, data=b"x" * 60) for n in range(3)])
    assert not channel.reserve_read(second, 50)
    assert "120 bytes of read_ahead_bytes=100" in channel.describe_wait(second)
    channel.worked_off() if freed_by == "handling" else channel.close(first)
    assert woken
    assert channel.reserve_read(second, 50)


def test_channel_bytes_limits_the_queued_payload_but_always_admits_one_record():
    channel = Timed(channel_bytes=100)
    channel.offer(reading(), [raw(n, data=b"x" * 500) for n in range(5)])
    assert channel.waiting == 1
    assert channel.worked_off() == [0, 1, 2, 3, 4]


def test_no_record_overtakes_one_that_was_released():
    channel, shard = Timed(), reading()
    channel.offer(shard, [raw(0), raw(1)])
    channel.release(channel.started())
    assert channel.take_at() is None
    assert shard.lost


def test_records_that_are_parked_together_have_no_gap():
    """The second half of a split batch is neither waiting nor part of the caller's half."""
    channel = Timed(width=4)
    channel.offer(reading(), [raw(n) for n in range(6)])
    batch = channel.all_started()
    assert [
        number(each) for each in channel.find_later_records_of_key(batch[0], batch[:2], 50)
    ] == [1]
    assert [number(each) for each in channel.find_later_records_of_key(batch[0], batch, 50)] == [
        1,
        2,
        3,
        4,
        5,
    ]


# --- threads ------------------------------------------------------------------------------------


@pytest.mark.parametrize(("lanes", "width"), [(4, 1), (1, 4)], ids=["by key", "a pool"])
def test_concurrent_threads_lose_no_record_and_keep_the_key_order(lanes: int, width: int) -> None:
    """Records are displaced from the lanes and set aside while the workers run."""
    channel = Channel(Bounds(channel_records=16), time.monotonic, lanes=lanes, width=width)
    shards = [reading(str(number)) for number in range(3)]
    seen: dict[tuple[str, str | None], list[int]] = defaultdict(list)
    failed: set[int] = set()

    def work() -> None:
        done, more = None, threading.Semaphore(0)
        while not channel.stopped:
            record, done = channel.take(done, more.release), None
            if record is None:
                more.acquire()
            elif (place := number(record)) % 50 == 7 and place not in failed:
                failed.add(place)
                channel.set_aside(record)
                channel.resume(record)
            else:
                seen[record.shard.shard_id, record.partition_key].append(place)
                done = record

    was_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    threads = [threading.Thread(target=work) for _ in range(4)]
    try:
        for thread in threads:
            thread.start()
        for first in range(0, 6_000, 40):
            shard = shards[first // 40 % 3]
            channel.offer(shard, [raw(n, f"k{n % 9}") for n in range(first, first + 40)], 40)
            for each in shards:
                channel.get_new_watermark(each, ("", 0))
        while any(each.arrived or each.backlog for each in shards):
            for each in shards:
                channel.get_new_watermark(each, ("", 0))
    finally:
        channel.stop()
        sys.setswitchinterval(was_s)
        for thread in threads:
            thread.join()
    assert width > 1 or all(numbers == sorted(numbers) for numbers in seen.values())
    assert sorted(n for numbers in seen.values() for n in numbers) == list(range(6_000))
    assert channel.handled == 6_000
    assert not any(channel.usage().values())
    assert [each.waiting for each in shards] == [0, 0, 0]


def test_a_large_reservation_is_not_overtaken_by_small_ones():
    channel = Timed(read_ahead_bytes=100)
    first, large, small = reading("A"), reading("B"), reading("C")
    assert channel.reserve_read(first, 30)
    assert not channel.reserve_read(large, 80)
    assert not channel.reserve_read(small, 30)
    channel.offer(first, [])
    assert not channel.reserve_read(first, 30)
    assert channel.reserve_read(large, 80)


def test_a_small_reservation_overtakes_one_that_waits_for_handlers():
    channel = Timed(channel_records=1, read_ahead_bytes=100)
    channel.offer(reading("A"), [raw(n, data=b"x" * 50) for n in range(2)])
    assert not channel.reserve_read(reading("B"), 80)
    assert channel.reserve_read(reading("C"), 30)


def test_the_displaced_records_of_a_draining_shard_do_not_wait_for_the_turns_of_other_shards():
    channel, draining = Timed(lanes=2, channel_records=8), reading("draining")
    channel.offer(draining, [*(raw(n, "alice") for n in range(7)), raw(7, "bob")])
    running = channel.all_started()
    for name in range(30):
        channel.offer(reading(str(name)), [raw(100 + n, "carol") for n in range(10)])
    assert draining.displaced
    channel.halt(draining)
    channel.settle(*running)
    assert channel.worked_off().index(6) < 60


def test_the_hash_range_filter_keeps_every_part_if_the_lease_has_no_range():
    channel = Timed(filters=True)
    channel.offer(reading(), [raw(1, data=packed([("a", b"1"), ("b", b"2")]))])
    assert channel.worked_off() == [1, 1]
