"""A run on AWS removes the stream consumers that it registered."""

import asyncio
import threading
from contextlib import AsyncExitStack

from shardlane_lab.experiment.aws import OUTPUTS, AwsRun
from shardlane_lab.experiment.file import Experiment
from shardlane_lab.experiment.progress import Progress

HANG_S = 60
EXPERIMENT = {
    "name": "stopped",
    "title": "One additional stream consumer",
    "seconds": 1,
    "load": {"rate_per_s": 1},
    "consumers": [{"kind": "shardlane-efo"}],
}


class SlowRegistration:
    """A Kinesis client whose registration ends when the test allows it."""

    def __init__(self):
        self.started, self.may_end = threading.Event(), threading.Event()
        self.completed = []

    def register_stream_consumer(self, **request):
        self.started.set()
        assert self.may_end.wait(HANG_S)
        self.completed.append("register")

    def deregister_stream_consumer(self, **request):
        self.completed.append("deregister")


def test_a_run_that_is_stopped_during_a_registration_deregisters_after_it():
    kinesis = SlowRegistration()
    run = AwsRun(
        Experiment.model_validate(EXPERIMENT),
        Progress("stopped"),
        clients=lambda service: kinesis,
        outputs={name: name for name in OUTPUTS},
        environment={},
        in_region=False,
    )

    async def stop_during_registration():
        async with AsyncExitStack() as cleanup:
            preparing = asyncio.create_task(run.prepare(cleanup))
            assert await asyncio.to_thread(kinesis.started.wait, HANG_S)
            preparing.cancel()
            await asyncio.to_thread(lambda: None)  # The loop delivers the cancellation meanwhile.
            has_waited = not preparing.done()
            kinesis.may_end.set()
            await asyncio.gather(preparing, return_exceptions=True)
        return has_waited

    assert asyncio.run(stop_during_registration())
    assert kinesis.completed == ["register", "deregister"]
