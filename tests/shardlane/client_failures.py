"""Makes calls of client libraries fail, and reports whether the processor waits or parks."""

import contextlib
import socket
import socketserver
import threading

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, Outage, ParkingLot
from shardlane.parking.stores import MemoryParkingStore
from tests.support.entries import entry

HOST = "127.0.0.1"


def process(call, on_failure, records=1):
    """Process a batch whose handler runs ``call``, and return the batch's outcome."""
    processor = KeyedBatchProcessor(on_failure=on_failure)
    event = {"Records": [entry(number, f"key-{number % 5}") for number in range(records)]}
    process_partial_response(event, lambda record: call(), processor)
    return processor.outcome


def stop_in_outages(lot, **options):
    return {Outage: FailurePolicy.stop(), Exception: FailurePolicy.park(lot, **options)}


def waits(call, mentions="", **options):
    """Return True if the shard waits for the failed call, or False if the record is parked."""
    lot = ParkingLot(consumer="test", store=MemoryParkingStore())
    outcome = process(call, stop_in_outages(lot, attempts=1, **options))
    assert outcome.unsettled + outcome.parked == 1
    assert mentions in outcome.first_failures[0].reason
    return outcome.unsettled == 1


def raising(error, cause=None):
    def call():
        raise error from cause

    return call


def stub(*replies, greeting=b""):
    """Serve one reply per request, then close the connection. Yields the port."""

    def serve(connection):
        connection.sendall(greeting)
        for reply in replies:
            if connection.recv(65_536):
                connection.sendall(reply)

    return serving(serve)


@contextlib.contextmanager
def serving(serve):
    """Call ``serve`` with each connection, on its own thread. Yields the port."""
    with socketserver.ThreadingTCPServer((HOST, 0), lambda peer, *_: serve(peer)) as server:
        server.daemon_threads = True  # A client that has failed may never close its connection.
        threading.Thread(target=server.serve_forever, args=(0.005,)).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


@pytest.fixture
def reserved():
    """A bound socket, which refuses connections until it listens."""
    with socket.socket() as bound:
        bound.bind((HOST, 0))
        yield bound


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")


def cases(outages, bad_records):
    """Return test parameters that pair each value with whether it is an outage."""
    return [(each, each in outages) for each in (*outages, *bad_records)]


GRPC_DETAILS = cases(
    ["Quota exceeded for requests per minute"],
    [
        "Received message larger than max (5000000 vs. 4194304)",
        "gRPC message exceeds maximum size 4194304: 5000000",
        "Received message exceeds the maximum configured message size.",
    ],
)
