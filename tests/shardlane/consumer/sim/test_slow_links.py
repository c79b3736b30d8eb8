"""A slow link delivers the largest fan-out events, but a link that hardly moves is dropped.

botocore and the frame reader are real. Only the connection and its thread are simulated.
"""

import asyncio
import io
import json
from math import inf

import pytest
from botocore.awsrequest import AWSResponse
from botocore.session import Session

from shardlane.consumer import Boto3Kinesis, Source
from shardlane_lab.kinesis.limits import MIB, Limits
from shardlane_lab.kinesis.server import JSON, _encode_frame
from shardlane_lab.virtual_time import wall_ms
from tests.shardlane.consumer.sim.scenario_steps import timed_stop
from tests.shardlane.consumer.sim.stage import play

RECORD_BYTES = 640 * 1024
BACKLOG = [str(number) for number in range(13)]
"""Twelve of these records fill an event."""
TWO_MBIT = 250_000

pytestmark = pytest.mark.parametrize("direct", [True, False], ids=["direct", "boto3"])


class Body(io.BytesIO):
    """A response whose rate drops to ``bytes_per_s`` after ``fast_bytes``, and that stays open."""

    def __init__(self, content, network, fast_bytes, bytes_per_s):
        super().__init__(content)
        self._network, self._fast_bytes, self._bytes_per_s = network, fast_bytes, bytes_per_s

    def read(self, size):
        piece = super().read(size)
        slow_bytes = min(len(piece), self.tell() - self._fast_bytes)
        if not piece:
            self._network.blocked_s = inf
        elif slow_bytes > 0:
            self._network.blocked_s += slow_bytes / self._bytes_per_s if self._bytes_per_s else inf
        return piece

    def stream(self):
        raise AssertionError("the frame reader replaces this method")


class Network:
    """Serves the stage's backlog, and replaces the threads that would block on its responses."""

    def __init__(self, stage, monkeypatch, direct, links):
        """``links`` has the fast bytes and the later rate of the first subscriptions."""
        self._model, self._links = stage.model, iter(links)
        self.blocked_s = 0.0
        monkeypatch.setattr("shardlane.consumer.aws.kinesis.DaemonPool", lambda *_: self)
        session = Session()
        session.set_credentials("local", "local")
        session.register("before-send", self._respond)
        stage.port.subscribe = Boto3Kinesis(
            direct=direct, session=session, region_name="us-east-1", endpoint_url="http://127.0.0.1"
        ).subscribe

    def _respond(self, request, **_):
        subscription = self._model.subscribe(json.loads(request.body), wall_ms())
        frames = [_encode_frame("event", "initial-response", {}, JSON)]
        while event := subscription.next_event(wall_ms()):
            frames.append(_encode_frame("event", "SubscribeToShardEvent", event, JSON))
        fast_bytes, bytes_per_s = next(self._links, (inf, inf))
        body = Body(b"".join(frames), self, len(frames[0]) + fast_bytes, bytes_per_s)
        return AWSResponse(request.url, 200, {}, body)

    async def run(self, call):
        result = call()
        blocked_s, self.blocked_s = self.blocked_s, 0.0
        await asyncio.sleep(min(blocked_s, 3600))
        return result

    def start(self, call):
        call()

    def close(self):
        pass


def start_on_backlog(stage):
    for text in BACKLOG:
        stage.put(text.ljust(RECORD_BYTES))
    return stage.start(source=Source.fan_out("app"))


def handled(stage):
    return [text.rstrip() for text in stage.data]


def test_a_backlog_passes_at_2_megabits_per_second(direct, monkeypatch):
    async def scene(stage):
        Network(stage, monkeypatch, direct, [(0, TWO_MBIT)] * 10)
        worker = start_on_backlog(stage)
        await stage.until(len(BACKLOG), within_s=50)
        assert stage.seen[0].at_s > 40
        assert handled(stage) == BACKLOG
        assert worker.stats().counters.read_errors == 0

    play(scene, limits=Limits.unlimited())


@pytest.mark.parametrize(
    ("fast_bytes", "bytes_per_s"), [(0, 0), (0, 1), (3 * MIB, 0), (3 * MIB, 10_000)]
)
def test_a_silent_or_trickling_connection_is_replaced_within_a_minute(
    direct, fast_bytes, bytes_per_s, monkeypatch
):
    async def scene(stage):
        Network(stage, monkeypatch, direct, [(fast_bytes, bytes_per_s)])
        worker = start_on_backlog(stage)
        await stage.until(len(BACKLOG), within_s=60)
        assert handled(stage) == BACKLOG
        assert worker.stats().counters.read_errors == 1

    play(scene, limits=Limits.unlimited())


def test_a_stop_does_not_wait_for_the_rest_of_an_event(direct, monkeypatch):
    async def scene(stage):
        Network(stage, monkeypatch, direct, [(0, TWO_MBIT)])
        worker = start_on_backlog(stage)
        await asyncio.sleep(10)
        took_s, result = await timed_stop(stage, worker)
        assert took_s < 1
        assert result.is_clean
        assert not stage.seen
        stage.start(source=Source.fan_out("app"))
        await stage.until(len(BACKLOG))
        assert handled(stage) == BACKLOG

    play(scene, limits=Limits.unlimited())
