"""A resend reads about what its batches need, and leaves read quota to the live consumers."""

from itertools import pairwise

import pytest

from tests.cli.redrive.timed_account import SHARDS, account, numbers

__all__ = ["account"]

MIB = 1024 * 1024


@pytest.mark.parametrize(
    ("records", "size_bytes", "batch"),
    [(11_000, 1_024, 1), (11_000, 1_024, 100), (50, 1_000_000, 4)],
)
def test_resend_reads_only_its_batches_and_leaves_quota(account, records, size_bytes, batch):
    discarded = account.put(records, size_bytes)[: 10 * batch]
    for first in range(0, len(discarded), batch):
        account.discard(discarded[first : first + batch])
    assert account.resend("--function", "billing") == 0
    assert (account.handled, account.bodies) == (numbers(discarded), {})
    assert [size for _, size in account.reads] == [batch * size_bytes] * 10
    for (at_s, size), (next_s, _) in pairwise(account.reads):
        assert next_s - at_s > 0.99 * max(0.25, size / MIB)


def test_reads_of_different_shards_do_not_wait_for_each_other(account):
    discarded = [account.put(10, shard=shard)[0] for shard in range(SHARDS)]
    for record in discarded:
        account.discard([record])
    assert account.resend() == 0
    assert (account.handled, account.clock.slept_s) == (numbers(discarded), [])


def test_filtered_batch_is_read_in_growing_pages(account):
    in_range = account.put(11_000)[:5_000]
    account.discard([in_range[0], in_range[-1]])
    assert account.resend("--whole-range") == 0
    assert account.handled == numbers(in_range)
    sizes = [size for _, size in account.reads]
    assert len(sizes) < 20
    assert max(sizes) <= MIB
    assert sum(sizes) <= 6_000 * 1_024


def test_message_stays_hidden_during_a_read_that_outlasts_its_visibility_timeout(account):
    in_range = account.put(90, 1_000_000)
    account.discard([in_range[0], in_range[-1]])
    assert account.resend("--function", "billing", "--whole-range") == 0
    assert (account.handled, account.bodies) == (numbers(in_range), {})
