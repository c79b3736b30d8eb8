"""A repair waits for the hold of a redrive, and says when a hold ends if it gives up."""

from pathlib import Path

import pytest

from shardlane.clock import SystemClock
from shardlane_cli.common.terminal import format_time
from tests.cli.incident import FUNCTION, WORKER, bad, export_and_correct, good, incident
from tests.cli.repair.helpers import head
from tests.shardlane.parking.lots import ALICE, CONSUMER

__all__ = ["incident"]

SKIP_FIRST = "redrive --key alice --skip-first test"
REPAIRS = {
    SKIP_FIRST: {"alice": [1]},
    "skip --key alice --backup saved.jsonl": {"alice": [1]},
    "import fixed.jsonl": {"alice": [0, 1]},
    "redrive --key alice --replace-first order.json": {"alice": [0, 1]},
    "erase --key alice": {},
}
"""Each command, with the orders that the function handles after it."""


@pytest.fixture(autouse=True)
def parked_orders(incident):
    incident.send("alice", bad(0), good(1))
    export_and_correct(incident)
    Path("order.json").write_text('{"n": 0, "cents": 1}')


def hold(incident, seconds, holder="dead"):
    """Takes the key if it is free, and returns the end of its hold as the commands print it."""
    store, now_ms = incident.store, round(SystemClock.wall_ms())
    store.acquire(store.key(CONSUMER, ALICE), holder, now_ms, now_ms + 1000 * seconds)
    return format_time(store.key(CONSUMER, ALICE).hold_until_ms)


@pytest.mark.parametrize("lot", [FUNCTION, WORKER], ids=["function", "table"])
@pytest.mark.parametrize("command", REPAIRS)
def test_one_run_outlasts_the_hold_of_the_longest_timeout(incident, command, lot):
    end = hold(incident, 960)
    assert incident.run(*command.split(), "--yes", lot=lot).count(f"expires at {end}") == 1
    assert incident.ahead_s < 961
    incident.scheduled_redrive()
    assert (incident.handled, incident.parked()) == (REPAIRS[command], {})


@pytest.mark.parametrize("holder", ["dead", "batch#1"])
@pytest.mark.parametrize("command", [*REPAIRS, "redrive --all"])
def test_a_command_that_gives_up_ends_with_the_time_of_the_hold(incident, command, holder):
    end = hold(incident, 3_600, holder)
    output = incident.run(*command.split(), "--yes", status=1)
    assert end in output.rpartition("being retried")[2]  # The opening notice does not count.
    assert incident.ahead_s <= 120
    assert incident.parked() == {"alice": [bad(0), good(1)]}


@pytest.mark.parametrize("command", REPAIRS)
def test_the_wait_is_bounded_if_redrives_keep_taking_the_key(incident, command):
    ends = [hold(incident, 90)]

    def take_again():
        incident.store.release(incident.store.key(CONSUMER, ALICE))
        ends.append(hold(incident, 90))

    incident.on_sleep = take_again
    output = incident.run(*command.split(), "--yes", status=1)
    assert ends[-1] in output
    assert 90 < incident.ahead_s < 18 * 60


def test_a_skip_waits_again_if_a_redrive_takes_the_key_before_the_function(incident):
    incident.on_step = lambda name: name == "invoke" and not incident.ahead_s and hold(incident, 90)
    incident.run(*SKIP_FIRST.split(), "--yes")
    assert incident.handled == {"alice": [1]}


def test_the_next_record_is_not_skipped_if_the_redrive_handles_the_first(incident):
    hold(incident, 90)
    first = head(incident, "alice")
    incident.on_sleep = lambda: incident.store.remove(first)
    assert "Nothing was deleted" in incident.run(*SKIP_FIRST.split(), "--yes", status=2)
    assert incident.parked() == {"alice": [good(1)]}
