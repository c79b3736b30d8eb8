"""The channel finishes no shard early, and starts no record after the shard's lease."""

from tests.shardlane.consumer.builders import Timed, raw, reading


def test_a_closed_shard_does_not_end_while_its_records_wait_for_room_in_the_lanes():
    channel, busy, closed = Timed(channel_records=1), reading("busy"), reading("closed")
    channel.offer(busy, [raw(1)])
    channel.offer(closed, [raw(2)])
    channel.end(closed)
    assert not channel.has_ended(closed)
    assert sorted(channel.worked_off()) == [1, 2]
    assert channel.has_ended(closed)


def test_a_closed_shard_does_not_end_if_its_lease_expires_before_its_last_record():
    channel, shard = Timed(), reading()
    channel.offer(shard, [raw(1)])
    channel.end(shard)
    channel.set_deadline(shard, 9)
    assert channel.worked_off(now_s=10) == []
    assert not channel.has_ended(shard)


def test_a_collected_batch_is_left_to_the_next_owner_once_the_lease_has_expired():
    channel, shard = Timed(width=2), reading()
    channel.set_deadline(shard, 9)
    channel.offer(shard, [raw(1), raw(2)])
    batch = channel.all_started()
    channel.clock.now_s = 10
    assert (len(batch), channel.confirm(batch), shard.watermark) == (2, [], None)


def test_a_record_that_is_given_up_at_shutdown_leaves_the_final_checkpoint_intact():
    channel, shard = Timed(width=2), reading()
    channel.offer(shard, [raw(1), raw(2)])
    first, second = channel.all_started()
    channel.stop()
    channel.settle(first)
    channel.release(second)
    assert channel.get_new_watermark(shard, ("0", 0)) == ("1", 0)
