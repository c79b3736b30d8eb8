"""Every source of credentials that works with boto3 works with every part of shardlane."""

import asyncio
import os
import signal
import traceback
from contextlib import asynccontextmanager
from datetime import timedelta
from types import SimpleNamespace

import pytest
from botocore.credentials import AssumeRoleCredentialFetcher

from shardlane import ParkingLot
from shardlane.consumer import Boto3Kinesis, ConsumerError, DynamoDBLeaseStore, Source
from shardlane.errors import ParkingError, StoreUnavailable
from shardlane.parking.operations import iter_keys
from shardlane.producer import Outgoing, Producer
from shardlane_cli.main import main
from tests.shardlane.consumer.processes.embedded_worker import running
from tests.shardlane.consumer.processes.gateway import SOURCES

# botocore's clients for STS and SSO, and boto3's default session, never close their connections.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")

SLOW = pytest.mark.long("runs workers in real time")
EACH_SOURCE = pytest.mark.parametrize(
    "source", [SOURCES[0], *(pytest.param(each, marks=SLOW) for each in SOURCES[1:])]
)
WRONG_SECRET = (
    "The request signature we calculated does not match the signature you provided.\n\n"
    "The Canonical String for this request should have been\n'POST\n/\n\nx-amz-security-token:{}\n'"
)


@pytest.fixture(scope="module")
def stream(services):
    """A stream with one record, and a parking table of the same name."""
    services.create_stream("credentials", 1)
    services.put("credentials", ("first", "alice"))
    services.create_parking_table("credentials")
    return "credentials"


async def send(stream, text):
    producer = Producer(stream)
    try:
        return await producer.send([Outgoing(text.encode(), key="alice")])
    finally:
        await producer.close()


@asynccontextmanager
async def closed_after(resource):
    try:
        yield resource
    finally:
        await resource.close()


async def read_first(stream, **settings):
    async with running(stream, **settings) as worker:
        await worker.until(lambda: "first" in worker.handled)


def parked_keys(table):
    return list(iter_keys(ParkingLot(consumer="billing", table=table).open(), "billing"))


def stop_at_first(record):
    if record.text() == "first":
        os.kill(os.getpid(), signal.SIGTERM)


def consume(stream, *options):
    handler = ("--handler", f"{__name__}:stop_at_first")
    return main(["consume", stream, *handler, "--start", "horizon", "--quiet", *options])


@EACH_SOURCE
def test_producer_polling_tables_and_commands_use_the_source(
    gateway, stream, name, source, monkeypatch
):
    gateway.use(source, monkeypatch)
    assert not asyncio.run(send(stream, name)).unsent
    asyncio.run(read_first(stream, leases=DynamoDBLeaseStore(name)))
    assert parked_keys(stream) == []
    assert main(["parked", "--table", stream, "--consumer", "billing"]) == 0
    operations = {operation for operation, _ in gateway.accepted}
    assert {"PutRecords", "GetRecords", "UpdateItem", "Query"} <= operations
    assert gateway.expired_requests == 0


@SLOW
@pytest.mark.parametrize("source", SOURCES)
def test_fan_out_uses_the_source(gateway, stream, name, source, monkeypatch):
    gateway.use(source, monkeypatch)
    asyncio.run(read_first(stream, source=Source.fan_out(name)))
    assert ("SubscribeToShard", gateway.token) in gateway.accepted


@pytest.mark.parametrize(
    ("source", "revoke"),
    [
        (SOURCES[0], True),
        # boto3 does not run a credential_process again before its credentials are due.
        *(pytest.param(each, True, marks=SLOW) for each in ("web identity", "container", "sso")),
        *(pytest.param(each, False, marks=SLOW) for each in SOURCES),
    ],
)
def test_credentials_are_refreshed_during_a_run(gateway, stream, name, source, revoke, monkeypatch):
    if not revoke:
        gateway.lifetime = timedelta(minutes=4)  # botocore then refreshes before each request.
    gateway.use(source, monkeypatch)

    async def scene():
        async with running(stream, leases=DynamoDBLeaseStore(name)) as worker:
            await worker.until(lambda: "first" in worker.handled)
            gateway.rotate(revoke=revoke)
            await worker.until(lambda: ("GetRecords", gateway.token) in gateway.accepted)
            gateway.services.put(stream, (name, "alice"))
            await worker.until(lambda: name in worker.handled)
            await worker.until(lambda: ("UpdateItem", gateway.token) in gateway.accepted)

    asyncio.run(scene())
    assert bool(gateway.expired_requests) is revoke


@pytest.mark.parametrize("lot", ["option", pytest.param("environment", marks=SLOW)])
def test_consume_asks_for_one_mfa_code(gateway, stream, name, lot, monkeypatch):
    prompts, create = [], AssumeRoleCredentialFetcher.__init__

    def prompt(text):
        prompts.append(text)
        return "123456"

    def with_prompt(self, *args, **kwargs):
        create(self, *args, **kwargs | {"mfa_prompter": prompt})

    monkeypatch.setattr(AssumeRoleCredentialFetcher, "__init__", with_prompt)
    gateway.use("role profile", monkeypatch, "mfa_serial = arn:aws:iam::123456789012:mfa/alice\n")
    options = ("--parking-table", stream) if lot == "option" else ()
    if lot == "environment":
        monkeypatch.setenv("PARKING_TABLE", stream)
        monkeypatch.setenv("PARKING_CONSUMER", "billing")
    assert consume(stream, "--leases", f"dynamodb:{name}", *options) == 0
    assert {"GetRecords", "UpdateItem", "Query"} <= {each for each, _ in gateway.accepted}
    assert len(prompts) == gateway.issued == 1


def test_shared_session_keeps_the_limit_of_the_environments_lot(monkeypatch):
    async def run(subscription, *_):
        limits.append(subscription.policies.lot.max_parked_keys)
        raise ConsumerError("ended before the first request")

    limits = []
    monkeypatch.setattr("shardlane_cli.consume.command._run", run)
    monkeypatch.setenv("PARKING_TABLE", "parking")
    monkeypatch.setenv("PARKING_CONSUMER", "billing")
    monkeypatch.setenv("MAX_PARKED_KEYS", "7")
    consume("orders")
    assert limits == [7]


@pytest.mark.parametrize("source", ["role profile", "web identity"])
def test_denied_role_ends_the_run_with_the_fix(gateway, stream, source, monkeypatch, capsys):
    gateway.use(source, monkeypatch)
    gateway.fail = lambda action, _: (403, "AccessDenied", "Not authorized")
    assert consume(stream) == 2
    assert "trust policy allows sts:AssumeRole" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("InvalidIdentityToken", "Could not retrieve the verification key"),
        ("IDPCommunicationError", "No response"),
        ("SignatureDoesNotMatch", "Signature expired: 20260101T000000Z is now earlier than"),
    ],
)
def test_sts_failure_is_an_outage_of_the_parking_table(gateway, stream, code, message, monkeypatch):
    gateway.use("web identity", monkeypatch)
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    gateway.fail = lambda action, _: (400, code, message)
    with pytest.raises(StoreUnavailable, match=code):
        parked_keys(stream)


@SLOW
def test_worker_waits_for_the_containers_agent(gateway, stream, name, monkeypatch, caplog):
    gateway.use("container", monkeypatch)
    gateway.fail = lambda action, _: None if "503" in caplog.text else (503, "", "restarting")
    asyncio.run(read_first(stream, leases=DynamoDBLeaseStore(name)))
    assert "retrying" in caplog.text


@SLOW
def test_consume_with_a_lot_waits_for_the_containers_agent(gateway, stream, monkeypatch, caplog):
    gateway.use("container", monkeypatch)
    gateway.fail = lambda action, _: None if "retrying" in caplog.text else (503, "", "restarting")
    assert consume(stream, "--parking-table", stream) == 0


@pytest.mark.parametrize("part", ["kinesis", "direct read", "lease table", "parking table"])
def test_errors_omit_the_session_token(gateway, stream, name, part, monkeypatch):
    gateway.use("container", monkeypatch)
    prefix = {"kinesis": "kinesis", "direct read": "kinesis:GetRecords"}.get(part, "dynamodb")
    failure = (400, "InvalidSignatureException", WRONG_SECRET.format(gateway.token))
    gateway.fail = lambda action, _: failure if action.startswith(prefix) else None

    def request():
        if part == "parking table":
            parked_keys(stream)
        asyncio.run(read_first(stream, leases=DynamoDBLeaseStore(name)))

    with pytest.raises((ConsumerError, ParkingError), match="does not match") as caught:
        request()
    assert gateway.token not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("part", ["kinesis", "lease table", "parking table", "command"])
def test_errors_omit_a_token_with_a_line_break(gateway, stream, part, monkeypatch, caplog, capsys):
    """A secret that was written with ``echo`` ends with one."""
    monkeypatch.setenv("AWS_SESSION_TOKEN", f"{gateway.token}\n")
    monkeypatch.setenv("AWS_ENDPOINT_URL", gateway.url)
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    monkeypatch.setattr("boto3.DEFAULT_SESSION", None)
    monkeypatch.setattr("botocore.endpoint.time", SimpleNamespace(sleep=lambda _: None))

    async def request():
        async with closed_after(Boto3Kinesis()) as kinesis:
            await kinesis.call("ListShards", {"StreamName": stream})

    async def open_leases():
        async with closed_after(DynamoDBLeaseStore("leases")) as store:
            opening = asyncio.create_task(store.open(None))
            while not (caplog.text or opening.done()):
                await asyncio.wait([opening], timeout=0.02)
            opening.cancel()

    if part == "command":
        assert main(["parked", "--table", stream, "--consumer", "billing"]) == 2
        text = " ".join(capsys.readouterr().err.split())
    elif part == "lease table":
        asyncio.run(open_leases())
        text = caplog.text
    else:
        with pytest.raises((ConsumerError, ParkingError)) as caught:
            asyncio.run(request()) if part == "kinesis" else parked_keys(stream)
        text = "".join(traceback.format_exception(caught.value))
    assert gateway.token not in text
    assert "line break" in text


def test_producer_report_omits_the_session_token(gateway, stream, monkeypatch):
    gateway.use("container", monkeypatch)
    failure = (400, "InvalidSignatureException", WRONG_SECRET.format(gateway.token))
    gateway.fail = lambda action, _: failure if action.startswith("kinesis") else None
    (unsent,) = asyncio.run(send(stream, "lost")).unsent
    assert unsent.message.endswith("the signature you provided.")


def test_skewed_clock_is_named_with_the_fix(gateway, stream, monkeypatch, capsys):
    gateway.use("container", monkeypatch)
    failure = (400, "InvalidSignatureException", "Signature not yet current: 20260101T000000Z")
    gateway.fail = lambda action, _: None if action == "credentials" else failure
    assert main(["parked", "--table", stream, "--consumer", "billing"]) == 2
    assert "Synchronize this machine's clock" in " ".join(capsys.readouterr().err.split())
    with pytest.raises(StoreUnavailable, match="Synchronize"):
        parked_keys(stream)

    async def call():
        kinesis = Boto3Kinesis()
        with pytest.raises(ConsumerError, match="Synchronize"):
            await kinesis.call("ListShards", {"StreamName": stream})
        await kinesis.close()

    asyncio.run(call())
