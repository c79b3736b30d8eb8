"""The skip command that ``parked --key`` prints deletes that record and no other."""

import json
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from shardlane.parking.lot import PARKED_BEHIND_REASON
from shardlane_cli.common.aws import FunctionFailed
from tests.cli.incident import FUNCTION, WORKER, bad, good, incident
from tests.cli.repair.helpers import head
from tests.shardlane.consumer.sim.aggregates import aggregated
from tests.shardlane.parking.lots import ALICE, CONSUMER, parked, parked_key
from tests.support.entries import CONSUMER_ARN, Context, entry

__all__ = ["incident"]


def printed_skip(incident, selection="--key=alice", lot=FUNCTION):
    """Returns the arguments that a shell passes to the printed command, and ``--yes``."""
    details = incident.run("parked", selection, lot=lot).replace(" \\ ", " ")
    command = details.partition("skip it:")[2].partition("After fixing")[0]
    script = 'shardlane() { printf "%s\\0" "$@"; }\n' + command
    return [*subprocess.check_output(["bash", "-c", script]).decode().split("\0")[:-1], "--yes"]


def backups():
    return sorted((json.loads(path.read_bytes()) for path in Path().glob("original-*")), key=str)


@pytest.mark.parametrize("lot", [FUNCTION, WORKER], ids=["function", "table"])
@pytest.mark.parametrize(
    "reason",
    [PARKED_BEHIND_REASON, "KeyError: 'a'", "HandlerTimeout: hung", "ProcessCrashed: died"],
)
def test_the_record_is_skipped_whatever_error_it_has_stored(incident, reason, lot):
    incident.store.park_first(parked_key(reason=reason), parked(0, reason=reason, data=b'{"n":0}'))
    incident.sent = 1
    incident.send("alice", good(1), good(2))
    command = printed_skip(incident, lot=lot)
    for _ in range(2):
        incident.run(*command, lot=())
        incident.scheduled_redrive()
        assert (incident.handled, backups()) == ({"alice": [1, 2]}, [bad(0)])


@pytest.mark.parametrize("key", ["-x", "it's $HOME; *", "a/../b", "a\nb\x1b", "客户"])
def test_any_key_survives_the_shell(incident, key):
    incident.send(key, bad(0), good(1))
    incident.run(*printed_skip(incident, f"--key={key}"), lot=())
    assert (incident.handled, backups()) == ({key: [1]}, [bad(0)])


@pytest.mark.parametrize("form", ["records", "aggregate", "unpacked", "one position"])
def test_a_second_run_leaves_the_next_bad_record(incident, form):
    payloads = [json.dumps(order).encode() for order in (good(0), bad(1), bad(2), good(3))]
    if form == "records":
        incident.send("alice", *payloads)
    elif form == "aggregate":
        incident.send("alice", aggregated([("alice", payload) for payload in payloads]))
    elif form == "unpacked":
        parts = [entry(0, "alice", payload, arn=CONSUMER_ARN) for payload in payloads]
        incident.handler({"Records": parts}, Context())
    else:
        incident.send("alice", *payloads[:2])
        twin = replace(head(incident, "alice"), variant=1, data=payloads[2], digest="", rev="b")
        incident.store.park_behind(CONSUMER, ALICE, [twin])
        incident.send("alice", payloads[3])
    command = printed_skip(incident, f"--key-hash={ALICE}")
    incident.run(*command, lot=(), status=1)
    assert "Nothing was changed" in incident.run(*command, lot=(), status=2)
    assert incident.parked() == {"alice": [bad(2), good(3)]}
    incident.run(*printed_skip(incident), lot=())
    assert (incident.handled, backups()) == ({"alice": [0, 3]}, [bad(1), bad(2)])


@pytest.mark.parametrize("is_deleted", [True, False])
def test_the_deletion_is_reported_if_the_function_then_crashes(incident, is_deleted):
    def crash(**request):
        if is_deleted:
            incident.store.remove(head(incident, "alice"))
        raise FunctionFailed("Runtime.ExitError")

    incident.send("alice", bad(0), bad(1))
    incident.invoke = crash
    output = incident.run(*printed_skip(incident), lot=(), status=1)
    assert ("The record is no longer parked" in output) == is_deleted
