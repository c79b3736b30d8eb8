"""How a resend gets past a record that can never succeed, and what it advises."""

import errno
import os
import re
from pathlib import Path

import pytest
from botocore.exceptions import ClientError, EndpointConnectionError, ReadTimeoutError

from tests.cli.redrive.discarded import JOURNAL, S3, SQS, discarded, printed_resend, saved_payloads
from tests.cli.redrive.failed_batch import MESSAGE

__all__ = ["discarded"]

BATCH = (("bob", b"bad1"), ("bob", b"b2"))


@pytest.mark.parametrize("policy", ["stop", "powertools"])
@pytest.mark.parametrize("source", [S3, SQS])
def test_printed_commands_pass_two_bad_records_of_one_key(discarded, source, policy):
    discarded.deploy(policy)
    discarded.discard(source, *BATCH, ("al", b"a1"), ("bob", b"bad3"), ("bob", b"b4"))
    output = discarded.redrive(*source, *JOURNAL, status=1)
    assert (discarded.handled, saved_payloads()) == (["a1"], [])
    output = discarded.redrive(*printed_resend(output), status=1)
    assert (discarded.handled, saved_payloads()) == (["a1", "b2"], [b"bad1"])
    assert "--give-up" not in discarded.redrive(*printed_resend(output))
    assert (discarded.handled, saved_payloads()) == (["a1", "b2", "b4"], [b"bad1", b"bad3"])
    assert discarded.left() == 0
    assert {path.stat().st_mode & 0o777 for path in Path().glob("given-up-*")} == {0o600}


def test_named_record_that_succeeds_is_handled_in_its_place(discarded):
    discarded.discard(S3, ("bob", b"b1"), ("bob", b"b2"), ("bob", b"b3"))
    discarded.redrive(*S3, "--give-up", "2")
    assert (discarded.handled, saved_payloads()) == (["b1", "b2", "b3"], [])


def test_named_record_waits_behind_an_earlier_failure(discarded):
    discarded.discard(S3, *BATCH, ("bob", b"bad3"))
    output = discarded.redrive(*S3, "--give-up", "3", status=1)
    assert (discarded.handled, saved_payloads()) == ([], [])
    discarded.redrive(*printed_resend(output))


def test_functions_timeout_gives_the_record_up(discarded):
    discarded.discard(S3, ("bob", b"slow"))
    discarded.handler = lambda *_: {"errorType": "Sandbox.Timedout"}
    output = discarded.redrive(*S3, "--give-up", "1/0")
    assert "Gave up 1 for billing" in output
    assert "Sandbox.Timedout" in output
    assert saved_payloads() == [b"slow"]


@pytest.mark.parametrize(
    "error",
    [
        ClientError({"Error": {"Code": "TooManyRequestsException"}}, "Invoke"),
        ClientError({"Error": {"Code": "AccessDeniedException"}}, "Invoke"),
        EndpointConnectionError(endpoint_url="lambda"),
        ReadTimeoutError(endpoint_url="lambda"),
    ],
)
def test_failed_request_neither_gives_up_nor_suggests_it(discarded, error):
    discarded.discard(S3, *BATCH, ("al", b"a1"))
    discarded.errors["invoke"] = error
    assert "--give-up" not in discarded.redrive(*S3, *JOURNAL, "--give-up", "1", status=1)
    assert (saved_payloads(), Path(JOURNAL[1]).read_text(), discarded.left()) == ([], "", 1)


@pytest.mark.parametrize("policy", ["stop", "park"])
def test_unusable_parking_table_neither_gives_up_nor_suggests_it(discarded, policy, monkeypatch):
    monkeypatch.setattr("tests.cli.redrive.discarded.TABLE", "missing")
    discarded.deploy(policy)
    discarded.discard(S3, ("bob", b"b1"), ("al", b"a1"))
    output = discarded.redrive(*S3, *JOURNAL, "--give-up", "1", status=1)
    assert (saved_payloads(), Path(JOURNAL[1]).read_text(), discarded.left()) == ([], "", 1)
    assert "ParkingError" in output
    assert "--give-up" not in output


@pytest.mark.parametrize("source", [S3, SQS])
def test_failed_save_stops_before_anything_changes(discarded, source, monkeypatch):
    def fail(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    discarded.discard(source, *BATCH, ("al", b"a1"))
    monkeypatch.setattr(os, "fsync", fail)
    output = discarded.redrive(*source, *JOURNAL, "--give-up", "1", status=2)
    assert "cannot save record 1: No space left" in output
    assert (discarded.handled, Path(JOURNAL[1]).read_text(), discarded.left()) == ([], "", 1)


def test_existing_file_counts_as_saved_only_if_it_is_unchanged(discarded):
    discarded.discard(S3, *BATCH, ("bob", b"bad3"))
    for _ in range(2):
        discarded.redrive(*S3, "--give-up", "1", status=1)
    (path,) = Path().iterdir()
    path.write_text("edited")
    assert "File exists" in discarded.redrive(*S3, "--give-up", "1", status=2)
    assert path.read_text() == "edited"


def saved_functions():
    names = (path.name for path in Path().iterdir())
    return sorted(re.fullmatch(r"given-up-(.+)-[0-9a-f]{16}\.json", name)[1] for name in names)


def test_every_form_of_a_functions_name_gives_the_same_file(discarded):
    discarded.discard(S3, *BATCH, ("bob", b"bad3"))
    discarded.redrive(*S3, "--give-up", "1", status=1)
    arn = MESSAGE["requestContext"]["functionArn"]
    for function in ("billing", "billing:$LATEST", "123456789012:function:billing:7", arn):
        output = discarded.redrive(*S3, "--give-up", "1", "--function", function, status=1)
        assert "given-up-billing-" in output
    assert saved_functions() == ["billing"]


def test_each_function_that_fails_a_record_has_its_own_file(discarded, monkeypatch):
    discarded.put(("bob", b"bad1"))
    for function in ("billing", "Audit_log-2", "../a b"):
        arn = f"arn:aws:lambda:eu-west-1:123456789012:function:{function}"
        monkeypatch.setitem(MESSAGE["requestContext"], "functionArn", arn)
        discarded.enqueue(1, 1, 1)
    discarded.redrive(*SQS, "--give-up", "1")
    assert saved_functions() == ["..-a-b", "Audit_log-2", "billing"]
    assert saved_payloads() == [b"bad1"] * 3


def test_dry_run_gives_nothing_up(discarded):
    discarded.discard(S3, *BATCH)
    discarded.redrive(*S3, *JOURNAL, "--give-up", "1", "--dry-run")
    assert (list(Path().iterdir()), discarded.left()) == ([], 1)


@pytest.mark.parametrize("journal", [(), ("--journal", "Bob's $(journal)")])
def test_printed_command_repeats_the_options_and_has_a_journal(discarded, journal):
    discarded.discard(SQS, *BATCH)
    options = (*SQS, "--function", "billing", "--region", "eu-west-1", "--whole-range")
    output = discarded.redrive(*options, *journal, status=1)
    assert printed_resend(output) == [*options, *(journal or JOURNAL), "--give-up", "1"]


def test_many_failures_lead_to_the_park_policy(discarded):
    discarded.deploy("powertools")
    discarded.discard(S3, *((str(n), b"bad") for n in range(21)))
    output = discarded.redrive(*S3, status=1)
    assert printed_resend(output).count("--give-up") == 20
    assert "deploy the park policy" in " ".join(output.split())


@pytest.mark.parametrize("value", ["", "1/", "1,2", "1/2/3", "4.9e55"])
def test_invalid_position_is_rejected(discarded, value, capsys):
    with pytest.raises(SystemExit):
        discarded.redrive(*S3, "--give-up", value)
    assert "must be a sequence number" in capsys.readouterr().err


def test_flag_requires_a_resend(discarded):
    assert "requires --from-s3" in discarded.redrive("--all", "--give-up", "1", status=2)


@pytest.mark.parametrize("policy", ["stop", "drop", "powertools"])
def test_empty_or_missing_parking_lot_is_not_suggested(discarded, policy):
    discarded.deploy(policy)
    discarded.discard(S3, ("bob", b"b1"))
    output = discarded.redrive(*S3)
    assert "shardlane parked" not in output
    assert ("may have parked or dropped" in output) == (policy != "stop")


def test_keys_that_are_still_parked_under_stop_are_suggested(discarded):
    for number, policy in enumerate(("park", "stop"), start=1):
        discarded.deploy(policy)
        discarded.store("batch", (number, "bob", b"bad"))
        assert "  shardlane parked --function billing:live\n" in discarded.redrive(*S3)
