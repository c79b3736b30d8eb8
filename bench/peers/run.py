"""Runs unmodified third-party clients against the local Kinesis, across a shard split.

    make peers                                # minutes; needs Java and Maven, Go, Rust, Node.js
    python -m bench.peers.run kcl "hand-over" # select by name prefix

Each client must receive every record at least once, and each key's records in order. The exit
status is 1 if a client fails, and 3 if a tool that a client needs is missing.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from subprocess import SubprocessError

from bench.peers.candidates import KCL_POLLING, PEERS, Missing, Peer, find_kcl_rs
from bench.peers.hand_over import try_hand_over, try_restart
from bench.peers.servers import local_aws
from bench.peers.trial import reads_across_a_split

RECORDS = 4_000
FAILED = 1
INCOMPLETE = 3

Trial = Callable[[], tuple[bool, str]]
"""A trial returns whether it passed, and a summary."""


def line(title: str, told: str) -> None:
    print(f"{title:<22} {told}", flush=True)


def outcome_of(title: str, trial: Trial) -> int:
    """Runs a trial, prints its result and returns its exit status."""
    try:
        has_passed, summary = trial()
    except Missing as missing:
        line(title, f"skipped: {missing}")
        return INCOMPLETE
    except (RuntimeError, SubprocessError) as error:
        line(title, f"FAILED: {error}")
        return FAILED
    line(title, summary if has_passed else f"FAILED: {summary}")
    return 0 if has_passed else FAILED


def try_peer(peer: Peer, records: int) -> tuple[bool, str]:
    peer.prepare()
    with local_aws() as services:
        result = reads_across_a_split(peer, services.endpoint, records)
    summary = (
        f"{result.verdict}; first record after {result.first_line_s:.1f} s, "
        f"all {result.reading_s:.1f} s later ({result.records_per_s:,.0f} records/s)"
    )
    return result.verdict.holds, summary


def try_leases() -> tuple[bool, str]:
    KCL_POLLING.prepare()
    return try_hand_over()


def try_on_kcl_rs() -> tuple[bool, str]:
    find_kcl_rs()
    return try_restart()


def trials(records: int) -> Iterator[tuple[str, Trial]]:
    for peer in PEERS:
        yield peer.title, partial(try_peer, peer, records)
    yield "hand-over kcl-ours-kcl", try_leases
    yield "restart on kcl-rs", try_on_kcl_rs


def status_of(outcomes: Iterable[int]) -> int:
    """Combines exit statuses. A failure takes precedence over a missing tool."""
    statuses = set(outcomes)
    return FAILED if FAILED in statuses else max(statuses, default=0)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("names", nargs="*", help="name prefixes of the clients to run")
    parser.add_argument("--records", type=int, default=RECORDS, help=f"default: {RECORDS}")
    args = parser.parse_args()
    names = tuple(args.names)
    selected_trials = [
        entry for entry in trials(args.records) if not names or entry[0].startswith(names)
    ]
    if not selected_trials:
        parser.error(
            f"each name must be a prefix of one of: {', '.join(title for title, _ in trials(0))}"
        )
    return status_of(outcome_of(title, trial) for title, trial in selected_trials)


if __name__ == "__main__":
    sys.exit(main())
