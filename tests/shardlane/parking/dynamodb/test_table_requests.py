"""The real DynamoDB client against a loopback server: deadlines, credentials and connections."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import ThreadingHTTPServer
from types import SimpleNamespace

import pytest
import urllib3.util.connection
from botocore.exceptions import CredentialRetrievalError, EndpointConnectionError

from shardlane.consumer.aws.clients import ClientFactory
from shardlane.consumer.aws.signed_calls import make_boto3_call, make_direct_call
from shardlane.consumer.leases import Lease, Unknown
from shardlane.consumer.leases.dynamodb import DynamoDBLeaseTable
from shardlane.consumer.threads import DaemonPool
from shardlane.errors import ParkingError, StoreUnavailable
from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.parking.retries import StoreRetries
from tests.shardlane.parking.dynamodb.scripted_http import Handler
from tests.shardlane.parking.lots import ALICE, CONSUMER, TABLE, parked, parked_key
from tests.shardlane.parking.open_lots import opened
from tests.support.stepped_clock import SteppedClock


class Server(ThreadingHTTPServer):
    request_queue_size = 32


@pytest.fixture
def server(credentials, monkeypatch):
    with Server(("127.0.0.1", 0), Handler) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        server.requests, server.respond = [], lambda: (200, {})
        server.store = DynamoDBParkingStore(TABLE)
        server.events = server.store._table.client.meta.events
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.store._table.client.close()
        server.shutdown()


def lot_for(server, seconds):
    clock = SteppedClock()
    return opened(server.store, clock, until_s=clock.now_s + seconds)


@pytest.mark.parametrize("stage", ["before-call", "before-sign", "connect"])
def test_abandoned_write_is_never_sent(server, stage, monkeypatch):
    thaw, connect = threading.Event(), urllib3.util.connection.create_connection

    def freeze(*args, **kwargs):
        assert thaw.wait(30)
        return connect(*args, **kwargs) if stage == "connect" else None

    if stage == "connect":
        monkeypatch.setattr(urllib3.util.connection, "create_connection", freeze)
    else:
        server.events.register(stage, freeze)
    before = set(threading.enumerate())
    with pytest.raises(StoreUnavailable, match="did not respond"):
        lot_for(server, 0.1).call(server.store.park_first, parked_key(), parked(0))
    thaw.set()
    for thread in set(threading.enumerate()) - before:
        if thread.name == "shardlane-parking":
            thread.join()
    assert server.requests == []
    lot_for(server, 30).write_note("shard", "x" * 100_000)
    assert len(server.requests) == 1


def test_no_call_starts_after_its_deadline():
    clock, calls = SteppedClock(), []
    with pytest.raises(StoreUnavailable, match="before a request was sent"):
        StoreRetries(clock, lambda: 0.5, clock.now_s)(lambda: calls.append(1), blocking=True)
    assert calls == []


def test_deadline_error_names_the_last_connection_error(server):
    lot = lot_for(server, 30)

    def fail(**_):
        raise EndpointConnectionError(endpoint_url="the-endpoint")

    server.events.register("before-sign", fail)
    lot.clock.sleep_s = lambda seconds: setattr(lot.clock, "now_s", lot.until_s)
    with pytest.raises(StoreUnavailable, match=r"deadline.*Could not connect.*the-endpoint"):
        lot.look_up([])


@pytest.mark.parametrize(
    ("code", "message", "expected"),
    [
        ("ExpiredTokenException", "The security token is expired", StoreUnavailable),
        ("InvalidSignatureException", "Signature expired", StoreUnavailable),
        ("InvalidSignatureException", "Signature not yet current", StoreUnavailable),
        ("InvalidSignatureException", "The signature does not match", ParkingError),
        ("AccessDeniedException", "Not authorized", ParkingError),
    ],
)
def test_expired_credentials_and_clock_skew_are_transient(server, code, message, expected):
    server.respond = lambda: (400, {"__type": code, "message": message})
    with pytest.raises(ParkingError, match=message) as caught:
        server.store.park_first(parked_key(), parked(0))
    assert caught.type is expected


@pytest.mark.parametrize(
    "error",
    [
        CredentialRetrievalError(provider="container-role", error_msg="timed out"),
        RuntimeError(
            "Credentials were refreshed, but the refreshed credentials are still expired."
        ),
    ],
)
def test_failed_credential_refresh_is_transient(server, error):
    def fail(**_):
        raise error

    server.events.register("before-sign", fail)
    with pytest.raises(StoreUnavailable):
        server.store.keys(CONSUMER)


def test_concurrent_calls_discard_no_connection(server, caplog):
    barrier = threading.Barrier(16)
    server.respond = lambda: (200, {"arrival": barrier.wait(30)})
    with ThreadPoolExecutor(16) as pool:
        assert list(pool.map(server.store.key, [CONSUMER] * 16, [ALICE] * 16)) == [None] * 16
    assert "pool is full" not in caplog.text


NOT_JSON_OBJECTS = [
    (200, b"<html>Please sign in</html>"),
    (200, b'{"Items": [{"pk"'),
    (200, b"null"),
    (200, b'["Items"]'),
    (200, b"\xff\xfe\xfa"),
    (204, b""),
]


@pytest.mark.parametrize("response", NOT_JSON_OBJECTS)
def test_successful_status_without_a_json_object_is_an_error(server, response):
    server.respond, store = lambda: response, server.store
    for call in (
        lambda: store.key(CONSUMER, ALICE),
        lambda: store.keys(CONSUMER),
        lambda: store.find_keys(CONSUMER, [ALICE]),
        lambda: store.park_first(parked_key(), parked(0)),
        lambda: store.lift(parked_key()),
    ):
        with pytest.raises(StoreUnavailable, match="not a JSON object"):
            call()


@pytest.mark.parametrize("make_call", [make_direct_call, make_boto3_call])
def test_lease_is_not_created_by_a_response_that_is_not_json(server, make_call):
    client, pool = ClientFactory({}).create("dynamodb"), DaemonPool("leases", 1)
    stream = SimpleNamespace(name="orders")
    items = SimpleNamespace(stream=stream, item=lambda lease: {"leaseKey": {"S": lease.shard_id}})
    table = DynamoDBLeaseTable(make_call(client), pool, "leases", items)
    for response in NOT_JSON_OBJECTS:
        server.respond = lambda response=response: response
        assert isinstance(asyncio.run(table.create(Lease(shard_id="shard"))), Unknown)
    pool.close()
    client.close()


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"S": 'a "B" \u00e9'}, {"S": 'a "B" \u00e9'}),
        ({"M": {"n": {"N": "1.5"}}}, {"M": {"n": {"N": "1.5"}}}),
        ({"L": [{"B": "YQ=="}]}, {"L": [{"B": b"a"}]}),
        ({"BS": ["YQ=="]}, {"BS": [b"a"]}),
    ],
)
def test_query_returns_what_botocore_would_parse(server, value, expected):
    server.respond = lambda: (
        200,
        {"Items": [{"x": value}], "LastEvaluatedKey": {"pk": {"S": "p"}}},
    )
    page = server.store._table.client.query(TableName=TABLE)
    assert (page["Items"], page["LastEvaluatedKey"]) == ([{"x": expected}], {"pk": {"S": "p"}})


@pytest.mark.parametrize(
    ("deployed", "code", "is_named"),
    [
        ("deployed-table", "ResourceNotFoundException", True),
        ("deployed-table", "AccessDeniedException", False),
        (TABLE, "ResourceNotFoundException", False),
        ("", "ResourceNotFoundException", False),
    ],
)
def test_missing_table_error_names_a_differing_parking_table(
    server, monkeypatch, deployed, code, is_named
):
    monkeypatch.setenv("PARKING_TABLE", deployed)
    assert server.store.key(CONSUMER, ALICE) is None
    server.respond = lambda: (400, {"__type": code, "message": "No"})
    with pytest.raises(ParkingError, match=f"table {TABLE}: ") as caught:
        lot_for(server, 30).look_up([])
    assert (f"PARKING_TABLE names another table, {deployed}." in str(caught.value)) == is_named
    assert "PARKING_TABLE" not in str(caught.value).partition("default session")[2]


def test_only_errors_that_the_default_session_can_cause_name_it(server):
    def fail(store, code):
        server.respond = lambda: (400, {"__type": code, "message": "No."})
        with pytest.raises(ParkingError) as caught:
            store.keys(CONSUMER)
        return str(caught.value)

    given_a_client = DynamoDBParkingStore(TABLE, client=server.store._table.client)
    region = server.store._table.client.meta.region_name
    for code in ("ResourceNotFoundException", "AccessDeniedException"):
        assert f"No. The request used boto3's default session, in {region}." in fail(
            server.store, code
        )
        assert fail(given_a_client, code).endswith("No.")
    assert fail(server.store, "ValidationException").endswith("No.")
