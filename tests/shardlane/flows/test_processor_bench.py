"""Tests that the benchmarks run and report results. The tests do not check speed."""

from __future__ import annotations

import asyncio
import sys

import pytest

from bench import full_batches, processor
from bench.cold_import import layer_bytes
from bench.ratios import Result
from bench.table_stub import empty_tls_table


def test_both_processors_take_the_benchmarks_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processor, "IO_S", 0.0)
    for pair in (processor.decoding(parks=True, entrypoint=True), processor.waiting()):
        result = processor.compare("few", pair, processor.event_of(4, 2), rounds=2, calls=1)
        assert len(result.ours_s) == len(result.peer_s) == 2
        assert min(*result.ours_s, *result.peer_s) > 0


def test_result_gives_the_quartiles_of_paired_ratios_and_checks_the_median() -> None:
    ours_s, peer_s = [10.0, 2.0, 6.0, 4.0, 9.0], [10.0, 1.0, 2.0, 1.0, 1.0]
    assert str(Result("row", ours_s, peer_s, 3.0)).endswith("3.00 (2.00–4.00), limit 3: met")
    assert str(Result("row", ours_s, peer_s, 2.5)).endswith("MISSED")


def test_memory_levels_off_only_after_a_run_of_steady_events():
    steady = [150] * full_batches.STEADY_EVENTS
    assert not full_batches.has_leveled_off(steady)
    assert not full_batches.has_leveled_off([140, *steady])
    assert full_batches.has_leveled_off([140, 149, *steady])


@pytest.mark.long("it starts the runtime client and a table")
@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")
@pytest.mark.parametrize("setup", ["powertools", "4-workers"])
def test_full_batches_run_under_the_runtime_client(setup, monkeypatch):
    monkeypatch.setattr(full_batches, "has_leveled_off", lambda peaks: len(peaks) == 2)
    with empty_tls_table() as table:
        assert min(asyncio.run(full_batches.measure("large", setup, table))) > 0


def test_the_layer_is_small() -> None:
    zipped, size = layer_bytes()
    assert 50_000 < zipped < size < 2_000_000
