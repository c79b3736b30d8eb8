"""Tests for the argument checks and the output of ``shardlane consume``."""

from __future__ import annotations

import argparse
import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from shardlane.consumer import ConsumerError
from shardlane.consumer.stats import Counters, Held, RunResult, ShardStats, Stats, Undrained
from shardlane.policy import Action, Policies
from shardlane_cli.consume.command import (
    add_arguments,
    build_policy,
    format_final_status,
    format_status,
    print_status_periodically,
)
from shardlane_cli.main import main
from shardlane_lab.virtual_time import run_virtual

HANDLER = ("--handler", "os:getcwd")


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (("--handler", "orders"), "--handler must have the form MODULE:FUNCTION"),
        (("--handler", "os:nothing"), "os has no function nothing"),
        (
            ("--handler", "nowhere.orders:handle"),
            "handle': No module named 'nowhere'",
        ),
        ((*HANDLER, "--source", "efo"), "--source must be polling or efo:NAME"),
        ((*HANDLER, "--leases", "redis"), "must be memory or dynamodb:TABLE"),
        ((*HANDLER, "--start", "yesterday"), "invalid --start: position must be horizon"),
        (
            (*HANDLER, "--start", "timestamp:1700000000000000"),
            "--start: timestamp must be epoch milliseconds (not microseconds",
        ),
        ((*HANDLER, "--start", "sequence:shard:x"), "--start: sequence number must be"),
        ((*HANDLER, "--workers", "0"), "--workers must be an integer from 1 to 4,096, got 0"),
        ((*HANDLER, "--lease-ttl", "2"), "--lease-ttl must be"),
        ((*HANDLER, "--batch", "0"), "--batch must be an integer from 1 to 10,000, got 0"),
        (
            (*HANDLER, "--batch", "5", "--workers", "257"),
            "--workers with --batch must be an integer from 1 to 256",
        ),
        ((*HANDLER, "--attempts", "0"), "--attempts must be an integer of at least 1, got 0"),
        ((*HANDLER, "--interval", "-1"), "--interval must be a number of at least 0"),
        ((*HANDLER, "--drain", "-1"), "--drain must be a number of at least 0"),
        (
            (*HANDLER, "--consumer", "a b", "--parking-table", "t"),
            "--consumer: consumer must be 1 to 100",
        ),
        ((*HANDLER, "--consumer", "é", "--metrics"), "--consumer with --metrics must be ASCII"),
        ((*HANDLER, "--on-failure", "park"), "--on-failure park requires --parking-table"),
        ((*HANDLER, "--key", "id"), "--key must have the form MODULE:FUNCTION"),
    ],
)
def test_invalid_arguments_exit_with_2_and_state_the_problem(
    arguments: tuple[str, ...], problem: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["consume", "orders", *arguments, "--region", "eu-west-1", "--quiet"]) == 2
    assert problem in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments",
    [
        "--batch 10000 --workers 256 --attempts 1 --interval 0 --drain 0",
        "--workers 4096 --drain inf --attempts 1000000",
        "--source efo:billing --interval -1",
        "--consumer é",
        "--consumer a/b --metrics",
        "--consumer= --metrics --parking-table t",
    ],
)
def test_limits_and_unused_values_are_accepted(arguments, monkeypatch):
    async def run(*_):
        return RunResult(Counters(), ())

    monkeypatch.setattr("shardlane.consumer.Subscription._run_until_stopped", run)
    assert main(["consume", "orders", *HANDLER, *arguments.split(), "--region", "eu-west-1"]) == 0


def test_park_is_the_recommended_policy_for_every_error() -> None:
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    park = ("--on-failure", "park", "--parking-table", "t", "--attempts", "7")
    given = parser.parse_args(["orders", *HANDLER, *park, "--region", "eu-west-1"])
    policies = Policies(build_policy(given))
    assert policies.get_policy(TimeoutError()).action is Action.PARK
    parking = policies.get_policy(ValueError())
    assert (parking.action, parking.attempts) == (Action.PARK, 7)


@pytest.mark.parametrize(
    ("options", "retries_throttling"),
    [
        (("park",), True),
        (("park", "--attempts", "3"), False),
        (("stop",), False),
        (("drop",), False),
    ],
)
def test_only_park_without_attempts_keeps_retrying_a_throttled_record(
    options: tuple[str, ...], retries_throttling: bool
) -> None:
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    account = ("--parking-table", "t", "--region", "eu-west-1")
    args = parser.parse_args(["orders", *HANDLER, *account, "--on-failure", *options])
    policy = Policies(build_policy(args)).get_policy(ValueError())
    assert (policy.action.name.lower(), policy.attempts) == (options[0], 3)
    assert policy.has_default_retries is retries_throttling


def test_handler_import_error_names_the_missing_module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "orders_with_a_missing_import.py").write_text("import nowhere_to_be_found\n")
    monkeypatch.chdir(tmp_path)
    assert main(["consume", "orders", "--handler", "orders_with_a_missing_import:handle"]) == 2
    assert "No module named 'nowhere_to_be_found'" in capsys.readouterr().err


def shard(number: int, lag_ms: float = 0.0, key: str | None = None) -> ShardStats:
    return ShardStats(
        shard_id=f"shardId-{number:012}",
        lag_ms=lag_ms,
        behind_ms=0,
        oldest_sequence_number="42" if key else None,
        oldest_key=key,
        unsettled=7,
        running=2,
        waiting=5,
        checkpoint="TRIM_HORIZON",
        checkpoint_age_ms=0.0,
        renewed_ms=0.0,
    )


STATS = Stats(
    counters=Counters(handled=1_500, dropped=1, parked=2, throttles=4),
    shards=(shard(0), shard(3, 12_300.0, "alice")),
    channel_depth=9,
    keys_aside=0,
    held=(Held("s", "42", 1, 0.0, "boom"),),
)


def test_status_line_shows_rate_lag_and_counters() -> None:
    assert format_status("orders", STATS, 752.0) == (
        "orders: 752 records/s, 1,500 handled, lag 12 s, 2 shards, 1 dropped, 2 parked, "
        "4 throttles, 1 blocked key, slowest shardId-000000000003 at 42"
    )


def test_status_line_omits_an_unknown_position() -> None:
    throttled = replace(STATS, shards=(shard(0, 12_300.0),))
    assert format_status("orders", throttled, 0.0).endswith(", slowest shardId-000000000000")


class Running:
    """A fake consumer that returns the given statistics, and then raises "not running"."""

    def __init__(self, *stats: Stats) -> None:
        self._stats = list(stats)

    def stats(self) -> Stats:
        if not self._stats:
            raise ConsumerError("not running")
        return self._stats.pop()


def test_status_line_is_printed_every_five_seconds(capsys: pytest.CaptureFixture[str]) -> None:
    async def main() -> None:
        given = argparse.Namespace(stream="orders", keys=False, quiet=False)
        task = asyncio.create_task(print_status_periodically(Running(STATS, STATS), given))
        await asyncio.sleep(15.5)
        task.cancel()

    run_virtual(main())
    first, second = capsys.readouterr().err.splitlines()
    assert first.startswith("orders: 301 records/s, 1,500 handled")
    assert second.startswith("orders: 0 records/s")


def test_final_line_reports_totals_and_undrained_shards() -> None:
    counters = Counters(handled=12)
    clean = format_final_status("orders", RunResult(counters, ()))
    assert clean.endswith("12 handled, 0 dropped, 0 parked; all running handlers finished")
    left = format_final_status(
        "orders", RunResult(counters, (Undrained("s1", 2), Undrained("s2", 1)))
    )
    assert left.endswith(
        "not drained: s1 (2 running), s2 (1 running); those records will be delivered again"
    )
