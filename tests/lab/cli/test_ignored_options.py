"""Tests that no lab command silently ignores ``-c``, ``--app`` or ``--assembly``."""

import json
import shlex
from pathlib import Path

import pytest
from botocore.client import BaseClient
from botocore.exceptions import ClientError

from shardlane_lab.cli.main import main

EVENT = Path(__file__).parents[2] / "events" / "efo.json"
ON_AWS = "run round-1 --target aws --region eu-west-1 --out out"
OPTIONS = ["-c policy=park", "--app missing", "--assembly missing"]


@pytest.fixture
def lab(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command and returns its exit status and output."""
    monkeypatch.chdir(tmp_path)
    Path("event.json").write_bytes(EVENT.read_bytes())
    return lambda command: (main(shlex.split(command)), capsys.readouterr())


@pytest.fixture
def requests(monkeypatch):
    """Record each AWS request instead of sending it, and respond that the stack does not exist."""
    recorded = []

    def respond(client, operation, request):
        recorded.append(request)
        raise ClientError({"Error": {"Message": "the stack does not exist"}}, operation)

    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "local")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "local")
    monkeypatch.setattr(BaseClient, "_make_api_call", respond)
    return recorded


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("-c stage=prod", "is dev; pass --stage prod instead"),
        ("-c stage=dev --stage prod", "is prod; pass --stage dev instead"),
        ("-c stage=dev --context stage=prod --yes", "pass --stage prod instead"),
        ("-c stage= --stage prod", "pass --stage STAGE instead"),
        ("-c 'stage=a b\x1b'", r"pass --stage $'a b\033' instead"),
    ],
)
def test_a_different_stage_is_refused_before_any_request(lab, requests, options, advice):
    status, output = lab(f"{ON_AWS} {options}")
    assert (status, requests) == (2, [])
    assert advice in output.err


@pytest.mark.parametrize("option", [*OPTIONS, "-c stage=prod"])
def test_a_run_on_aws_warns_and_uses_the_selected_stage(lab, requests, option):
    _, output = lab(f"{ON_AWS} --stage prod {option}")
    assert f"warning: ignoring {option.split()[0]}, because --target aws" in output.err
    assert requests[0] == {"StackName": "shardlane-prod"}


def test_a_simulation_warns_and_runs(lab):
    options = "-c stage=prod --app missing"
    status, output = lab(f"run round-1 --target simulated --seconds 1 --out out {options}")
    assert status == 0
    assert "warning: ignoring -c and --app, because --target simulated" in output.err


@pytest.mark.parametrize("option", ["", *OPTIONS])
def test_printing_an_event_warns_on_standard_error(lab, option):
    status, output = lab(f"invoke any event.json --print-event {option}")
    assert status == 0
    assert json.loads(output.out) == json.loads(EVENT.read_bytes())
    assert output.err.partition(",")[0] == (option and f"warning: ignoring {option.split()[0]}")


@pytest.mark.parametrize("command", ["run round-1 --out out", "demo"])
def test_a_local_experiment_warns_that_it_replaces_the_shard_count(lab, command):
    _, output = lab(f"{command} --app missing -c shard_count=4")
    assert "warning: ignoring -c shard_count" in output.err


@pytest.mark.parametrize(
    "command",
    [
        "run round-1 --out out",
        "demo",
        "up",
        "dashboard",
        "invoke any event.json",
        "invoke any event.json --key bob --print-event",
    ],
)
def test_a_command_that_reads_the_app_does_not_warn(lab, command):
    _, output = lab(f"{command} --app missing -c stage=prod")
    assert "missing has no cdk.json" in output.err
    assert "warning:" not in output.err
    _, output = lab(f"{command} --assembly missing -c stage=prod")
    assert "--context applies during synthesis" in output.err


@pytest.mark.parametrize("option", OPTIONS)
@pytest.mark.parametrize(
    "command", ["verify", "report out", "poison", "plan --rate 5", "validate", "kinesis"]
)
def test_the_other_commands_reject_the_options(lab, capsys, command, option):
    with pytest.raises(SystemExit):
        lab(f"{command} {option}")
    assert f"unrecognized arguments: {option}" in capsys.readouterr().err


def test_a_run_on_aws_asks_only_for_the_named_stack(lab, requests):
    _, output = lab(f"{ON_AWS} --stack acme-orders -c stage=prod")
    assert requests == [{"StackName": "acme-orders"}]
    assert "measures the stack acme-orders as deployed" in output.err
    assert "stack acme-orders does not exist" in output.err
