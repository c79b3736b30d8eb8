"""A handler's error is logged while its calls keep failing in real threads."""

import asyncio
import threading

import pytest

from shardlane import Backoff, FailurePolicy, PartialFailure
from shardlane.consumer import LeaseTimings, Tuning, by_key, workers
from tests.shardlane.consumer.realtime import Stream, running


class SkippingLoop(asyncio.SelectorEventLoop):
    """A real event loop whose clock a handler can advance, instead of waiting for a timeout."""

    skipped_s = 0

    def time(self):
        return super().time() + self.skipped_s


@pytest.mark.parametrize("count", [1, 4])
@pytest.mark.parametrize("is_bulk", [False, True], ids=["record", "bulk"])
def test_outage_is_logged_before_any_record_has_an_outcome(count, is_bulk, caplog):
    stream, loop, lock = Stream(), SkippingLoop(), threading.Lock()
    keys, committed, restored = [f"key-{number}" for number in range(8)], [], threading.Event()
    for key in keys:
        stream.put(b"order", key)
    subscription = stream.subscription(
        on_failure=FailurePolicy.stop(1_000_000, Backoff(10, 1, 10)),
        tuning=Tuning(timings=LeaseTimings(ttl_s=3_600, scan_s=0.01)),
    )

    def handle(argument):
        records = argument if is_bulk else [argument]
        if restored.is_set():
            committed.extend(record.partition_key for record in records)
            return
        with lock:
            loop.skipped_s = min(loop.skipped_s + 3, 15)
        error = TimeoutError("the database did not answer")
        raise PartialFailure(dict.fromkeys(range(len(records)), error)) if is_bulk else error

    async def main():
        run = (
            subscription.run_batches(handle, wait_ms=0, workers=count)
            if is_bulk
            else subscription.run(handle, workers(count, by_key))
        )
        async with running(subscription, run) as until:
            await until(lambda: "failed and will be retried: TimeoutError: the" in caplog.text)
            restored.set()
            await until(lambda: len(committed) == len(keys))

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(main())
    assert sorted(committed) == keys
