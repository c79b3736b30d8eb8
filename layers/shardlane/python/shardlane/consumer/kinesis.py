"""What the consumer asks of Kinesis, and boto3's answer to it."""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from email.utils import parsedate_to_datetime
from functools import lru_cache, partial
from typing import Any, NoReturn, Protocol, TypeVar

from shardlane.clock import SystemClock
from shardlane.consumer.errors import ConsumerError, KinesisRefused, KinesisUnreachable
from shardlane.consumer.responses import Decode, page_decoder
from shardlane.consumer.signed_calls import Call, by_boto3, call_of, is_refresh_failure
from shardlane.consumer.threads import DaemonPool


class EventSource(Protocol):
    """An open SubscribeToShard subscription."""

    async def next_event(self) -> Mapping[str, Any] | None:
        """The next ``SubscribeToShardEvent``; None when the subscription has ended.

        Raises ``KinesisRefused`` for an exception event, ``KinesisUnreachable`` for a stream that
        broke. May be cancelled; the subscription is of no use after that.
        """

    async def close(self) -> None:
        """Ends it. Never waits for the service."""


class KinesisPort(Protocol):
    """Requests and answers as boto3 has them, but for times: epoch seconds as a float."""

    async def call(self, operation: str, request: Mapping[str, Any]) -> Mapping[str, Any]:
        """One call, no retries. Raises ``KinesisRefused`` or ``KinesisUnreachable``."""

    async def subscribe(self, request: Mapping[str, Any]) -> EventSource:
        """SubscribeToShard, up to the answer's head. Raises the same."""

    def service_ms(self) -> float:
        """The service's clock, epoch milliseconds, as the newest answer told it (it may be a
        second behind, never ahead)."""

    async def close(self) -> None:
        """Frees connections and threads, without waiting for calls that are under way."""


T = TypeVar("T")

_log = logging.getLogger(__name__)

_EVENT = "SubscribeToShardEvent"
_MAX_READ_BYTES = 16 * 1024 * 1024
TIMEOUT_S = 40.0
"""Without a byte of an answer. Longer than a reader waits for an event: it gives up first."""
MAX_CALLS = 64
"""Calls under way together; more wait for their turn."""


class Boto3Kinesis:
    """The connection to Kinesis. The client is created in a thread at the first call.

    Args:
        direct: Decode records without botocore's model parser, which saves most of the CPU time.
            botocore still signs and sends the requests. Pass False if tracing (X-Ray,
            OpenTelemetry) or botocore event hooks must see GetRecords calls.
        **options: ``profile``, and arguments of botocore's ``create_client`` such as
            ``region_name`` and ``endpoint_url``.

    Example:
        ``Subscription("orders", kinesis=Boto3Kinesis(region_name="eu-west-1"))``
    """

    def __init__(self, *, direct: bool = True, **options: Any) -> None:
        self._decode = page_decoder() if direct else None
        self._warned_of_clock = False
        self._options = options
        self._pool = DaemonPool("shardlane-kinesis", MAX_CALLS)
        self._lock = threading.Lock()
        self._client: Any = None
        self._read: Call
        self._told: tuple[str, float] | None = None
        """The Date of the newest answer, and when it came (monotonic)."""

    async def call(self, operation: str, request: Mapping[str, Any]) -> Mapping[str, Any]:
        try:
            answer = await self._pool.run(self._ask, operation, request)
        except Exception as error:  # every kind has its translation
            raise_translated(error, operation)
        date = answer["ResponseMetadata"]["HTTPHeaders"].get("date")
        if date is not None:
            self._told = (date, SystemClock.monotonic_s())
        return answer

    async def subscribe(self, request: Mapping[str, Any]) -> EventStream:
        stream = EventStream(lambda: self._made().subscribe_to_shard(**request), self._decode)
        try:
            await stream.open()
        except BaseException:
            await stream.close()
            raise
        return stream

    def service_ms(self) -> float:
        if self._told is None:
            # AWS dates every answer; something between here and there, or a stand-in, does not.
            if not self._warned_of_clock:
                self._warned_of_clock = True
                _log.warning("Kinesis responses have no Date header; using the local clock")
            return SystemClock.wall_ms()
        date, told_s = self._told
        return _epoch_ms(date) + (SystemClock.monotonic_s() - told_s) * 1000

    async def close(self) -> None:
        """Releases connections and threads without waiting for calls in flight."""
        self._pool.close()
        if self._client is not None:
            self._client.close()

    # --- on a thread ------------------------------------------------------------------------

    def _ask(self, operation: str, request: Mapping[str, Any]) -> dict[str, Any]:
        client = self._made()
        call = self._read if operation == "GetRecords" else by_boto3(client)
        return call(operation, request)

    def _made(self) -> Any:
        with self._lock:
            if self._client is None:
                try:
                    client = make_client(self._options)
                except Exception as error:  # a missing region, a profile that is not there
                    raise ConsumerError(f"cannot create a Kinesis client: {error}") from error
                self._read = call_of(client, self._decode) if self._decode else by_boto3(client)
                self._client = client
            return self._client


@lru_cache(maxsize=1)
def _epoch_ms(http_date: str) -> float:
    return parsedate_to_datetime(http_date).timestamp() * 1000


def make_client(options: Mapping[str, Any]) -> Any:
    """``options`` go to ``create_client``, but ``profile``, which names the profile.

    A session of their own: it reads times as numbers, which other clients of the process do not
    expect.
    """
    from botocore.config import Config
    from botocore.parsers import ResponseParserFactory
    from botocore.session import Session

    options = dict(options)
    session = Session(profile=options.pop("profile", None))
    factory = ResponseParserFactory()
    factory.set_parser_defaults(timestamp_parser=float)
    session.register_component("response_parser_factory", factory)
    config = Config(
        connect_timeout=5,
        read_timeout=TIMEOUT_S,
        retries={"total_max_attempts": 1},
        max_pool_connections=256,
        tcp_keepalive=True,
    )
    client = session.create_client("kinesis", config=config, **options)
    client.meta.events.register("before-parse.kinesis.SubscribeToShard", _read_whole_chunks)
    return client


def _read_whole_chunks(response_dict: Mapping[str, Any], **_: Any) -> None:
    """botocore reads 64 KiB at a time and copies the incomplete frame after every read, which is
    slow for large events. A larger read adds no delay, because it returns at the chunk's end."""
    body = response_dict["body"]
    if getattr(body, "chunked", False):
        body.stream = partial(body.stream, _MAX_READ_BYTES)


class EventStream:
    """Reads an event when it is asked for one, so what waits is the service and no queue here."""

    def __init__(self, subscribe: Callable[[], Mapping[str, Any]], decode: Decode | None) -> None:
        self._subscribe = subscribe
        self._decode = decode
        self._pool = DaemonPool("shardlane-subscription", 1)
        self._stream: Any = None
        self._events: Iterator[Mapping[str, Any]]

    async def open(self) -> None:
        """Waits for the answer's head."""
        await self._run(self._open)

    async def next_event(self) -> Mapping[str, Any] | None:
        return await self._run(lambda: next(self._events, None))

    async def close(self) -> None:
        """boto3 offers no way to interrupt a read: closing its stream waits for it. So the socket
        under it is shut down first."""
        raw = getattr(self._stream, "_raw_stream", None)
        connection = getattr(getattr(raw, "connection", None), "sock", None)
        if connection is not None:
            with contextlib.suppress(OSError):  # it has ended by itself
                connection.shutdown(socket.SHUT_RDWR)
        self._pool.start(self._close)
        self._pool.close()

    async def _run(self, call: Callable[[], T]) -> T:
        try:
            return await self._pool.run(call)
        except Exception as error:  # every kind has its translation
            raise_translated(error, "SubscribeToShard")

    # --- on the thread ----------------------------------------------------------------------

    def _open(self) -> None:
        self._stream = self._subscribe()["EventStream"]
        self._events = _events_of(self._stream, self._decode)

    def _close(self) -> None:
        if self._stream is not None:
            with contextlib.suppress(Exception):  # a connection that was shut down under it
                self._stream.close()


def _events_of(stream: Any, decode: Decode | None) -> Iterator[Mapping[str, Any]]:
    """botocore splits the stream into frames, verifies their checksums and raises their errors."""
    frames = getattr(stream, "_event_generator", None)
    if decode is None or frames is None:
        yield from (event[_EVENT] for event in stream if _EVENT in event)
        return
    for frame in frames:
        if frame.headers.get(":event-type") == _EVENT:
            yield decode(frame.payload)
        else:
            stream._parse_event(frame)  # Raises for an exception; ignores an unknown event type.


def raise_translated(error: Exception, operation: str) -> NoReturn:
    """Raises the port's exception for one of boto3's; what is neither an answer nor a broken
    connection stays as it is.

    Source: what botocore raises for broken answers and streams, found by breaking them: its own
    errors, urllib3's, and those of its parsers.
    """
    from botocore.eventstream import ParserError
    from botocore.exceptions import (
        BotoCoreError,
        ClientError,
        NoCredentialsError,
        ParamValidationError,
    )
    from botocore.parsers import ResponseParserError

    if isinstance(error, ClientError):
        told = error.response.get("Error", {})
        code, message = told.get("Code", "Unknown"), told.get("Message", "")
        raise KinesisRefused(code, message, operation) from error
    if isinstance(error, (NoCredentialsError, ParamValidationError)):
        raise ConsumerError(f"{operation}: {error}") from error
    broken = (BotoCoreError, ResponseParserError, ParserError, OSError, ValueError)
    of_urllib3 = type(error).__module__.startswith("urllib3.")  # botocore lets it through
    # AttributeError: what is left of a connection that was shut down during a read.
    if of_urllib3 or is_refresh_failure(error) or isinstance(error, (*broken, AttributeError)):
        raise KinesisUnreachable(f"{operation}: {type(error).__name__}: {error}") from error
    raise error
