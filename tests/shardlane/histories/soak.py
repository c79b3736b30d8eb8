"""Runs batch and redrive histories on all cores until one violates the delivery contract.

Run it with ``python -m tests.shardlane.histories.soak``.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterable

from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.flows.parking_world import CROWD, FIRE, SPARSE, STORM, played, varied
from tests.shardlane.histories.history import bursts, demanding, drawn, unpacked
from tests.shardlane.histories.report import breach_of
from tests.shardlane.histories.world import play

_EVERY = 500
_KINDS = (drawn, demanding, unpacked, bursts)


def batches_break(seed: int) -> bool:
    logging.disable(logging.CRITICAL)
    return any(play(draw(seed)).breaches for draw in _KINDS)


def redrives_break(seed: int) -> bool:
    logging.disable(logging.CRITICAL)
    return bool(broken_redrives(seed))


def broken_redrives(seed: int) -> list[str]:
    """Return one history's breaches. Consecutive seeds cover every variant and fault profile."""
    weather = (STORM, FIRE, CROWD, SPARSE)[seed // 8 % 4]
    with played(varied(seed, MemoryParkingStore(), weather)) as broken:
        return broken


def first_breaking(
    breaks: Callable[[int], bool], seeds: Iterable[int], processes: int
) -> int | None:
    seeds, began_s = list(seeds), time.monotonic()
    with multiprocessing.get_context("spawn").Pool(processes) as pool:
        for done, broken in enumerate(pool.imap(breaks, seeds, chunksize=10), start=1):
            if broken:
                return seeds[done - 1]
            if done % _EVERY == 0:
                print(f"{done} histories, {time.monotonic() - began_s:.0f} s", flush=True)
    return None


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.shardlane.histories.soak", description=__doc__
    )
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=2_000, help="histories of batches")
    parser.add_argument("--redrives", type=int, default=500, help="histories of redrives")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    given = parser.parse_args()
    logging.disable(logging.CRITICAL)
    batches = range(given.first, given.first + given.seeds)
    seed = first_breaking(batches_break, batches, given.processes)
    if seed is not None:
        print(f"seed {seed}", *filter(None, (breach_of(draw(seed)) for draw in _KINDS)), sep="\n")
        return 1
    redrives = range(given.first, given.first + given.redrives)
    seed = first_breaking(redrives_break, redrives, given.processes)
    if seed is not None:
        print(f"redrive seed {seed}", *broken_redrives(seed), sep="\n")
        return 1
    print(
        f"{given.seeds} histories of batches and {given.redrives} of redrives from seed "
        f"{given.first} on kept the contract"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
