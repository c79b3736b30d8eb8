"""Runs worker histories on all cores until one violates the delivery contract.

Run it with ``python -m tests.shardlane.consumer.sim.soak``.
"""

from __future__ import annotations

import argparse
import logging
import os
import sys

from tests.shardlane.consumer.sim.history import (
    History,
    busy,
    drawn,
    large_events,
    large_fleet,
    regained,
)
from tests.shardlane.consumer.sim.report import breach_of
from tests.shardlane.consumer.sim.world import play
from tests.shardlane.histories.soak import first_breaking


def history_of(seed: int) -> History:
    if seed % 500 == 499:
        return large_fleet(seed, scale=17)  # About 200 shards on 20 workers.
    if seed % 25 == 24:
        return large_fleet(seed)
    if seed % 50 == 37:
        return large_events(seed)
    if seed % 10 == 1:
        return regained(seed)
    return busy(seed) if seed % 5 == 0 else drawn(seed)


def breaks(seed: int) -> bool:
    logging.disable(logging.CRITICAL)
    return play(history_of(seed)).breach is not None


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.shardlane.consumer.sim.soak", description=__doc__
    )
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=20_000, help="how many")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    given = parser.parse_args()
    logging.disable(logging.CRITICAL)
    seeds = range(given.first, given.first + given.seeds)
    seed = first_breaking(breaks, seeds, given.processes)
    if seed is not None:
        print(breach_of(history_of(seed)))
        return 1
    print(f"{given.seeds} histories from seed {given.first} on kept the contract")
    return 0


if __name__ == "__main__":
    sys.exit(main())
