"""Executes the Python blocks of each page in order, as one program, and calls what they define.

Every statement must complete. A block that needs its own setup follows a line of the form
``<!-- block: NAME, tested by tests/PATH.py -->``, and that file executes it instead.
"""

import asyncio
import inspect
import json
import re
import signal
import sqlite3
import sys
import threading
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from types import ModuleType, SimpleNamespace

import httpx
import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import Record
from shardlane.batch.advice import Advice
from shardlane.consumer import ConsumerError, Producer, Subscription
from shardlane.testing import without_tables
from stacks.synth import prepare_node
from tests.e2e.docs.blocks import NO_ACCOUNT, ROOT, blocks_of, pages
from tests.e2e.docs.traced import Trace
from tests.shardlane.consumer.processes.local_services import local_services

pytestmark = pytest.mark.long("it executes every Python block of the manual")

PYTHON = {
    str(page.relative_to(ROOT)): blocks
    for page in pages(ROOT)
    if (blocks := [each for each in blocks_of(page, ROOT) if each.language == "python"])
}
ENVIRONMENT = NO_ACCOUNT | {
    # KeyedConsumer sets these.
    "FAILURE_POLICY": "park",
    "PARKING_TABLE": "parked-orders",
    "PARKING_CONSUMER": "billing",
}
STREAMS = ("orders", "changes")
ORDER = json.dumps({"id": 7, "cents": 100, "data": {"id": 7}})
RECORD = Record(
    stream="orders",
    shard_id="shardId-000000000000",
    sequence_number="1",
    partition_key="alice",
    data=ORDER.encode(),
    arrival_ms=1,
)
EVENT = {"Records": [RECORD.to_event()]}
ARGUMENTS = {
    "record": [RECORD],
    "records": [[RECORD]],
    "path": ["event.json"],
    "error": [
        httpx.HTTPStatusError("failed", request=None, response=httpx.Response(status))
        for status in (400, 401, 403, 500)
    ],
}
"""What a documented function is called with, by the name of its only parameter."""


def cdk_names():
    """The resources that CDK examples assume to exist."""
    prepare_node()
    from aws_cdk import App, Stack, aws_kinesis, aws_lambda

    stack = Stack(App(), "Docs")
    function = aws_lambda.Function(
        stack,
        "ExistingFunction",
        runtime=aws_lambda.Runtime.PYTHON_3_13,
        handler="index.handler",
        code=aws_lambda.Code.from_inline("handler = print"),
    )
    return {"stack": stack, "stream": aws_kinesis.Stream(stack, "Existing"), "function": function}


@pytest.fixture(scope="module")
def services():
    with local_services() as services:
        for stream in STREAMS:
            services.create_stream(stream, 1)
        for table in ("billing", "billing-leases"):  # The lease tables that the pages expect.
            services.dynamodb.create_table(
                TableName=table,
                BillingMode="PAY_PER_REQUEST",
                AttributeDefinitions=[{"AttributeName": "leaseKey", "AttributeType": "S"}],
                KeySchema=[{"AttributeName": "leaseKey", "KeyType": "HASH"}],
            )
        yield services


@pytest.fixture(autouse=True)
def application(services, tmp_path, monkeypatch):
    """The variables, files and tables that the examples assume to exist."""
    for name, value in (ENVIRONMENT | services.variables).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    Path("event.json").write_text(json.dumps(EVENT))
    with closing(sqlite3.connect("orders.db")) as database:
        database.execute("create table orders (id primary key, cents)")
    on_sigterm = signal.getsignal(signal.SIGTERM)
    with without_tables():
        yield
    signal.signal(signal.SIGTERM, on_sigterm)


@pytest.fixture(autouse=True)
def workers_stop(services, monkeypatch):
    """Feeds each worker until its handler was called, and then stops it as its page says."""
    run, on_sigterm = Subscription.run, signal.getsignal(signal.SIGTERM)

    def has_called_handler(subscription):
        with suppress(ConsumerError):  # It is still starting.
            counters = subscription.stats().counters
            return counters.handled or counters.failures

    async def run_briefly(subscription, *args, **kwargs):
        running = asyncio.create_task(run(subscription, *args, **kwargs))
        if not subscription.tuning.environment.has_threads:  # A trial feeds and stops its own.
            return await running
        async with asyncio.timeout(60):
            while not running.done() and not has_called_handler(subscription):
                for stream in STREAMS:
                    services.put(stream, (ORDER, "alice"))
                await asyncio.wait([running], timeout=0.1)
            if signal.getsignal(signal.SIGTERM) is on_sigterm:
                subscription.stop()
            else:
                signal.raise_signal(signal.SIGTERM)
                signal.signal(signal.SIGTERM, on_sigterm)
            return await running

    monkeypatch.setattr(Subscription, "run", run_briefly)

    def scheduler(_stream, _name, new_processor):
        def start():
            new_processor()
            assert signal.getsignal(signal.SIGTERM) is not on_sigterm
            signal.raise_signal(signal.SIGTERM)

        return SimpleNamespace(start=start, shutdown=lambda: None)

    # `make peers` runs the real scheduler, which takes much longer to start.
    monkeypatch.setattr("kcl_rs.Scheduler", scheduler)
    monkeypatch.setattr(
        "shardlane.kcl.adapter._stopping", threading.Event()
    )  # kcl.stop() is final.


def use(name, value, request):
    """Uses something that a block has defined, as a reader would."""
    if name == "lambda_handler":
        trial = request.getfixturevalue("kinesis_mapping")(value, timeout_s=60)
        trial.put(ORDER, "alice")
        trial.settle(within_s=10)
        assert trial.handled() == [ORDER], trial.invocations[-1].result
    elif name == "processor":
        process_partial_response(EVENT, lambda _: None, value)
    elif name == "subscription":
        asyncio.run(value.run(lambda _: None))
    elif inspect.isfunction(value) and value.__module__ == "__main__":
        parameters = list(inspect.signature(value).parameters)
        if name.startswith("test_"):
            value(*map(request.getfixturevalue, parameters))
        for argument in ARGUMENTS.get(", ".join(parameters), ()):
            if inspect.iscoroutine(result := value(argument)):
                asyncio.run(result)


def has_its_own_test(block):
    before = (ROOT / block.page).read_text("utf-8").splitlines()[: block.line - 1]
    marker = re.search(r"tested by (\S+) -->\s*$", "\n".join(before))
    assert not marker or (ROOT / marker[1]).is_file()
    return bool(marker)


def run_page(blocks, request):
    module, trace = ModuleType("__main__"), Trace()
    request.getfixturevalue("monkeypatch").setitem(sys.modules, "__main__", module)
    names = vars(module)
    for block in [each for each in blocks if not has_its_own_test(each)]:
        if "_cdk" in block.text and "stack" not in names:
            names |= cdk_names()
        if "cdk.out" in block.text:
            Path("cdk.out").symlink_to(request.getfixturevalue("assembly"))
        before = dict(names)
        trace.run("\n" * block.line + block.text, ROOT / block.page, names)
        if "report.unsent" in block.text:
            names["Producer"] = lambda _: Producer("no-such-stream")
            asyncio.run(names["main"]())
        for name, value in reversed(list(names.items())):
            if trace.not_run and before.get(name) is not value:
                use(name, value, request)
    assert not trace.mistakes
    assert not trace.not_run, (
        f"These lines never completed: {sorted(at[0] for at in trace.not_run)}"
    )


@pytest.mark.parametrize("page", PYTHON)
def test_python_blocks_run(page, request, monkeypatch):
    misplaced = []
    monkeypatch.setattr(Advice, "warn_of_misplaced_entrypoint", misplaced.append)
    run_page(PYTHON[page], request)
    assert not misplaced


@pytest.mark.parametrize(
    ("page", "correct", "broken"),
    [
        ("README.md", "record.json()", "record.missing()"),
        ("README.md", "record.json()", "record.json(unknown=1)"),
        ("README.md", "    print(", "    if not record: print("),
        ("docs/guides/worker.md", "producer.close()", "producer.missing()"),
        ("docs/guides/worker.md", "unsent.code", "unsent.missing"),
    ],
)
def test_broken_example_fails(page, correct, broken, request):
    blocks = [replace(each, text=each.text.replace(correct, broken)) for each in PYTHON[page]]
    with pytest.raises((AssertionError, AttributeError)):
        run_page(blocks, request)
