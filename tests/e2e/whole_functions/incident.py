"""Runs a function of ``shop`` through an incident, in real processes with real timeouts.

The same function runs on Powertools and on shardlane, and ``check`` compares what they committed.
"""

import asyncio
import json
import time
import uuid
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.parking.redrive import redrive_event
from shardlane_lab.aws.batches import Batch, after_invoke, handled_count
from shardlane_lab.aws.functions import LocalFunction
from shardlane_lab.aws.mapping_config import MappingConfig
from shardlane_lab.aws.sandbox import FunctionConfig
from shardlane_lab.aws.services import LocalAws
from tests.e2e.whole_functions.shop_database import SCHEMA, Connection
from tests.support.entries import entry
from tests.support.ledger import assert_complete_and_ordered

FUNCTIONS = ("transaction_per_record", "object_per_batch", "routing_by_stream", "write_after_batch")
FAULTS = ("hang", "long", "outage", "bad")
KEYS = "abcabcab"
CAUSE = 1
"""The record that hangs or is bad."""
ARN = "arn:aws:kinesis:us-east-1:000000000000:stream/"


@dataclass(frozen=True)
class Case:
    function: str
    fault: str
    bisects: bool = False
    enforces_timeout: bool = True
    calls: str = "single"
    """``single``, ``threads``, ``async`` or ``bulk``; ``powertools`` for the baseline."""
    policy: str = "park"
    has_table: bool = True
    driver: str = "sqlite3"

    def __str__(self):
        flags = [name for name, value in asdict(self).items() if value is True]
        return "-".join([self.function, self.fault, self.calls, self.policy, self.driver, *flags])

    @property
    def baseline(self):
        return replace(self, calls="powertools", policy="stop", has_table=False)

    @property
    def orders(self):
        """The stream, key and ID of each record."""
        streams = ("orders", "refunds") if self.function == "routing_by_stream" else ("orders",)
        pairs = [(stream, key) for stream in streams for key in KEYS]
        return [(*pair, id_) for id_, pair in enumerate(pairs)]


class Incident:
    """Delivers each stream's batch as a mapping does, before and after the fault is fixed."""

    def __init__(self, case, aws, root, *, timeout_s, port=0, warms_up=False):
        """With ``warms_up``, empty events keep a slow initialization out of the timeout."""
        self.case, self.timeout_s, self.port, self.warms_up = case, timeout_s, port, warms_up
        self.name = f"shop_{uuid.uuid4().hex[:12]}"
        self.folder = root / self.name
        # Concurrent calls need separate connections, and in SQLite also separate files.
        is_concurrent = case.calls in ("threads", "async")
        self.tables = {key: self.name + key * is_concurrent for key in ("", *KEYS)}
        self.store = DynamoDBParkingStore("parking", client=aws.client("dynamodb"))
        self.log, self.timeouts, self.hours = [], 0, 0
        self.function = LocalFunction(
            self._config(),
            endpoints={"AWS_ENDPOINT_URL": aws.endpoint},
            on_log=lambda name, line: self.log.append(line),
        )
        self.mapping = MappingConfig(
            starting_position="TRIM_HORIZON",
            report_batch_item_failures=True,
            bisect_batch_on_function_error=case.bisects,
        )

    async def run(self):
        case = self.case
        self.folder.mkdir()
        for statement in SCHEMA:
            self._execute(statement)
        (self.folder / "broken").touch()
        shards = self._shards()
        try:
            if case.fault != "long":
                is_blocked = case.policy == "stop" or case.fault == "outage"
                await self._deliver(shards, max_retries=1 if is_blocked else 10)
                self.was_blocked, self.timeouts_before_fix = any(shards), self.timeouts
                self.parked_before_fix = await asyncio.to_thread(self._first_parked)
                await self._redrive(tries=1)
                self.parked_after_redrive = await asyncio.to_thread(self._first_parked)
                self.before_fix = await asyncio.to_thread(self._effects)
            (self.folder / "broken").unlink()
            await self._deliver(shards, max_retries=3 if case.calls == "powertools" else 10)
            await self._redrive(tries=10)
        finally:
            await self.function.stop()
        self.is_finished = not (any(shards) or self._first_parked())
        self.effects = self._effects()
        return self

    async def _deliver(self, shards, max_retries):
        for todo in shards:
            todo[:] = [replace(batch, retries=0) for batch in todo]
            while todo and todo[0].retries <= max_retries:
                numbers = [each["kinesis"]["sequenceNumber"] for each in todo[0].records]
                result = await self._invoke({"Records": todo[0].records})
                handled = handled_count(result, numbers, self.mapping)
                self.log.append(f"--- {handled} of {len(numbers)} records acknowledged")
                todo[:1] = after_invoke(todo[0], handled, self.mapping).todo

    async def _redrive(self, tries):
        for _ in range(tries):
            if not await asyncio.to_thread(self._first_parked):
                return
            self.hours += 2
            self.log.append("--- redrive")
            await self._invoke(redrive_event(time_ms=(time.time() + self.hours * 3600) * 1000))

    async def _invoke(self, event):
        for _ in range(20 if self.warms_up else 0):
            if not (await self.function.invoke({})).failed:
                break
        result = await self.function.invoke(event)
        ends = ("Sandbox.Timedout", "Runtime.ExitError")
        self.timeouts += result.failed and result.error["errorType"] in ends
        return result

    def _config(self):
        own = {"folder": str(self.folder), "port": self.port, "tables": self.tables}
        lot = {"PARKING_TABLE": "parking", "PARKING_CONSUMER": self.name}
        environment = {
            "SETTINGS": json.dumps(asdict(self.case) | own),
            "FAILURE_POLICY": self.case.policy,
            "REDRIVE_BATCH_SIZE": "2",
        }
        return FunctionConfig(
            name=self.name,
            handler="shop.lambda_handler",
            code_folder=Path(__file__).parent,
            environment=environment | (lot if self.case.has_table else {}),
            timeout_s=self.timeout_s,
            enforce_timeout=self.case.enforces_timeout,
        )

    def _shards(self):
        # A long batch's fourth call would start before the margin, and end after the timeout.
        work_s = 0.255 * self.timeout_s / (2 if self.case.calls == "bulk" else 1)
        by_stream, fault = {}, self.case.fault
        for stream, key, id_ in self.case.orders:
            order = {
                "id": id_,
                "is_cause": id_ == CAUSE and fault in ("hang", "bad"),
                "work_s": work_s if fault == "long" and stream == "orders" else 0,
            }
            fields = {"arn": ARN + stream, "approximateArrivalTimestamp": time.time()}
            record = entry(id_, key, json.dumps(order).encode(), **fields)
            by_stream.setdefault(stream, []).append(record)
        return [[Batch(tuple(records))] for records in by_stream.values()]

    def _first_parked(self):
        keys = self.store.keys(self.name) if self.case.has_table else []
        return [each for key in keys for each in self.store.parked(self.name, key.key_hash, 1)]

    def _effects(self):
        rows = self._execute("select at, destination, id, cents from {t}")
        return [tuple(row[1:]) for row in sorted(rows, key=lambda row: row[0])]

    def _execute(self, statement):
        rows = []
        for table in set(self.tables.values()):
            with closing(Connection(self.case.driver, self.folder, self.port, table)) as database:
                cursor = database.execute(statement)
                rows += cursor.fetchall() if cursor.description else []
                database.commit()
        return rows


async def run_all(cases, root, *, at_once, **settings):
    """Run the cases and their baselines, which mostly wait, concurrently."""
    aws, slots = LocalAws(), asyncio.Semaphore(at_once)

    async def run(case):
        async with slots:
            return await Incident(case, aws, root, **settings).run()

    await aws.start()
    try:
        aws.client("dynamodb").create_table(
            TableName="parking",
            BillingMode="PAY_PER_REQUEST",
            AttributeDefinitions=[
                {"AttributeName": each, "AttributeType": "S"} for each in ("pk", "sk")
            ],
            KeySchema=[
                {"AttributeName": "pk", "KeyType": "HASH"},
                {"AttributeName": "sk", "KeyType": "RANGE"},
            ],
        )
        distinct = dict.fromkeys(each for case in cases for each in (case, case.baseline))
        return {each.case: each for each in await asyncio.gather(*map(run, distinct))}
    finally:
        await aws.stop()


def check(case, incidents):
    """Assert what must hold however slow the machine is."""
    ours, theirs = incidents[case], incidents[case.baseline]
    print(*ours.log, sep="\n")
    is_transfer, has_cause = (
        case.function == "transaction_per_record",
        case.fault in ("hang", "bad"),
    )
    amounts = (-100, 100) if is_transfer else (0,)
    everything = {(stream, id_, cents) for stream, _, id_ in case.orders for cents in amounts}
    # Without bisecting, Powertools never finishes a long batch whose work is repeated.
    assert set(theirs.effects) == everything or (case.fault == "long" and not theirs.is_finished)
    dropped = {CAUSE} if case.policy == "drop" and has_cause and not ours.was_blocked else set()
    assert ours.is_finished
    assert set(ours.effects) == {each for each in everything if each[1] not in dropped}, (
        ours.effects
    )
    assert not is_transfer or len(ours.effects) == len(set(ours.effects)), ours.effects
    assert not (ours.folder / "outlived").exists(), "a call outlived its invocation"
    key_of = {id_: (stream, key) for stream, key, id_ in case.orders if id_ not in dropped}
    assert_complete_and_ordered(key_of, [id_ for _, id_, _ in ours.effects])


def check_progress(case, incidents):
    """Assert the limits on timeouts and blocking, which an overloaded machine can exceed."""
    ours = incidents[case]
    if case.fault != "hang":
        assert ours.timeouts == 0, f"{ours.timeouts} timeouts"
    if case.fault in ("long", "outage") or case.policy == "stop":
        return
    if case.fault == "hang" and case.policy == "drop" and case.bisects and ours.was_blocked:
        return  # No other record of the delivery could show that the hang is not an outage.
    assert not ours.was_blocked, "the shard was blocked"
    healthy = {id_ for _, key, id_ in case.orders if key != KEYS[CAUSE]}
    assert healthy <= {id_ for _, id_, _ in ours.before_fix}, ours.before_fix
    if case.policy == "park":
        for parked in (ours.parked_before_fix, ours.parked_after_redrive):
            assert [each.key for each in parked] == [KEYS[CAUSE]], parked
            assert "call_other_service" in parked[0].traceback, parked
        assert case.calls == "bulk" or ours.timeouts_before_fix <= 2, ours.timeouts_before_fix
