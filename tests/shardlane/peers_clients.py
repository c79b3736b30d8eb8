"""Tests with the third-party libraries that only ``make peers`` installs."""

import asyncio
import contextlib
import gc
import http.server
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import aiokafka
import aiosmtplib
import cassandra.cluster
import clickhouse_connect
import clickhouse_driver
import confluent_kafka
import grpc
import kafka
import loguru
import nats
import paramiko
import pika
import pymemcache
import pytest
import redshift_connector
import stomp
from cassandra.policies import FallthroughRetryPolicy, RoundRobinPolicy
from clickhouse_driver.errors import ErrorCodes, ServerException
from confluent_kafka.error import ValueSerializationError

from shardlane import FailurePolicy
from tests.shardlane.client_failures import (
    GRPC_DETAILS,
    HOST,
    cases,
    no_proxy,
    process,
    raising,
    reserved,
    serving,
    stop_in_outages,
    stub,
    waits,
)
from tests.shardlane.protocol_stubs import hang_up, serve_amqp, serve_cassandra, serve_sftp
from tests.shardlane.sink_errors import CLASS_CAST, REDSHIFT_CLOSED, REDSHIFT_STATES
from tests.support.entries import event_of, reported
from tests.support.parking_function import Deployment

__all__ = ["no_proxy", "reserved"]

# --- ClickHouse ---------------------------------------------------------------------------------

CLICKHOUSE = [
    (ErrorCodes.TOO_MANY_PARTS, "Too many parts (3000). Merges are processing slower", True),
    (ErrorCodes.TOO_MANY_PARTS, "Too many partitions for single INSERT block", False),
    (ErrorCodes.TOO_MANY_SIMULTANEOUS_QUERIES, "Too many simultaneous queries", True),
    (ErrorCodes.MEMORY_LIMIT_EXCEEDED, "Memory limit (total) exceeded", True),
    (ErrorCodes.TABLE_IS_READ_ONLY, "Table is in readonly mode", True),
    (ErrorCodes.KEEPER_EXCEPTION, "Session expired", True),
    (ErrorCodes.CANNOT_PARSE_TEXT, "Cannot parse string 'code: 252' as UInt8", False),
    (ErrorCodes.TYPE_MISMATCH, "Type mismatch", False),
]


def clickhouse_waits(status, headers, body, change=lambda error: None):
    class Server(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(status)
            for name, value in (headers | {"Content-Length": len(body)}).items():
                self.send_header(name, str(value))
            self.end_headers()
            self.wfile.write(body.encode())

    def connect():
        try:
            clickhouse_connect.get_client(host=HOST, port=server.server_port)
        except Exception as error:
            change(error)
            raise

    with http.server.HTTPServer((HOST, 0), Server) as server:
        threading.Thread(target=server.serve_forever, args=(0.005,)).start()
        try:
            return waits(connect, body if headers else str(status))
        finally:
            server.shutdown()


@pytest.mark.parametrize(("code", "message", "outage"), CLICKHOUSE)
def test_outages_are_classified_by_clickhouse_code(code, message, outage):
    reply = 500, {"X-ClickHouse-Exception-Code": code}, f"Code: {code}. DB::Exception: {message}"
    assert clickhouse_waits(*reply) == outage
    assert clickhouse_waits(*reply, change=lambda error: vars(error).pop("code", None)) == outage
    assert waits(raising(ServerException(message, code))) == outage


@pytest.mark.parametrize(("status", "outage"), cases([429, 502, 503], [413]))
def test_outages_are_classified_by_the_status_of_a_clickhouse_proxy(status, outage):
    assert clickhouse_waits(status, {}, "from the proxy") == outage
    assert clickhouse_waits(status, {}, f"error code: {status}") == outage


def test_a_clickhouse_that_closes_the_connection_is_an_outage():
    def select():
        clickhouse_driver.Client(HOST, port).execute("select 1")

    with stub(b"") as port:
        assert waits(select, "EOFError")
        assert process(select, FailurePolicy.drop(attempts=1), records=3).dropped == 0


def test_an_unreachable_clickhouse_is_an_outage(reserved):
    port = reserved.getsockname()[1]
    assert waits(lambda: clickhouse_connect.get_client(host=HOST, port=port))
    assert waits(lambda: clickhouse_driver.Client(HOST, port).execute("select 1"), "Code: 210")


# --- Redshift -----------------------------------------------------------------------------------


def redshift_message(kind, body):
    return kind + struct.pack(">I", len(body) + 4) + body


READY = redshift_message(b"Z", b"I")
LOGGED_IN = redshift_message(b"R", bytes(4)) + READY


class RedshiftConnection(redshift_connector.Connection):
    """Closes its socket after a failed login, which the driver leaves to the garbage collector."""

    def __init__(self, **options):
        try:
            super().__init__(**options)
        except redshift_connector.Error:
            if getattr(self, "_sock", None):
                self.close()
            raise


@patch("redshift_connector.Connection", RedshiftConnection)
def insert_into_redshift(port):
    login = {"user": "test", "password": "test", "database": "shop", "ssl": False}
    with redshift_connector.connect(host=HOST, port=port, **login) as connection:
        connection.cursor().execute("insert into orders values (1)")


@pytest.mark.parametrize("is_logged_in", [False, True], ids=["login", "statement"])
@pytest.mark.parametrize(("state", "outage"), REDSHIFT_STATES)
def test_outages_are_classified_by_redshift_sqlstate(state, outage, is_logged_in):
    error = redshift_message(b"E", b"SERROR\0C%s\0M1023\0\0" % state.encode())
    replies = [LOGGED_IN, error + READY, b""] if is_logged_in else [error]
    with stub(*replies) as port:
        assert waits(lambda: insert_into_redshift(port), state) == outage


@pytest.mark.parametrize("replies", [[b""], [LOGGED_IN, b""]], ids=["login", "statement"])
def test_a_redshift_that_closes_the_connection_is_an_outage(replies):
    with stub(*replies) as port:
        assert waits(lambda: insert_into_redshift(port), REDSHIFT_CLOSED)
        outcome = process(lambda: insert_into_redshift(port), FailurePolicy.drop(), records=3)
    assert outcome.dropped == 0


def test_an_unreachable_redshift_is_an_outage(reserved):
    assert waits(lambda: insert_into_redshift(reserved.getsockname()[1]), "communication error")


# --- gRPC ---------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def grpc_address():
    """A server that fails each call with the status and details in its request."""

    def abort(request, call):
        name, _, details = request.decode().partition(" ")
        call.abort(grpc.StatusCode[name], details or "from the stub")

    put = grpc.unary_unary_rpc_method_handler(abort)
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("Sink", {"Put": put})])
        port = server.add_insecure_port(f"{HOST}:0")
        server.start()
        yield f"{HOST}:{port}"
        server.stop(None).wait()


def put(address, request, **options):
    with grpc.insecure_channel(address) as channel:
        channel.unary_unary("/Sink/Put", **options)(request)


async def put_async(address, request):
    async with grpc.aio.insecure_channel(address) as channel:
        await channel.unary_unary("/Sink/Put")(request)


@pytest.mark.parametrize(
    ("name", "outage"),
    cases(
        [b"UNAVAILABLE", b"RESOURCE_EXHAUSTED", b"DEADLINE_EXCEEDED", b"ABORTED", b"INTERNAL"],
        [b"INVALID_ARGUMENT", b"NOT_FOUND", b"FAILED_PRECONDITION", b"UNKNOWN"],
    ),
)
def test_outages_are_classified_by_grpc_status(grpc_address, name, outage):
    assert waits(lambda: put(grpc_address, name), name.decode()) == outage
    assert waits(lambda: asyncio.run(put_async(grpc_address, name)), name.decode()) == outage


def test_a_message_that_grpc_cannot_send_is_a_bad_record(grpc_address):
    assert not waits(lambda: put(grpc_address, bytes(5_000_000)), "RESOURCE_EXHAUSTED")
    assert not waits(lambda: put(grpc_address, "x", request_serializer=int), "INTERNAL")


@pytest.mark.parametrize(("details", "outage"), GRPC_DETAILS)
def test_grpc_resource_exhausted_is_classified_by_its_details(grpc_address, details, outage):
    request = f"RESOURCE_EXHAUSTED {details}".encode()
    assert waits(lambda: put(grpc_address, request)) == outage
    assert waits(lambda: asyncio.run(put_async(grpc_address, request))) == outage


# --- SMTP ---------------------------------------------------------------------------------------


def send_email(port):
    message = {"sender": "shop@example.com", "recipients": "alice@example.com"}
    server = {"hostname": HOST, "port": port, "local_hostname": "shop", "start_tls": False}
    asyncio.run(aiosmtplib.send("Thank you.", **message, **server))


@pytest.mark.parametrize("accepted_commands", [1, 2, 3], ids=["MAIL", "RCPT", "DATA"])
@pytest.mark.parametrize(("code", "outage"), cases([421, 454], [550, 554]))
def test_outages_are_classified_by_the_reply_to_aiosmtplib(accepted_commands, code, outage):
    replies = [b"250 OK\r\n"] * accepted_commands + [b"%d from the stub\r\n" % code]
    with stub(*replies, greeting=b"220 ready\r\n") as port:
        assert waits(lambda: send_email(port), "from the stub") == outage


def test_an_smtp_server_that_is_unreachable_or_closes_the_connection_is_an_outage(reserved):
    assert waits(lambda: send_email(reserved.getsockname()[1]))
    with stub(b"", greeting=b"220 ready\r\n") as port:
        assert waits(lambda: send_email(port))


# --- Kafka --------------------------------------------------------------------------------------


@pytest.mark.parametrize("errors", [kafka.errors, aiokafka.errors])
@pytest.mark.parametrize(
    ("name", "outage"),
    cases(
        ["KafkaTimeoutError", "KafkaConnectionError", "NotEnoughReplicasError"],
        ["MessageSizeTooLargeError", "InvalidTopicError", "InvalidTimestampError"],
    ),
)
def test_outages_are_classified_by_kafka_error_class(errors, name, outage):
    assert waits(raising(getattr(errors, name)())) == outage


@pytest.mark.parametrize(
    ("name", "outage"),
    cases(
        ["_ALL_BROKERS_DOWN", "_TRANSPORT", "NOT_ENOUGH_REPLICAS", "THROTTLING_QUOTA_EXCEEDED"],
        ["MSG_SIZE_TOO_LARGE", "INVALID_RECORD", "_INVALID_ARG"],
    ),
)
def test_outages_are_classified_by_librdkafka_code(name, outage):
    error = confluent_kafka.KafkaError(getattr(confluent_kafka.KafkaError, name))
    assert waits(raising(confluent_kafka.KafkaException(error))) == outage


def test_a_serializer_fails_with_an_outage_only_if_its_cause_is_one():
    assert waits(raising(ValueSerializationError("registry"), ConnectionError()))
    assert not waits(raising(ValueSerializationError("field"), KeyError()))


def test_unreachable_brokers_are_an_outage(reserved):
    address = f"{HOST}:{reserved.getsockname()[1]}"

    async def start():
        async with contextlib.AsyncExitStack() as stack:
            producer = aiokafka.AIOKafkaProducer(bootstrap_servers=address)
            stack.push_async_callback(producer.stop)
            await producer.start()

    assert waits(lambda: asyncio.run(start()), "KafkaConnectionError")
    settings = {"message.timeout.ms": 50, "queue.buffering.max.messages": 1, "log_level": 0}
    producer, errors = confluent_kafka.Producer({"bootstrap.servers": address} | settings), []
    assert not waits(lambda: producer.produce("orders", bytes(2_000_000)), "MSG_SIZE_TOO_LARGE")
    producer.produce("orders", b"1", on_delivery=lambda error, _: errors.append(error))
    assert waits(lambda: producer.produce("orders", b"2"), "Queue full")
    producer.flush()
    assert waits(raising(confluent_kafka.KafkaException(*errors)), "_MSG_TIMED_OUT")


# --- RabbitMQ, NATS, Cassandra, SSH, STOMP and Memcached ----------------------------------------


def connect_to_rabbitmq(port, **options):
    return pika.BlockingConnection(pika.ConnectionParameters(HOST, port, **options))


async def connect_to_nats(port, **options):
    client, url = nats.NATS(), f"nats://{HOST}:{port}"
    await client.connect(url, max_reconnect_attempts=1, reconnect_time_wait=0, **options)
    return client


@contextlib.contextmanager
def cassandra_session(port):
    options = {"schema_metadata_enabled": False, "token_metadata_enabled": False}
    options |= {"load_balancing_policy": RoundRobinPolicy()}
    with (
        patch("cassandra.cluster.ControlConnection._refresh_node_list_and_token_map"),
        cassandra.cluster.Cluster([HOST], port, protocol_version=4, **options) as cluster,
    ):
        yield cluster.connect()


@contextlib.contextmanager
def ssh_client(port):
    with paramiko.SSHClient() as client:
        client.set_missing_host_key_policy(paramiko.AutoAddPolicy())
        client.connect(HOST, port, "test", "test", look_for_keys=False, allow_agent=False)
        yield client


CONNECT = {
    "pika": connect_to_rabbitmq,
    "NATS": lambda port: asyncio.run(connect_to_nats(port)),
    "NATS without retries": lambda port: asyncio.run(connect_to_nats(port, allow_reconnect=False)),
    "Cassandra": lambda port: cassandra_session(port).__enter__(),
    "Paramiko": lambda port: ssh_client(port).__enter__(),
    "Paramiko's transport": lambda port: paramiko.Transport((HOST, port)).connect(),
    "stomp.py": lambda port: stomp.Connection([(HOST, port)]).connect(wait=True),
    "pymemcache": lambda port: pymemcache.Client((HOST, port)).get("order"),
}


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("client", CONNECT)
@pytest.mark.parametrize("is_refused", [True, False], ids=["refused", "closed"])
def test_a_refused_or_closed_connection_is_an_outage(client, is_refused, reserved):
    def connect():
        CONNECT[client](reserved.getsockname()[1] if is_refused else port)

    with serving(hang_up) as port:
        assert waits(connect)
        assert process(connect, FailurePolicy.drop(attempts=1), records=3).dropped == 0
    gc.collect()  # Some clients leave the socket of a failed connection open.


def test_a_rabbitmq_that_does_not_respond_is_an_outage(reserved):
    reserved.listen()
    assert waits(lambda: connect_to_rabbitmq(reserved.getsockname()[1], stack_timeout=0.1))


def test_a_shared_rabbitmq_channel_fails_with_outages_after_a_shutdown():
    with serving(serve_amqp) as port, connect_to_rabbitmq(port) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        assert waits(lambda: channel.basic_publish("shutdown", "", b""), "CONNECTION_FORCED")
        assert waits(lambda: channel.basic_publish("", "", b""), "ChannelWrongStateError")
        assert waits(connection.channel, "ConnectionWrongStateError")


@pytest.mark.parametrize("closes", [False, True], ids=["with", "close"])
@pytest.mark.parametrize(
    ("exchange", "header_bytes", "outage"),
    [("", 200_000, False), ("missing", 1, False), ("shutdown", 1, True)],
)
def test_a_failed_publish_is_classified_by_rabbitmqs_reply(exchange, header_bytes, outage, closes):
    manage = contextlib.closing if closes else lambda resource: resource
    properties = pika.BasicProperties(headers={"note": "x" * header_bytes})

    def publish():
        with (
            manage(connect_to_rabbitmq(port)) as connection,
            manage(connection.channel()) as channel,
        ):
            channel.confirm_delivery()
            channel.basic_publish(exchange, "orders", b"", properties)

    with serving(serve_amqp) as port:
        assert waits(publish, "WrongStateError" if closes else "ClosedByBroker") == outage


@pytest.mark.parametrize("attempts", [1, 3])
def test_a_handler_that_reopens_its_channel_drops_only_the_oversized_message(attempts):
    channel, confirmed = None, []

    def publish(record):
        nonlocal channel
        if channel is None or channel.is_closed:
            channel = connect_to_rabbitmq(port).channel()
            channel.confirm_delivery()
        note, body = ("x" * 200_000, b"") if record.json()["n"] == 1 else ("", record.data)
        channel.basic_publish("", "orders", body, pika.BasicProperties(headers={"note": note}))
        confirmed.append(record.json()["n"])

    app = Deployment(policy=lambda _: FailurePolicy.drop(attempts))
    with serving(serve_amqp) as port:
        response = app.function(publish)(event_of("aaaa"))
        channel.connection.close()
    assert (confirmed, response["batchItemFailures"]) == ([0, 2, 3], [])


@pytest.mark.parametrize(
    ("exchange", "header_bytes"), [("missing", 1), ("", 200_000)], ids=["channel", "connection"]
)
def test_a_message_that_closes_its_invocations_channel_is_parked(exchange, header_bytes):
    def publish(record):
        if (number := record.json()["n"]) == 1:
            properties = pika.BasicProperties(headers={"note": "x" * header_bytes})
            channel.basic_publish(exchange, "orders", b"", properties)
        channel.basic_publish("", "orders", record.data)
        confirmed.append(number)

    app, confirmed = Deployment(policy=stop_in_outages), []
    entries, first = event_of("abcbcd")["Records"], 0
    with serving(serve_amqp) as port:
        for expected in (2, None):
            with connect_to_rabbitmq(port) as connection:
                channel = connection.channel()
                channel.confirm_delivery()
                first = reported(app.function(publish)({"Records": entries[first:]}))
            assert first == expected
    assert (confirmed, app.parked()) == ([0, 2, 4, 5], {"b": 2})


@pytest.mark.parametrize(("reply", "outage"), cases(["Internal Server Error"], [CLASS_CAST]))
def test_a_cassandra_server_error_is_an_outage_unless_a_cast_failed(reply, outage):
    def insert(record):
        number = record.json()["n"]
        tags = {"size": {"width": "1"} if number == 1 else "small"}
        session.execute("insert into orders (tags) values (%s)", [tags])
        committed.append(number)

    app, committed = Deployment(policy=lambda _: FailurePolicy.drop()), []
    with (
        serving(lambda peer: serve_cassandra(peer, reply)) as port,
        cassandra_session(port) as session,
    ):
        first = reported(app.function(insert)(event_of("aaaa")))
    assert reply in str(app.processor.exceptions[0][1])
    assert (committed, first) == (([0], 1) if outage else ([0, 2, 3], None))


def test_text_that_cassandras_driver_cannot_encode_is_a_bad_record():
    def insert():
        session.execute("insert into notes (text) values (%s)", ["\ud83d"])

    with serving(serve_cassandra) as port, cassandra_session(port) as session:
        assert not waits(insert, "NoHostAvailable")
        assert process(insert, FailurePolicy.drop(attempts=1)).dropped == 1


@pytest.mark.parametrize(
    ("retries", "name"),
    [(None, "NoHostAvailable"), (FallthroughRetryPolicy(), "ConnectionShutdown")],
)
def test_a_cassandra_that_hangs_or_stops_is_an_outage(retries, name):
    with serving(serve_cassandra) as port, cassandra_session(port) as session:
        assert waits(lambda: session.execute("hang", timeout=0.1), "OperationTimedOut")
        statement = cassandra.query.SimpleStatement("shutdown", retries)
        assert waits(lambda: session.execute(statement), name)


def test_a_cassandra_whose_name_cannot_be_resolved_is_an_outage():
    with patch("socket.getaddrinfo", side_effect=socket.gaierror):
        assert waits(lambda: cassandra.cluster.Cluster([HOST]), "UnresolvableContactPoints")


def test_a_shared_ssh_client_fails_with_outages_after_a_shutdown():
    with serving(serve_sftp) as port, ssh_client(port) as client, client.open_sftp() as sftp:
        assert not waits(lambda: sftp.stat("missing"), "FileNotFoundError")
        assert waits(lambda: sftp.stat("shutdown"), "Server connection dropped")
        client.get_transport().join(60)
        assert waits(lambda: sftp.stat("orders"), "Socket is closed")
        assert waits(client.open_sftp, "SSH session not active")


def test_an_ssh_server_that_closes_the_connection_after_its_banner_is_an_outage():
    with serving(lambda peer: hang_up(peer, b"SSH-2.0-stub\r\n")) as port:
        assert waits(lambda: CONNECT["Paramiko"](port), "EOFError")


def test_a_disconnected_nats_client_is_an_outage():
    with (
        stub(b"PONG\r\n", b"", b"", greeting=b'INFO {"max_payload":9}\r\n') as port,
        asyncio.Runner() as loop,
    ):
        client = loop.run(connect_to_nats(port))
        assert not waits(lambda: loop.run(client.publish("orders", bytes(10))), "MaxPayloadError")
        loop.run(client.close())
        assert waits(lambda: loop.run(client.publish("orders")), "ConnectionClosedError")
    assert waits(raising(nats.errors.OutboundBufferLimitError()))


def test_a_disconnected_stomp_client_is_an_outage(reserved):
    connection = stomp.Connection([reserved.getsockname()])
    assert waits(lambda: connection.send("orders", ""), "NotConnectedException")


def test_a_socket_that_stomps_receiver_has_just_closed_is_an_outage(reserved):
    connection = stomp.Connection([reserved.getsockname()])
    connection.transport.socket = reserved
    reserved.close()
    assert waits(lambda: connection.send("orders", ""), "OSError")
    assert not waits(lambda: reserved.send(b"order"), "OSError")


def test_a_memcached_cluster_without_servers_is_an_outage(reserved):
    client = pymemcache.HashClient([reserved.getsockname()], retry_attempts=0)
    assert not waits(lambda: client.get("two words"), "MemcacheIllegalInputError")
    assert waits(lambda: client.get("order"), "ConnectionRefusedError")
    assert waits(lambda: client.get("order"), "All servers")


# --- Loguru -------------------------------------------------------------------------------------


def test_loguru_receives_the_finished_text_and_the_fields():
    entries = []
    sink = loguru.logger.add(lambda message: entries.append(message.record))
    Deployment(logger=loguru.logger).function(lambda record: {}["{id} {{"])(event_of("a"))
    loguru.logger.remove(sink)
    (entry,) = entries
    assert entry["message"].startswith("1 of 1 records failed, 1 parked")
    assert "KeyError: '{id} {{'" in entry["message"]
    assert entry["extra"]["shardlane"]["parked"] == 1
