"""``shardlane why``: reports whether one key is parked, also through its exit code."""

from __future__ import annotations

import argparse

from shardlane_cli import compat
from shardlane_cli.aws import account
from shardlane_cli.lot import Lot, add_key, add_lot
from shardlane_cli.parked_records import explain


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Check whether a key is parked. If it is, show the error, the traceback and the commands "
        "that repair it, and exit with 1. If it is not, exit with 0."
    )
    add_key(parser.add_mutually_exclusive_group(required=True))
    add_lot(parser)
    compat.add_flags(parser, "why")


def execute(given: argparse.Namespace) -> int:
    with account(given) as clients:
        lot = Lot(clients, given)
        if (key := lot.find(given)) is not None:
            explain(lot, key, given, limit=1)
            return 1
        print(lot.not_parked(given.key))
    print("If the key's records are late, `shardlane stuck` shows what blocks their shard.")
    return 0
