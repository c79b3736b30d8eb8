"""The client that a parking store creates: its session and the certificates that it trusts."""

import ssl
import subprocess
import sys
import threading
from http.server import HTTPServer
from types import SimpleNamespace

import boto3
import pytest

from shardlane.errors import StoreUnavailable
from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.support.certificates import reuse_root_certificates
from shardlane_lab.kinesis.server import made_tls
from tests.shardlane.parking.dynamodb.scripted_http import Handler
from tests.shardlane.parking.lots import CONSUMER, TABLE


@pytest.fixture
def server(tmp_path, monkeypatch):
    """An empty table behind TLS, which closes the connection after each response."""
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.certificate = tmp_path / "server.pem"
        tls = made_tls(server.certificate)
        tls.set_alpn_protocols(["http/1.1"])
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.requests, server.respond = [], lambda: (200, b'{"Items": [], "Count": 0}')
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        monkeypatch.delenv("REQUESTS_CA_BUNDLE", raising=False)
        monkeypatch.setattr("boto3.DEFAULT_SESSION", None)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def assert_rejected(store, server, reason="CERTIFICATE_VERIFY_FAILED"):
    for _ in range(2):  # The second connection does not load the bundle.
        with pytest.raises(StoreUnavailable, match=reason):
            store.keys(CONSUMER)
    assert server.requests == []


def test_new_connections_do_not_parse_the_bundle_again(server, monkeypatch):
    loads, load = [], ssl.SSLContext.load_verify_locations

    def counting(context, cafile, *others):
        loads.append(cafile)
        load(context, cafile, *others)

    monkeypatch.setattr(ssl.SSLContext, "load_verify_locations", counting)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(server.certificate))
    store = DynamoDBParkingStore(TABLE)
    assert [store.keys(CONSUMER) for _ in range(3)] == [[], [], []]
    assert loads == [str(server.certificate)]


def test_default_bundle_rejects_an_untrusted_certificate(server, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(server.certificate))  # botocore does not use it.
    assert_rejected(DynamoDBParkingStore(TABLE), server)


def test_certificate_is_rejected_until_it_is_added_to_the_bundle(server, tmp_path, monkeypatch):
    bundle = tmp_path / "bundle.pem"
    made_tls(bundle)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(bundle))
    store = DynamoDBParkingStore(TABLE)
    assert_rejected(store, server)
    bundle.write_text(bundle.read_text() + server.certificate.read_text())
    assert store.keys(CONSUMER) == []


def test_missing_bundle_trusts_nothing(server, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "missing.pem"))
    assert_rejected(DynamoDBParkingStore(TABLE), server, "SSL validation failed.*No such file")


def test_client_without_the_private_attributes_is_unchanged():
    client = SimpleNamespace(_endpoint=SimpleNamespace())
    reuse_root_certificates(client)
    assert client == SimpleNamespace(_endpoint=SimpleNamespace())


def test_store_uses_the_default_session_of_the_application(monkeypatch):
    monkeypatch.setattr("boto3.DEFAULT_SESSION", boto3.Session(region_name="eu-north-1"))
    assert DynamoDBParkingStore(TABLE)._table.client.meta.region_name == "eu-north-1"


def test_boto3_shares_the_session_when_it_is_imported_later():
    """A second session would load the SDK's data again, which lengthens the cold start."""
    code = (
        "from shardlane import ParkingLot; ParkingLot(table='parking', consumer='c').open(); "
        "import boto3; print(boto3.DEFAULT_SESSION is not None)"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "True"
