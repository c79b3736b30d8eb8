"""Publishing and stopping while a request to the local CloudWatch is in progress."""

import asyncio
import threading

import pytest

from shardlane_lab.aws import cloudwatch
from shardlane_lab.aws.cloudwatch import CloudWatchFeed, QueueMetrics
from shardlane_lab.aws.services import destination
from shardlane_lab.metric import Datum
from shardlane_lab.virtual_time import end_task

TIMEOUT_S = 60
QUEUE = "arn:aws:sqs:us-east-1:123456789012:failed"


class SlowService:
    """A client whose first request lasts until the test releases it."""

    def __init__(self):
        self.started, self.release, self.finished = threading.Event(), threading.Event(), []

    def request(self, **request):
        if not self.started.is_set():
            self.started.set()
            self.release.wait(TIMEOUT_S)
        self.finished.append(request)
        return {"Attributes": {cloudwatch.DEPTH: "0"}}

    put_metric_data = get_queue_attributes = send_message = request

    def get_queue_url(self, **request):
        return {"QueueUrl": "failed"}

    def client(self, name):
        return self

    async def finished_when_returned(self, action):
        """Run ``action()`` during the first request, and count the requests when it returns."""

        async def count():
            await action()
            return len(self.finished)

        assert await asyncio.to_thread(self.started.wait, TIMEOUT_S)
        counting = asyncio.create_task(count())
        await asyncio.wait([counting], timeout=0.2)  # Only an action that does not wait ends here.
        self.release.set()
        return await counting


@pytest.fixture
def service():
    return SlowService()


@pytest.fixture
def feed(service, monkeypatch):
    monkeypatch.setattr(cloudwatch, "INTERVAL_S", 0.01)
    feed = CloudWatchFeed(service.client, {})
    feed.observe(Datum("Orders", "Handled", (), 1.0, 1_780_000_000_000.0))
    return feed


def test_publish_waits_for_the_periodic_publication(service, feed):
    async def main():
        periodic = asyncio.create_task(feed.run())
        finished = await service.finished_when_returned(feed.publish)
        await end_task(periodic)
        return finished

    assert asyncio.run(main()) == 1


def test_publish_waits_for_a_canceled_publication(service, feed):
    async def main():
        periodic = asyncio.create_task(feed.run())

        async def cancel_and_publish():
            periodic.cancel()
            await feed.publish()

        return await service.finished_when_returned(cancel_and_publish)

    assert asyncio.run(main()) == 1


@pytest.mark.parametrize("part", ["feed", "queue metrics", "destination"])
def test_stopping_waits_for_the_request_in_progress(service, feed, part):
    parts = {
        "feed": feed.run,
        "queue metrics": lambda: QueueMetrics(service.client).run(["failed"], feed.observe),
        "destination": lambda: destination(QUEUE, "mapping", service.client)({}),
    }

    async def main():
        task = asyncio.create_task(parts[part]())
        finished = await service.finished_when_returned(lambda: end_task(task))
        return finished, task.cancelled()

    assert asyncio.run(main()) == (1, True)
