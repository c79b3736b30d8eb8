"""A database that is away for a while, in virtual time: afterwards nothing is parked, lost or out
of order, and nobody had to come.

``python -m tests.shardlane.flows.test_outages`` prints the table of docs/concepts/parking.md.
"""

from __future__ import annotations

import asyncio
import logging
from itertools import groupby
from random import Random
from typing import Any, Literal, NamedTuple

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, Outage, ParkingLot, Record
from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import MemoryParkingStore
from shardlane.policy import OnFailure
from shardlane_lab.aws.mapping_config import MappingConfig
from shardlane_lab.aws.trial import MappingTrial, TrialSettings
from shardlane_lab.virtual_time import EPOCH_MS

Choice = Literal["park", "recommended"]
CHOICES: tuple[Choice, ...] = ("park", "recommended")
QUIET_S = 60
"""Before the outage, and after it until every key has come up again."""
KEYS = 200
RETRIES = 2_000
"""Of the mapping, as ``KeyedConsumer`` sets them."""
TIMEOUT_S = 30.0
_silent = logging.Logger("outages", logging.CRITICAL)


class Came(NamedTuple):
    """What came of an outage."""

    records: int
    lost: int
    out_of_order: int
    given_up: int
    most_parked: int
    """Keys at once."""
    parked: int
    """Keys in the end."""
    recovered_s: float
    """From the end of the outage until nothing was parked and nothing waited."""
    retries: int
    """The most that a batch needed in a row without progress."""


class Sandbox:
    """A process of the function: its clock runs ahead of the trial's while an invocation lasts."""

    def __init__(self, shop: Shop, on_failure: OnFailure) -> None:
        self._shop = shop
        self._slept_s = 0.0
        self._processor = KeyedBatchProcessor(
            on_failure=on_failure, clock=self, draw=shop.random.random, logger=_silent
        )
        self._processor.metrics = None  # they go to standard output

    def monotonic_s(self) -> float:
        return self._shop.trial.now_s + self._slept_s

    def wall_ms(self) -> float:
        return EPOCH_MS + self.monotonic_s() * 1_000

    def sleep_s(self, seconds: float) -> None:
        self._slept_s += seconds

    async def __call__(self, event: Any, context: Any) -> Any:
        answer = process_partial_response(
            event=event, record_handler=self._handle, processor=self._processor
        )
        slept_s, self._slept_s = self._slept_s, 0.0
        await asyncio.sleep(slept_s)
        return answer

    def _handle(self, record: Record) -> None:
        self._slept_s += 0.001
        if self._shop.is_away(self.monotonic_s()):
            raise ConnectionError("the database is away")
        self._shop.handled.append((record.order_key, int(record.data)))


class Shop:
    """A stream of orders whose handler writes to a database."""

    def __init__(self, choice: Choice, outage_s: float) -> None:
        self.random = Random(0)
        self.handled: list[tuple[str, int]] = []
        """Key and number, in the order of their effects."""
        self._away_s = (QUIET_S, QUIET_S + outage_s)
        self._put: list[tuple[str, int]] = []
        self._store = MemoryParkingStore()
        lot = ParkingLot(consumer="shop", store=self._store)
        on_failure: OnFailure = FailurePolicy.park(lot)
        if choice == "recommended":
            on_failure = {Outage: FailurePolicy.stop(), Exception: FailurePolicy.park(lot)}
        config = MappingConfig(
            starting_position="TRIM_HORIZON",
            maximum_retry_attempts=RETRIES,
            bisect_batch_on_function_error=True,
            report_batch_item_failures=True,
            on_failure="sqs",
        )
        self._scheduled = Sandbox(self, on_failure)
        settings = TrialSettings(timeout_s=TIMEOUT_S)
        self.trial = MappingTrial(Sandbox(self, on_failure), config, settings)

    def is_away(self, now_s: float) -> bool:
        begin_s, end_s = self._away_s
        return begin_s <= now_s < end_s

    def run(self, rate: int) -> Came:
        end_s = self._away_s[1]
        most_parked, recovered_s = 0, 0.0
        while self.trial.now_s < end_s + QUIET_S or self._waits():
            if self.trial.now_s < end_s + QUIET_S:
                self._put_some(rate)
            self.trial.run(1.0)
            if round(self.trial.now_s) % 60 == 0:
                self._redrive()
            most_parked = max(most_parked, len(self._store.keys("shop")))
            if self._waits():
                recovered_s = max(0.0, self.trial.now_s - end_s)
        return self._came(most_parked, recovered_s)

    def _put_some(self, count: int) -> None:
        first = len(self._put)
        some = [(f"key-{self.random.randrange(KEYS)}", first + each) for each in range(count)]
        self._put += some
        self.trial.put_all([(str(number), key) for key, number in some])

    def _redrive(self) -> None:
        event = redrive_event(time_ms=EPOCH_MS + self.trial.now_s * 1_000)
        self.trial.do(self._scheduled(event, None))

    def _waits(self) -> bool:
        if self.trial.now_s > self._away_s[1] + 4 * 3_600:
            return False  # for ever
        return bool(self._store.keys("shop")) or self.trial._behind() != []

    def _came(self, most_parked: int, recovered_s: float) -> Came:
        first = dict.fromkeys(self.handled)  # handled again is allowed
        by_key: dict[str, list[int]] = {}
        for key, number in first:
            by_key.setdefault(key, []).append(number)
        tried = (each.records[0]["kinesis"]["sequenceNumber"] for each in self.trial.invocations)
        return Came(
            records=len(self._put),
            lost=len(set(self._put) - first.keys()),
            out_of_order=sum(numbers != sorted(numbers) for numbers in by_key.values()),
            given_up=len(self.trial.on_failure),
            most_parked=most_parked,
            parked=len(self._store.keys("shop")),
            recovered_s=recovered_s,
            retries=max(len(list(same)) for _, same in groupby(tried)) - 1,
        )


def play(choice: Choice, outage_s: float, rate: int) -> Came:
    shop = Shop(choice, outage_s)
    with shop.trial:
        return shop.run(rate)


SHORT = ((2, 2), (2, 50), (30, 5), (30, 50), (300, 5))
"""Seconds of the outage, records a second."""
LONG = ((300, 50), (3_600, 10), (21_600, 2))
"""For the table alone: they take a minute."""


def check(choice: Choice, outage_s: float, rate: int) -> Came:
    came = play(choice, outage_s, rate)
    assert (came.lost, came.out_of_order, came.given_up, came.parked) == (0, 0, 0, 0)
    assert came.retries < RETRIES
    assert came.recovered_s < 10 * 60
    return came


@pytest.mark.parametrize(("outage_s", "rate"), [*SHORT, (1_800, 2)])
@pytest.mark.parametrize("choice", CHOICES)
def test_an_outage_heals_by_itself(choice: Choice, outage_s: float, rate: int) -> None:
    check(choice, outage_s, rate)


def table() -> None:
    print("| outage | records/s | policy | keys parked | all flows again after | retries |")
    print("| --- | --- | --- | --- | --- | --- |")
    for outage_s, rate in (*SHORT, *LONG):
        for choice in CHOICES:
            came = check(choice, outage_s, rate)
            cells = (f"{outage_s:,} s", rate, choice, came.most_parked, f"{came.recovered_s:.0f} s")
            print(f"| {' | '.join(map(str, cells))} | {came.retries:,} |", flush=True)


if __name__ == "__main__":
    table()
