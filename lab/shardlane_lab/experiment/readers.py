"""A run's producer, and its consumers other than Lambda: the plain ``get_records`` and
``subscribe_to_shard`` loops of the published measurement, and the library's worker.

The same code runs on boto3 in a child process (``process``), and on the model of the service in
virtual time (``virtual``).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Protocol, cast

from shardlane import BadRecord, Drop, Record
from shardlane.consumer import Position, Source, Subscription, Tuning, by_key, workers
from shardlane.consumer.aws.kinesis import KinesisPort
from shardlane.consumer.errors import ConsumerError, KinesisRefused, KinesisUnreachable
from shardlane.measurement.latency import load_payload_of, sample_of
from shardlane.measurement.load import LoadPlan, send
from shardlane_lab.experiment.record import GAUGE_EVERY_S, gauge_of
from shardlane_lab.kinesis.errors import ServiceError

if TYPE_CHECKING:
    # Import the Kinesis model only for type checking, so that a run's child processes start faster.
    from shardlane_lab.kinesis.client import InProcessKinesis

ACTIVE_WITHIN_S = 60.0
FLOOR_S = 5.0
"""The minimum time between subscriptions to a shard. SubscribeToShard rejects a call within 5 s of
a successful one."""
REFUSED_S = 1.0
"""The pause after a rejected subscription."""
PASSING = ("ResourceInUseException", "LimitExceededException", "InternalFailureException")
"""The SubscribeToShard errors that are transient."""


class Client(Protocol):
    """A Kinesis client that retries as an SDK does. It raises ``ServiceError`` if a call still
    fails after the retries, and ``ConnectionError`` if the connection breaks."""

    async def call(self, operation: str, request: Mapping[str, Any]) -> Mapping[str, Any]: ...

    async def subscribe(self, request: Mapping[str, Any]) -> AsyncGenerator[dict[str, Any]]: ...


async def produce(
    plan: LoadPlan,
    client: Client,
    stream: str,
    tell: Callable[..., object],
    wall_ms: Callable[[], float],
) -> None:
    """Sends the plan with ``PutRecord``, starting now. With one sender, the calls are sequential,
    as in the published measurement."""

    async def put(key: str, data: bytes) -> None:
        request = {"StreamName": stream, "Data": data, "PartitionKey": key}
        await client.call("PutRecord", request)

    records, start_ms = plan.planned(), wall_ms()
    tell("started", start_ms=start_ms)
    await send(
        plan,
        records,
        put,
        tell,
        start_ms=start_ms,
        wall_ms=wall_ms,
        failures=(ServiceError, ConnectionError),
    )


async def shard_ids(client: Client, stream: str) -> list[str]:
    """Returns the IDs of all shards of the stream."""
    page = await client.call("ListShards", {"StreamName": stream})
    shards = list(page["Shards"])
    while token := page.get("NextToken"):
        # NextToken cannot be combined with StreamName.
        page = await client.call("ListShards", {"NextToken": token})
        shards += page["Shards"]
    return [shard["ShardId"] for shard in shards]


async def consumer_arn(client: Client, stream: str, name: str) -> str:
    """Waits until a stream consumer is ACTIVE, and returns its ARN.

    Raises ``TimeoutError`` after a minute.
    """
    summary = await client.call("DescribeStreamSummary", {"StreamName": stream})
    stream_arn = summary["StreamDescriptionSummary"]["StreamARN"]
    request = {"StreamARN": stream_arn, "ConsumerName": name}
    async with asyncio.timeout(ACTIVE_WITHIN_S):
        while True:
            response = await client.call("DescribeStreamConsumer", request)
            if response["ConsumerDescription"]["ConsumerStatus"] == "ACTIVE":
                return str(response["ConsumerDescription"]["ConsumerARN"])
            await asyncio.sleep(0.5)


@dataclass(frozen=True, slots=True)
class Receiver:
    """Simulates a consumer's handler, and reports a sample for each record."""

    label: str
    tell: Callable[..., object]
    """``Collector.tell``, or a function that forwards events to it from a child process."""
    now_ms: Callable[[], float]

    async def handle(
        self, record: Record, batch: int, recv_ms: float, *, redriven: bool = False
    ) -> float:
        """Waits for the record's ``handle_ms``, reports its sample and returns the end time. Raises
        ``BadRecord`` if the record cannot be parsed."""
        load = load_payload_of(record)
        values = sample_of(
            record, load, label=self.label, recv_ms=recv_ms, batch=batch, redriven=redriven
        )
        if load.handle_ms:
            await asyncio.sleep(load.handle_ms / 1000)
            recv_ms = values["done_ms"] = self.now_ms()
        self.tell("sample", **values)
        return recv_ms

    async def handle_in_turn(self, answered: Sequence[Mapping[str, Any]], shard_id: str) -> None:
        """Handles records one at a time, and skips those that cannot be parsed. A record's receive
        time is the time at which its handling starts."""
        recv_ms = self.now_ms()
        for entry in answered:
            record = _parse_record(entry, shard_id)
            try:
                recv_ms = await self.handle(record, len(answered), recv_ms)
            except BadRecord as error:
                self.unreadable(record, error)

    def unreadable(self, record: Record, error: BadRecord) -> None:
        sequence_number = record.sequence_number
        self.tell(
            "unreadable", label=self.label, sequence_number=sequence_number, reason=str(error)
        )

    def interrupted(self, error: Exception) -> None:
        self.tell("interrupted", label=self.label, reason=repr(error))


def _parse_record(entry: Mapping[str, Any], shard_id: str) -> Record:
    # The model returns seconds, and boto3 returns a datetime.
    arrival = entry["ApproximateArrivalTimestamp"]
    return Record(
        stream="",  # Samples do not need the stream's name.
        shard_id=shard_id,
        sequence_number=entry["SequenceNumber"],
        partition_key=entry.get("PartitionKey"),
        data=entry["Data"],
        arrival_ms=round(
            (arrival if isinstance(arrival, float | int) else arrival.timestamp()) * 1000
        ),
    )


class GetRecordsLoop:
    """A plain polling loop, which reads each shard in turn and then sleeps. After resharding, it
    reads the child shards from their start."""

    def __init__(self, receiver: Receiver, client: Client, stream: str, interval_s: float) -> None:
        self._receiver = receiver
        self._client = client
        self._stream = stream
        self._interval_s = interval_s
        self._iterators: dict[str, str | None] = {}
        """The iterator of each shard, or None if the shard has ended."""
        self._last: dict[str, str] = {}
        """The last sequence number that was read from each shard."""
        self.is_reading = False

    async def open(self) -> None:
        """Gets a LATEST iterator for each shard."""
        for shard_id in await shard_ids(self._client, self._stream):
            self._iterators[shard_id] = await self._get_iterator(shard_id, "LATEST")
        self.is_reading = True

    async def run(self) -> None:
        if not self.is_reading:
            await self.open()
        while True:
            for shard_id in list(self._iterators):
                await self._poll(shard_id)
            await asyncio.sleep(self._interval_s)

    async def _get_iterator(self, shard_id: str, iterator_type: str) -> str:
        request = {
            "StreamName": self._stream,
            "ShardId": shard_id,
            "ShardIteratorType": iterator_type,
        }
        if shard_id in self._last:
            request["ShardIteratorType"] = "AFTER_SEQUENCE_NUMBER"
            request["StartingSequenceNumber"] = self._last[shard_id]
        return str((await self._client.call("GetShardIterator", request))["ShardIterator"])

    async def _poll(self, shard_id: str) -> None:
        iterator = self._iterators[shard_id]
        if iterator is None:
            return
        try:
            response = await self._client.call("GetRecords", {"ShardIterator": iterator})
        except ServiceError as error:
            await self._handle_poll_error(shard_id, error)
            return
        self._iterators[shard_id] = response.get("NextShardIterator")
        if response["Records"]:
            self._last[shard_id] = response["Records"][-1]["SequenceNumber"]
        await self._receiver.handle_in_turn(response["Records"], shard_id)
        for child in response.get("ChildShards", ()):
            child_id = child["ShardId"]
            if child_id not in self._iterators:  # Both parents of a merge list the child.
                self._iterators[child_id] = await self._get_iterator(child_id, "TRIM_HORIZON")

    async def _handle_poll_error(self, shard_id: str, error: ServiceError) -> None:
        """Handles a ``GetRecords`` error. An expired iterator is replaced. After a transient error,
        the next poll uses the same iterator again."""
        match error.code:
            case "ProvisionedThroughputExceededException":
                self._receiver.tell("throttled", label=self._receiver.label)
            case "InternalFailureException":
                self._receiver.interrupted(error)
            case "ExpiredIteratorException":
                self._iterators[shard_id] = await self._get_iterator(shard_id, "LATEST")
            case _:
                raise error


class SubscribeLoop:
    """A plain fan-out loop with one subscription per shard, including children after resharding.

    A subscription lasts five minutes. The next one starts at the last continuation sequence number.
    """

    def __init__(self, receiver: Receiver, client: Client, stream: str, consumer_arn: str) -> None:
        self._receiver = receiver
        self._client = client
        self._stream = stream
        self._consumer_arn = consumer_arn
        self._started: set[str] = set()
        self._opened: set[str] = set()

    @property
    def is_reading(self) -> bool:
        """Whether every shard that the loop knows has been subscribed to at least once."""
        return bool(self._started) and self._started == self._opened

    async def run(self) -> None:
        """Reads from LATEST until it is canceled."""
        shards = await shard_ids(self._client, self._stream)
        async with asyncio.TaskGroup() as group:
            for shard_id in shards:
                self._start(group, shard_id, "LATEST")
            await asyncio.Event().wait()

    def _start(self, group: asyncio.TaskGroup, shard_id: str, start: str) -> None:
        if shard_id not in self._started:  # Both parents of a merge list the child.
            self._started.add(shard_id)
            group.create_task(self._follow(group, shard_id, {"Type": start}))

    async def _follow(
        self, group: asyncio.TaskGroup, shard_id: str, position: dict[str, str]
    ) -> None:
        clock = asyncio.get_running_loop().time
        children: list[str] | None = None
        while children is None:
            start_s = clock()
            try:
                children = await self._read(shard_id, position)
            except ConnectionError as error:
                self._receiver.interrupted(error)
            except ServiceError as error:
                if error.code not in PASSING:
                    raise
                self._receiver.interrupted(error)
                await asyncio.sleep(REFUSED_S)
                continue
            await asyncio.sleep(max(0.0, FLOOR_S - (clock() - start_s)))
        for child in children:
            self._start(group, child, "TRIM_HORIZON")

    async def _read(self, shard_id: str, position: dict[str, str]) -> list[str] | None:
        """Reads one subscription to its end. Returns the child shards if the shard has ended."""
        request = {
            "ConsumerARN": self._consumer_arn,
            "ShardId": shard_id,
            "StartingPosition": dict(position),
        }
        async with aclosing(await self._client.subscribe(request)) as events:
            self._opened.add(shard_id)
            async for event in events:
                await self._receiver.handle_in_turn(event["Records"], shard_id)
                continuation = event.get("ContinuationSequenceNumber")
                if event.get("ChildShards") or continuation is None:
                    return [child["ShardId"] for child in event.get("ChildShards") or ()]
                position["Type"] = "AFTER_SEQUENCE_NUMBER"
                position["SequenceNumber"] = continuation
        return None


class LibraryConsumer:
    """The shardlane worker, starting at the current time. Its leases are in memory, so it reads
    every shard."""

    def __init__(
        self,
        receiver: Receiver,
        kinesis: KinesisPort,
        stream: str,
        source: Source,
        handlers: int,
        tuning: Tuning | None = None,
    ) -> None:
        """``handlers`` is the number of keys that are handled concurrently."""
        self._receiver = receiver
        self._workers = workers(handlers, by_key)
        self._subscription = Subscription(
            stream,
            source=source,
            start=Position.timestamp(int(receiver.now_ms())),
            kinesis=kinesis,
            tuning=tuning or Tuning(),
        )

    @property
    def is_reading(self) -> bool:
        try:
            return bool(self._subscription.stats().shards)
        except ConsumerError:  # The subscription has not started yet.
            return False

    async def run(self) -> None:
        await self._subscription.run(self._handle, self._workers)

    async def _handle(self, record: Record) -> None:
        try:
            await self._receiver.handle(record, 1, self._receiver.now_ms())
        except BadRecord as error:
            self._receiver.unreadable(record, error)
            raise Drop(str(error)) from error

    async def tell_gauges(self) -> None:
        """Reports the worker's statistics once per second."""
        receiver = self._receiver
        while True:
            gauge = gauge_of(self._subscription.stats(), receiver.label, receiver.now_ms())
            receiver.tell("gauge", **asdict(gauge))
            await asyncio.sleep(GAUGE_EVERY_S)


class InProcessPort:
    """A ``KinesisPort`` for the in-process Kinesis model. ``service_ms`` returns the model's
    current time in epoch milliseconds."""

    def __init__(self, kinesis: InProcessKinesis, service_ms: Callable[[], float]) -> None:
        self._kinesis = kinesis
        self._service_ms = service_ms

    async def call(self, operation: str, request: Mapping[str, Any]) -> Mapping[str, Any]:
        try:
            return await self._kinesis.call(operation, request)
        except ServiceError as error:
            raise KinesisRefused(error.code, error.message, operation) from error
        except ConnectionError as error:
            raise KinesisUnreachable(f"{operation}: {error}") from error

    async def subscribe(self, request: Mapping[str, Any]) -> InProcessEvents:
        try:
            return InProcessEvents(self._kinesis.subscribe(request))
        except ServiceError as error:
            raise KinesisRefused(error.code, error.message, "SubscribeToShard") from error

    def service_ms(self) -> float:
        return self._service_ms()

    async def close(self) -> None:
        """Does nothing, because there are no resources to release."""


class InProcessEvents:
    """An ``EventSource`` for a fan-out subscription to the in-process Kinesis model."""

    def __init__(self, events: AsyncIterator[dict[str, Any]]) -> None:
        self._events = events

    async def next_event(self) -> Mapping[str, Any] | None:
        try:
            return await anext(self._events, None)
        except ServiceError as error:
            raise KinesisRefused(error.code, error.message, "SubscribeToShard") from error
        except ConnectionError as error:
            raise KinesisUnreachable(f"SubscribeToShard: {error}") from error

    async def close(self) -> None:
        await cast(Any, self._events).aclose()


Reader = GetRecordsLoop | SubscribeLoop | LibraryConsumer
