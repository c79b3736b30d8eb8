"""The owner check in a parking transaction passes only for the worker that holds the lease."""

from __future__ import annotations

import asyncio

import boto3
import pytest

from shardlane.consumer.leases import Change, Done, Lease, LeaseTable
from tests.shardlane.consumer.contract.lease_checks import taken
from tests.shardlane.consumer.contract.lease_tables import ME, OTHER, LeaseTables, row


async def free(leases: LeaseTable) -> None:
    await leases.create(Lease(shard_id="s"))


async def mine(leases: LeaseTable) -> None:
    await taken(leases, ME)


async def anothers(leases: LeaseTable) -> None:
    await taken(leases, OTHER)


async def mine_to_finish(leases: LeaseTable) -> None:
    """This worker is handing the lease over, and the other worker is waiting for it."""
    await taken(leases, ME)
    assert isinstance(await leases.hand_off("s", ME, OTHER), Done)


async def promised_to_me(leases: LeaseTable) -> None:
    """The other worker is handing the lease over to this one, and has not finished."""
    await taken(leases, OTHER)
    assert isinstance(await leases.hand_off("s", OTHER, ME), Done)


async def given_up_by_me(leases: LeaseTable) -> None:
    await mine_to_finish(leases)
    found = await row(leases)
    assert found is not None
    given_up = Change(give_up=True, handing_over=True)
    assert isinstance(await leases.write("s", found.counter, ME, given_up), Done)


async def gone(leases: LeaseTable) -> None:
    """The lease has been deleted."""


@pytest.mark.parametrize("kind", ["dynamodb", "dynamodb-multi-stream"])
@pytest.mark.parametrize(
    ("state", "passes"),
    [
        (free, False),
        (mine, True),
        (anothers, False),
        (mine_to_finish, True),
        (promised_to_me, False),
        (given_up_by_me, False),
        (gone, False),
    ],
    ids=lambda each: getattr(each, "__name__", None),
)
def test_the_owner_check_passes_only_for_the_lease_holder(
    state: object, passes: bool, kind: str, tables: LeaseTables
) -> None:
    async def main() -> bool:
        leases = await tables.empty(kind)
        await state(leases)  # type: ignore[operator]
        check = leases.owner_check("s", ME)
        assert check is not None
        client = boto3.client("dynamodb", region_name="eu-west-1")
        try:
            client.transact_write_items(TransactItems=[{"ConditionCheck": dict(check)}])
        except client.exceptions.TransactionCanceledException:
            return False
        finally:
            client.close()
        return True

    assert asyncio.run(main()) is passes


def test_the_memory_lease_store_has_no_owner_check(
    tables: LeaseTables,
) -> None:
    async def main() -> object:
        return (await tables.empty("memory")).owner_check("s", ME)

    assert asyncio.run(main()) is None
