"""Classifies errors that real clients raise against loopback stubs.

``python -m bench.databases`` does the same with real database servers, and
``peers_clients.py`` with the clients that only ``make peers`` installs.
"""

import asyncio
import contextlib
import json
import smtplib
import sqlite3
import struct
import urllib.error
import urllib.request
from types import FunctionType, SimpleNamespace

import aiohttp
import boto3
import httpx
import psycopg
import pymysql
import pytest
import redis
import requests
import sqlalchemy
import tenacity
import urllib3
from botocore.config import Config

from shardlane import (
    BadRecord,
    FailurePolicy,
    Outage,
    SettingsError,
    failure_policy,
)
from tests.shardlane.client_failures import GRPC_DETAILS, HOST, cases, process, raising, stub, waits
from tests.shardlane.client_failures import no_proxy as no_proxy
from tests.shardlane.client_failures import reserved as reserved
from tests.shardlane.sink_errors import (
    CLASS_CAST,
    FRAME_TOO_LARGE,
    REDSHIFT_CLOSED,
    REDSHIFT_STATES,
    UNENCODABLE,
    cassandra_error,
    cassandra_server_error,
    error_of,
    pika_error,
    redshift_error,
)


def use_requests(port, timeout=30):
    requests.get(f"http://{HOST}:{port}", timeout=timeout).raise_for_status()


def use_httpx(port, timeout=30):
    httpx.get(f"http://{HOST}:{port}", timeout=timeout).raise_for_status()


def use_urllib(port, timeout=30):
    try:
        with urllib.request.urlopen(f"http://{HOST}:{port}", timeout=timeout) as response:
            response.read()
    except urllib.error.HTTPError as error:
        error.close()
        raise


def use_urllib3(port, timeout=30):
    with urllib3.PoolManager(retries=urllib3.Retry(1, status_forcelist=[503])) as pool:
        pool.request("GET", f"http://{HOST}:{port}", timeout=timeout)


def use_aiohttp(port, timeout=30):
    async def get():
        options = {"timeout": aiohttp.ClientTimeout(timeout), "raise_for_status": True}
        async with aiohttp.request("GET", f"http://{HOST}:{port}", **options) as response:
            await response.read()

    asyncio.run(get())


use_tenacity = tenacity.retry(stop=tenacity.stop_after_attempt(2))(use_requests)


def use_redis(port, timeout=30):
    options = {"socket_timeout": timeout, "retry": None, "protocol": 2, "driver_info": None}
    with redis.Redis(HOST, port, **options) as client:
        client.incr("orders")


def use_pymysql(port, timeout=30):
    pymysql.connect(host=HOST, port=port, user="test", read_timeout=timeout, ssl_disabled=True)


def use_psycopg(port):
    options = {"sslmode": "disable", "gssencmode": "disable", "autocommit": True}
    with contextlib.closing(psycopg.connect(host=HOST, port=port, **options)) as connection:
        connection.execute("insert into orders values (1)")


def use_sqlalchemy(port):
    sqlalchemy.create_engine("mysql+pymysql://", creator=lambda: use_pymysql(port)).connect()


HTTP = [use_requests, use_httpx, use_urllib, use_aiohttp, use_tenacity]
WITH_TIMEOUT = [*HTTP, use_urllib3, use_redis, use_pymysql]


def http_response(status, length=0):
    return b"HTTP/1.1 %d X\r\nContent-Length: %d\r\nConnection: close\r\n\r\n" % (status, length)


@pytest.mark.parametrize("use", [*WITH_TIMEOUT, use_psycopg, use_sqlalchemy])
def test_a_refused_or_closed_connection_is_an_outage(use, reserved):
    assert waits(lambda: use(reserved.getsockname()[1]))
    with stub() as port:
        assert waits(lambda: use(port))


@pytest.mark.parametrize("use", WITH_TIMEOUT)
def test_a_timeout_is_an_outage(use, reserved):
    reserved.listen()
    assert waits(lambda: use(reserved.getsockname()[1], timeout=0.02))


@pytest.mark.parametrize("use", [*HTTP, use_urllib3])
@pytest.mark.parametrize(
    "response", [http_response(200, 9), http_response(503)], ids=["cut", "503"]
)
def test_a_truncated_or_unavailable_response_is_an_outage(use, response):
    with stub(response) as port:
        assert waits(lambda: use(port))


@pytest.mark.parametrize("use", HTTP)
@pytest.mark.parametrize("status", [400, 404, 408, 413, 422, 429, 500, 501, 502, 504])
def test_outages_are_classified_by_http_status(use, status):
    with stub(http_response(status)) as port:
        assert waits(lambda: use(port), "HTTPError" if use is use_tenacity else str(status)) == (
            status in (408, 429, 500, 502, 504)
        )


@pytest.mark.parametrize("use", [use_pymysql, use_sqlalchemy])
@pytest.mark.parametrize(
    ("number", "outage"),
    cases([1020, 1040, 1053, 1205, 1213, 1290], [1054, 1062, 1292, 1364, 4025]),
)
def test_outages_are_classified_by_mysql_error_number(use, number, outage):
    packet = b"\xff" + struct.pack("<H", number) + b"#HY000from the stub"
    with stub(greeting=struct.pack("<I", len(packet)) + packet) as port:
        assert waits(lambda: use(port), "from the stub") == outage


@pytest.mark.parametrize(
    ("state", "outage"),
    cases([b"57P01", b"53100", b"40P01", b"25006"], [b"22008", b"23505", b"42703", b"54000"]),
)
def test_outages_are_classified_by_sqlstate(state, outage):
    def message(kind, body):
        return kind + struct.pack(">I", len(body) + 4) + body

    ready = message(b"Z", b"I")
    error = message(b"E", b"SERROR\0C%s\0Mfrom the stub\0\0" % state)
    with stub(message(b"R", bytes(4)) + ready, error + ready, b"") as port:
        assert waits(lambda: use_psycopg(port), "from the stub") == outage


@pytest.mark.parametrize(
    ("code", "outage"),
    cases(
        b"LOADING READONLY OOM BUSY MISCONF CLUSTERDOWN MASTERDOWN TRYAGAIN".split(),
        [b"WRONGTYPE", b"ERR", b"BUSYKEY"],
    ),
)
def test_outages_are_classified_by_redis_reply(code, outage):
    with stub(b"-%s from the stub\r\n" % code) as port:
        assert waits(lambda: use_redis(port), "from the stub") == outage


def aws_waits(service, call, status, code, **fields):
    body = json.dumps({"__type": code, **fields}).encode()
    header = b"\r\nx-amzn-ErrorType: %s\r\n" % code.encode()
    with stub(http_response(status, len(body)).replace(b"\r\n", header, 1) + body, b"") as port:
        config = Config(retries={"total_max_attempts": 1})
        client = boto3.client(service, endpoint_url=f"http://{HOST}:{port}", config=config)
        with contextlib.closing(client):
            return waits(lambda: call(client), code)


@pytest.mark.parametrize(("status", "outage"), cases([0, 429, 502, 503], [400, 415, 500]))
def test_outages_are_classified_by_the_status_of_a_sagemaker_container(status, outage):
    def invoke(client):
        client.invoke_endpoint(EndpointName="model", Body=b"1")

    reply = {"status": 424, "code": "ModelError", "OriginalStatusCode": status}
    assert aws_waits("sagemaker-runtime", invoke, **reply) == outage


@pytest.mark.parametrize(
    ("code", "outage"),
    cases(["ActiveStatementsExceeded", "ActiveSessionsExceeded", "QueryTimeout"], ["Validation"]),
)
def test_outages_are_classified_by_redshift_data_api_code(code, outage):
    def execute(client):
        client.execute_statement(Sql="select 1", Database="shop")

    assert aws_waits("redshift-data", execute, 400, f"{code}Exception") == outage


@pytest.mark.parametrize("accepted_commands", [1, 2, 3], ids=["MAIL", "RCPT", "DATA"])
@pytest.mark.parametrize(("code", "outage"), cases([421, 454], [550, 554]))
def test_outages_are_classified_by_smtp_reply(accepted_commands, code, outage):
    def send():
        with contextlib.closing(smtplib.SMTP(HOST, port, "shop")) as client:
            client.sendmail("shop@example.com", "alice@example.com", "Thank you.")

    replies = [b"250 OK\r\n"] * accepted_commands + [b"%d from the stub\r\n" % code]
    with stub(*replies, greeting=b"220 ready\r\n") as port:
        assert waits(send, "from the stub") == outage


@pytest.mark.parametrize(("code", "outage"), cases([421, 454], [550, 554]))
def test_outages_are_classified_by_the_reply_in_an_aiosmtplib_error(code, outage):
    refused = error_of("aiosmtplib.errors", "SMTPResponseException", code=code)
    everyone = error_of("aiosmtplib.errors", "SMTPRecipientsRefused", recipients=[refused])
    assert waits(raising(refused)) == waits(raising(everyone)) == outage


def test_outages_are_classified_by_the_sqlstate_in_a_redshift_error():
    verdicts = [
        (state, waits(raising(redshift_error("ProgrammingError", {"C": state, "M": "1023"}))))
        for state, _ in REDSHIFT_STATES
    ]
    assert verdicts == REDSHIFT_STATES


@pytest.mark.parametrize(("message", "outage"), cases([REDSHIFT_CLOSED], ["Invalid table name"]))
def test_a_redshift_interface_error_is_an_outage_only_after_a_lost_connection(message, outage):
    assert waits(raising(redshift_error("InterfaceError", message))) == outage


@pytest.mark.parametrize(("details", "outage"), GRPC_DETAILS)
def test_an_oversized_grpc_message_is_a_bad_record_for_every_server(details, outage):
    status = SimpleNamespace(name="RESOURCE_EXHAUSTED")
    error = error_of("grpc", "RpcError", code=lambda: status, details=lambda: details)
    assert waits(raising(error)) == outage


@pytest.mark.parametrize(
    ("message", "outage"),
    cases(
        [
            "HTTPDriver for http://db returned response code 503",
            "HTTPDriver for http://db returned response code 500)\n Code: 252. Too many parts",
            "HTTPDriver for http://db received ClickHouse error code 252",
            "Received ClickHouse exception, code: 252",
            "HTTP driver received HTTP status 502, server response: error code: 502",
        ],
        [
            "HTTPDriver for http://db returned response code 413",
            "HTTPDriver for http://db returned response code 500)\n Code: 53. Type mismatch",
            "HTTPDriver for http://db received ClickHouse error code 6\n Code: 6. 'Code: 252'",
        ],
    ),
)
def test_an_http_status_is_not_taken_for_a_clickhouse_code(message, outage):
    error = error_of("clickhouse_connect.driver.exceptions", "DatabaseError", message=message)
    assert waits(raising(error)) == outage


@pytest.mark.parametrize(("module", "outage"), cases(["clickhouse_driver.varint"], ["varint"]))
def test_an_early_end_of_input_is_an_outage_only_in_the_clickhouse_driver(module, outage):
    def read():
        raise EOFError("Unexpected EOF while reading bytes")

    read_in_module = FunctionType(read.__code__, {"__name__": module})
    assert waits(read_in_module) == outage
    outcome = process(read_in_module, FailurePolicy.drop(attempts=1), records=3)
    assert outcome.dropped == (0 if outage else 3)


@pytest.mark.parametrize(
    ("error", "outage"),
    cases(
        [
            pika_error("ConnectionClosedByBroker", "CONNECTION_FORCED"),
            pika_error("ConnectionWrongStateError"),
            error_of("pika.exceptions", "ChannelWrongStateError"),
            cassandra_error({"host": ConnectionRefusedError()}),
            cassandra_error({}),
            cassandra_server_error("Internal Server Error"),
            cassandra_error(["host"]),
            error_of("cassandra", "OperationTimedOut"),
            error_of("nats.errors", "NoServersError"),
            error_of("nats.errors", "ConnectionClosedError", message="nats: connection closed"),
            error_of("paramiko", "NoValidConnectionsError"),
            error_of("paramiko", "SSHException", message="SSH session not active"),
            error_of("pymemcache", "MemcacheUnexpectedCloseError"),
            error_of("stomp", "ConnectFailedException"),
            error_of("stomp", "NotConnectedException"),
        ],
        [
            pika_error("ConnectionClosedByBroker", FRAME_TOO_LARGE),
            error_of("pika.exceptions", "ChannelClosedByBroker"),
            cassandra_error({"down": ConnectionRefusedError(), "up": UNENCODABLE}),
            cassandra_server_error(CLASS_CAST),
            error_of("cassandra", "InvalidRequest"),
            error_of("nats.errors", "MaxPayloadError"),
            error_of("paramiko", "SSHException"),
            OSError("Unable to connect to the customer"),
        ],
    ),
)
def test_a_clients_connection_failure_is_distinguished_from_a_bad_record(error, outage):
    assert waits(raising(error)) == outage


@pytest.mark.parametrize(("reply", "outage"), cases(["CONNECTION_FORCED"], [FRAME_TOO_LARGE]))
def test_closing_a_closed_pika_connection_is_classified_by_its_cause(reply, outage):
    cause = pika_error("ConnectionClosedByBroker", reply)
    assert waits(raising(pika_error("ConnectionWrongStateError"), cause)) == outage


def test_outages_are_classified_by_sqlite_result_code(tmp_path):
    with (
        contextlib.closing(sqlite3.connect(tmp_path / "db", timeout=0)) as ours,
        contextlib.closing(sqlite3.connect(tmp_path / "db")) as other,
    ):
        assert not waits(lambda: ours.execute("select json('{')"), "OperationalError")
        other.execute("begin exclusive")
        assert waits(lambda: ours.execute("create table orders (id)"), "locked")


def test_causes_and_groups_are_followed():
    assert waits(raising(RuntimeError(), ConnectionError()))
    assert waits(raising(ExceptionGroup("", [KeyError(), ExceptionGroup("", [Outage()])])))
    assert not waits(raising(ExceptionGroup("", [KeyError(), ValueError()])))
    assert not waits(raising(BadRecord("unknown host"), ConnectionError()))
    circular = ValueError()
    assert not waits(raising(circular, circular))


def test_a_predicate_overrides_the_built_in_rules():
    def is_outage(error):
        return {KeyError: True, TimeoutError: False}.get(type(error))

    assert waits(raising(RuntimeError(), KeyError()), is_outage=is_outage)
    assert waits(raising(ConnectionError()), is_outage=is_outage)
    assert not waits(raising(TimeoutError()), is_outage=is_outage)


def test_a_broken_predicate_is_logged_and_ignored(caplog):
    assert waits(raising(ConnectionError()), is_outage=lambda error: error.code == 7)
    assert "is_outage raised" in caplog.text


@pytest.mark.parametrize("value", [ConnectionError, (KeyError,), True])
def test_the_predicate_must_be_a_function(value):
    with pytest.raises(SettingsError, match="is_outage must be a function"):
        FailurePolicy.drop(is_outage=value)


def test_drop_waits_during_an_outage_unless_it_is_assigned_to_one():
    drop, refuse = failure_policy({"FAILURE_POLICY": "drop"}), raising(ConnectionError())
    assert process(refuse, drop, 100).unsettled == 100
    assert process(raising(ValueError()), drop).dropped == 1
    assert process(refuse, {Outage: drop, Exception: drop}).dropped == 1
    assert process(refuse, {OSError: drop, Exception: drop}).dropped == 1
