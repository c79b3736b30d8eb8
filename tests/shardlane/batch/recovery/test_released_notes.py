"""A recovery note of an earlier release is continued, so that a rollout costs no timeout."""

from shardlane import FailurePolicy, ParkingLot
from shardlane.parking.stores import key_hash
from tests.shardlane.batch.function import hangs, rows
from tests.shardlane.parking.lots import CONSUMER
from tests.shardlane.parking.released_code import load_table
from tests.shardlane.parking.table_fixtures import credentials, dynamodb, one_dynamodb
from tests.support.delivery import TIMEOUT

__all__ = ["credentials", "dynamodb", "one_dynamodb"]


def test_a_timeout_that_release_0_4_recorded_is_not_repeated(deploy, dynamodb):
    load_table("6ae4556", dynamodb)
    policy = FailurePolicy.park(ParkingLot(consumer=CONSUMER, store=dynamodb))
    function = deploy(hangs(1), policy=lambda _: policy)
    function.now_s = 31.0
    first_timeout, *later_ends = deploy(hangs(1)).deliver(rows(3))
    assert first_timeout == TIMEOUT
    assert function.deliver(rows(3)) == later_ends
    assert function.committed == [0, 2]
    assert dynamodb.depth(CONSUMER, key_hash("k1")) == 1
