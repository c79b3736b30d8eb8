"""Simulates a round of the published measurement with many random seeds."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from multiprocessing import get_context

from shardlane_lab.experiment import file as experiment_file
from shardlane_lab.experiment import shipped
from shardlane_lab.predict.fast_run import model_inputs
from shardlane_lab.predict.model import Reader, ShardLoad, ShardRun

MapSeeds = Callable[[Callable[[int], ShardRun], range], Iterator[ShardRun]]


def round_inputs(name: str) -> tuple[ShardLoad, list[Reader]]:
    return model_inputs(experiment_file.load(shipped()[f"round-{name}"]))


@contextmanager
def seed_mapper(processes: int) -> Iterator[MapSeeds]:
    """Yields a ``map`` function that spreads simulations over ``processes`` processes. The results
    do not depend on the number of processes."""
    if processes == 1:
        yield map
        return
    # Spawn the processes, because forking is unsafe while the progress display runs a thread.
    with ProcessPoolExecutor(processes, mp_context=get_context("spawn")) as pool:
        yield partial(pool.map, chunksize=5)
