"""Serves the local Kinesis over HTTP for the tests of the worker's boto3 client."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from shardlane.consumer.aws.kinesis import Boto3Kinesis
from shardlane_lab.kinesis.faults import Fault, FaultPlan
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.kinesis.server import KinesisServer

T = TypeVar("T")
OPTIONS: dict[str, Any] = {
    "region_name": "us-east-1",
    "aws_access_key_id": "local",
    "aws_secret_access_key": "local",
}
PATIENCE_S = 60.0


class Service:
    """A stream with one shard. ``port`` calls it over HTTP, and ``now`` calls its model."""

    def __init__(self, model: Kinesis, url: str) -> None:
        self.model = model
        self.url = url
        self.port = Boto3Kinesis(endpoint_url=url, **OPTIONS)
        self._arn = ""

    def now(self, operation: str, **request: Any) -> dict[str, Any]:
        return self.model.call(operation, request, time.time() * 1000)

    async def consumer_arn(self) -> str:
        if self._arn:
            return self._arn
        arn = self.now("DescribeStreamSummary", StreamName="s")
        stream = arn["StreamDescriptionSummary"]["StreamARN"]
        named = {"StreamARN": stream, "ConsumerName": "app"}
        self.now("RegisterStreamConsumer", **named)

        def described() -> dict[str, Any]:
            found: dict[str, Any] = self.now("DescribeStreamConsumer", **named)
            return dict(found["ConsumerDescription"])

        await until(lambda: described()["ConsumerStatus"] == "ACTIVE")
        self._arn = str(described()["ConsumerARN"])
        return self._arn

    async def subscribe(self) -> Any:
        return await self.port.subscribe(
            {
                "ConsumerARN": await self.consumer_arn(),
                "ShardId": "shardId-000000000000",
                "StartingPosition": {"Type": "TRIM_HORIZON"},
            }
        )

    async def iterator(self) -> str:
        opened = await self.port.call(
            "GetShardIterator",
            {
                "StreamName": "s",
                "ShardId": "shardId-000000000000",
                "ShardIteratorType": "TRIM_HORIZON",
            },
        )
        return str(opened["ShardIterator"])


def served(scene: Callable[[Service], Coroutine[Any, Any, T]], *faults: Fault) -> T:
    """Run the coroutine function ``scene`` with a new service, and return its result."""

    async def main() -> T:
        async with _service(faults) as service, asyncio.timeout(PATIENCE_S):
            return await scene(service)

    return asyncio.run(main())


@asynccontextmanager
async def _service(faults: tuple[Fault, ...]) -> AsyncIterator[Service]:
    model = Kinesis(faults=FaultPlan(faults) if faults else None)
    server = KinesisServer(model, lambda: time.time() * 1000)
    service = Service(model, f"http://127.0.0.1:{await server.start()}")
    service.now("CreateStream", StreamName="s", ShardCount=1)
    await until(lambda: bool(service.now("ListShards", StreamName="s")["Shards"]))
    await asyncio.sleep(0.05)
    try:
        yield service
    finally:
        await service.port.close()
        await server.stop()


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - threads tell no one that they end
        await asyncio.sleep(0.01)
