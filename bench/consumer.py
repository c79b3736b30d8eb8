"""Compares the worker with a bare boto3 loop and other consumers in one run.

    python -m bench.consumer            # minutes
    python -m bench.consumer --peers    # also those that `make peers` runs

Each reader and the local Kinesis, whose quotas are off, run as separate processes on this machine.
Every figure is a median, with the range in parentheses.
"""

from __future__ import annotations

import argparse
import io
import re
import statistics
import subprocess
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.peers.asked import REGION
from bench.peers.candidates import (
    ASYNC_KINESIS,
    FAN_OUT,
    KCL_RS,
    KCL_RS_FAN_OUT,
    PEERS,
    POLLING,
    ROOT,
    Missing,
    Peer,
    Where,
    bare,
    ours,
)
from bench.peers.program import Program, running
from bench.peers.records import Stream
from bench.peers.servers import local_aws, local_kinesis
from bench.peers.usage import cpu_s, load, resident_mib
from shardlane_lab.aws.services import local_client
from shardlane_lab.metric import percentile

STREAM = "orders"
SHARDS = 8
"""The number of shards, chosen so that five reads per second per shard do not limit a consumer."""
RECORDS = 400_000
PATIENCE_S = 300.0

Command = Sequence[str | Path]
Reader = Callable[[Where], Command]


# --- records/s --------------------------------------------------------------------------------


@dataclass(frozen=True)
class Candidate:
    title: str
    mode: str
    reader: Reader


def candidates(with_peers: bool) -> Iterator[Candidate]:
    for mode in (POLLING, FAN_OUT):
        yield Candidate("bare boto3 loop", mode, partial(bare, mode=mode))
        for title, options in (
            ("shardlane, async handler", ("--handler", "async")),
            ("shardlane, plain handler", ("--handler", "thread")),
            ("shardlane, 8 lanes by key", ("--handler", "async", "--lanes", "8")),
            ("shardlane, 8 lanes in threads", ("--handler", "thread", "--lanes", "8")),
            ("shardlane, 64 lanes in threads", ("--handler", "thread", "--lanes", "64")),
            ("shardlane, batches", ("--handler", "batch")),
        ):
            yield Candidate(title, mode, partial(_build_worker_command, mode=mode, options=options))
    for peer in (KCL_RS, KCL_RS_FAN_OUT, ASYNC_KINESIS, *PEERS):
        # Skip this reader, because its handler fails on purpose.
        if peer.name == "ours on kcl-rs":
            continue
        if with_peers or peer.name in ("kcl-rs", "async-kinesis", "lifion"):
            yield from _prepare_peer(peer)


def _build_worker_command(where: Where, mode: str, options: Sequence[str]) -> Command:
    return ours(where, mode, *options)


def _prepare_peer(peer: Peer) -> Iterator[Candidate]:
    try:
        peer.prepare()
    except Missing as missing:
        print(f"{peer.title} skipped: {missing}", flush=True)
        return
    yield Candidate(peer.name, peer.mode, peer.started_as)


def selected(given: argparse.Namespace, folder: Path) -> Iterator[Candidate]:
    """Yield the readers that the command line selects.

    With ``--baseline``, each shardlane reader is followed by a copy that uses the library from the
    baseline commit.
    """
    if given.baseline:
        command = ["git", "archive", "--format=zip", f"{given.baseline}:layers/shardlane/python"]
        zipfile.ZipFile(io.BytesIO(subprocess.check_output(command, cwd=ROOT))).extractall(folder)
    for candidate in candidates(given.peers):
        if candidate.mode in given.modes and candidate.title.startswith(
            ("bare", *(given.readers or [""]))
        ):
            yield candidate
            if given.baseline and candidate.title.startswith("shardlane"):
                reader = partial(_build_python_command, folder, candidate.reader)
                yield Candidate(f"{candidate.title} at {given.baseline}", candidate.mode, reader)


def _build_python_command(folder: Path, reader: Reader, where: Where) -> Command:
    return ["env", f"PYTHONPATH={folder}", *reader(where)]


def throughput(runs: int, chosen: Sequence[Candidate]) -> None:
    print(f"\nrecords/s of {RECORDS:,} waiting records of 256 B in {SHARDS} shards")
    row("reader", "how", "records/s", "of bare", "records per CPU second", "of bare", "machine")
    row(*["---"] * 7)
    baselines: dict[str, tuple[float, float]] = {}
    with local_kinesis(unlimited=True) as kinesis, local_aws() as services:
        stream = created(kinesis.endpoint, SHARDS)
        stream.put(RECORDS)
        rates: dict[Candidate, list[tuple[float, float]]] = {candidate: [] for candidate in chosen}
        for run in range(runs):  # The readers alternate, because the machine's speed varies.
            for candidate in [*rates]:
                name = named(candidate, run)
                where = Where(kinesis.endpoint, services.endpoint, STREAM, RECORDS, name)
                try:
                    rates[candidate].append(rate_of(candidate.reader(where)))
                except RuntimeError as error:
                    row(candidate.title, candidate.mode, f"failed: {error}", "–", "–", "–", load())
                    del rates[candidate]
        for candidate, samples in rates.items():
            by_clock, by_cpu = (list(column) for column in zip(*samples, strict=True))
            medians = statistics.median(by_clock), statistics.median(by_cpu)
            baseline = baselines.setdefault(candidate.mode, medians)
            row(
                candidate.title,
                candidate.mode,
                ranged(by_clock, ",.0f"),
                f"{medians[0] / baseline[0]:.2f} ×",
                ranged(by_cpu, ",.0f"),
                f"{medians[1] / baseline[1]:.2f} ×",
                load(),
            )


def named(candidate: Candidate, run: int) -> str:
    return "-".join((*re.findall("[a-z0-9]+", candidate.title), candidate.mode, str(run)))


def rate_of(command: Command) -> tuple[float, float]:
    """Run a reader once. Return its records per second and per CPU second, without its startup."""
    with running(Program(command)) as program:
        program.wait(PATIENCE_S)
        return program.lines_per_s(), program.lines_per_cpu_s()


# --- latency ----------------------------------------------------------------------------------

PER_S = 1_000
LATENCY_S = 10
WARM_UP = 500
SETTLING = 2 * PER_S
"""The number of records that are written at ``PER_S`` before the measurement starts.

These records can arrive late, because the worker randomly extends each shard's first polling
interval by up to 100% so that the shards are not all read at the same moment.
"""
WAYS: tuple[tuple[str, str, tuple[str, ...]], ...] = (
    (FAN_OUT, FAN_OUT, ()),
    ("polling, 200 ms", POLLING, ()),
    ("polling, 400 ms", POLLING, ("--interval", "0.4")),
)
"""The title, read mode and reader options of each row in the latency table."""


def latency(runs: int) -> None:
    print(f"\nfrom before the put to the handler, at {PER_S:,} records/s into {SHARDS} shards, ms")
    row("how", "bare p50", "bare p99", "shardlane p50", "shardlane p99", "added p99", "machine")
    row(*["---"] * 7)
    for title, mode, options in WAYS:
        pairs = [(ages_ms(bare, mode, options), ages_ms(ours, mode, options)) for _ in range(runs)]
        cells = [
            ranged([percentile(pair[side], percent) for pair in pairs], ".1f")
            for side in (0, 1)
            for percent in (50, 99)
        ]
        added_ms = [percentile(ours_, 99) - percentile(bare_, 99) for bare_, ours_ in pairs]
        row(title, *cells, ranged(added_ms, ".1f"), load())


def ages_ms(reader: Callable[..., Command], mode: str, options: Sequence[str]) -> list[float]:
    """Return the latencies of the measured records, in ascending order."""
    count = WARM_UP + SETTLING + PER_S * LATENCY_S
    with local_kinesis(unlimited=True) as kinesis:
        stream = created(kinesis.endpoint, SHARDS)
        stream.put(WARM_UP)
        where = Where(kinesis.endpoint, "none", STREAM, count, "latency")
        with running(Program(reader(where, mode, "--timed", *options))) as program:
            program.wait_for_lines(WARM_UP, PATIENCE_S)
            stream.put(count - WARM_UP, per_s=PER_S, per_put=10)
            program.wait(PATIENCE_S)
            received_ms = dict(line.split(" ")[::2] for line in program.lines())
    measured_puts = stream.puts[WARM_UP + SETTLING :]
    return sorted(float(received_ms[put.sequence_number]) - put.sent_ms for put in measured_puts)


# --- lanes ------------------------------------------------------------------------------------

WORK_MS = 10
LANES = 16
KEYS = 1_000
RECORDS_ONE_LANE = 300


def lanes(runs: int) -> None:
    print(f"\na handler that waits {WORK_MS} ms for I/O, {KEYS:,} keys")
    row("handler", "one lane, records/s", f"{LANES} lanes by key, records/s", "ratio", "machine")
    row(*["---"] * 5)
    for kind in ("async", "thread"):
        serial_rates = [handled_per_s(kind, 1) for _ in range(runs)]
        parallel_rates = [handled_per_s(kind, LANES) for _ in range(runs)]
        ratio = statistics.median(parallel_rates) / statistics.median(serial_rates)
        row(
            kind,
            ranged(serial_rates, ",.0f"),
            ranged(parallel_rates, ",.0f"),
            f"{ratio:.1f} ×",
            load(),
        )


def handled_per_s(kind: str, count: int) -> float:
    records = RECORDS_ONE_LANE * count
    options = ("--handler", kind, "--lanes", str(count), "--work-ms", str(WORK_MS))
    with local_kinesis(unlimited=True) as kinesis:
        created(kinesis.endpoint, SHARDS, keys=KEYS).put(records)
        where = Where(kinesis.endpoint, "none", STREAM, records, "lanes")
        with running(Program(ours(where, POLLING, *options))) as program:
            program.wait(PATIENCE_S)
            return program.lines_per_s()


# --- concurrent batches -----------------------------------------------------------------------

SINK_MS = 200
BATCH_SIZE = 100
BATCH_SHARDS = 16
BATCH_WORKERS = 16
RECORDS_ONE_WORKER = 2_500


def batches(runs: int) -> None:
    print(f"\nbatches of {BATCH_SIZE}, a sink that takes {SINK_MS} ms, {BATCH_SHARDS} shards")
    row("one worker, records/s", f"{BATCH_WORKERS} workers, records/s", "ratio", "machine")
    row(*["---"] * 4)
    serial_rates = [batched_per_s(1) for _ in range(runs)]
    parallel_rates = [batched_per_s(BATCH_WORKERS) for _ in range(runs)]
    ratio = statistics.median(parallel_rates) / statistics.median(serial_rates)
    row(ranged(serial_rates, ",.0f"), ranged(parallel_rates, ",.0f"), f"{ratio:.1f} ×", load())


def batched_per_s(count: int) -> float:
    records = RECORDS_ONE_WORKER * count
    options = f"--handler batch --batch-size {BATCH_SIZE} --lanes {count} --work-ms {SINK_MS}"
    with local_kinesis(unlimited=True) as kinesis:
        created(kinesis.endpoint, BATCH_SHARDS, keys=KEYS).put(records)
        where = Where(kinesis.endpoint, "none", STREAM, records, "batches")
        with running(Program(ours(where, POLLING, *options.split()))) as program:
            program.wait(PATIENCE_S)
            return program.lines_per_s()


# --- idle shards ------------------------------------------------------------------------------

IDLE_SHARDS = 500
IDLE_LEASES = 200
"""The number of shards in the run that stores its leases in DynamoDB.

It is lower than ``IDLE_SHARDS``, because moto is too slow to renew more leases.
"""
IDLE_INTERVAL_S = 5
WINDOW_S = 30.0


def idle(runs: int) -> None:
    print(f"\nidle shards, polled every {IDLE_INTERVAL_S} s, over {WINDOW_S:g} s")
    row("shards", "leases", "resident memory, MiB", "of one core, %", "machine")
    row(*["---"] * 5)
    with local_kinesis(unlimited=True) as kinesis, local_aws() as services:
        for shards, leases in ((IDLE_SHARDS, "memory"), (IDLE_LEASES, "dynamodb")):
            stream = f"{STREAM}-{shards}"
            created(kinesis.endpoint, shards, name=stream).put_one_into_each_shard()
            where = Where(kinesis.endpoint, services.endpoint, stream, shards + 1, "idle")
            command = ours(where, POLLING, "--interval", str(IDLE_INTERVAL_S), "--leases", leases)
            with running(Program(command)) as program:
                program.wait_for_lines(shards, PATIENCE_S)
                windows = [used(program) for _ in range(runs)]
            row(
                f"{shards}",
                leases,
                ranged([memory for memory, _ in windows], ".0f"),
                ranged([share for _, share in windows], ".1f"),
                load(),
            )
        shares = [bare_share(kinesis.endpoint) for _ in range(runs)]
    print(
        f"as many calls of boto3 alone as those {IDLE_SHARDS} shards take: "
        f"{ranged(shares, '.1f')} %"
    )


def used(program: Program) -> tuple[float, float]:
    """Return the resident MiB after ``WINDOW_S``, and the CPU use in percent of a core."""
    before_s = cpu_s(program.process_id)
    program.runs_on_for(WINDOW_S)
    share = (cpu_s(program.process_id) - before_s) / WINDOW_S
    return resident_mib(program.process_id), share * 100


def bare_share(endpoint: str) -> float:
    """Return the percentage of a core that boto3 alone needs to poll the idle shards in one thread.

    The calls are spread over the interval, because consecutive calls would benefit from CPU caches.
    """
    client = local_client("kinesis", endpoint, REGION)
    stream = f"{STREAM}-{IDLE_SHARDS}"
    shard = client.list_shards(StreamName=stream, MaxResults=1)["Shards"][0]["ShardId"]
    response = client.get_shard_iterator(
        StreamName=stream, ShardId=shard, ShardIteratorType="LATEST"
    )
    iterator = response["ShardIterator"]
    before_s, began_s = time.thread_time(), time.monotonic()
    for call in range(IDLE_SHARDS):
        due_s = began_s + call * IDLE_INTERVAL_S / IDLE_SHARDS
        time.sleep(max(0.0, due_s - time.monotonic()))
        iterator = client.get_records(ShardIterator=iterator)["NextShardIterator"]
    return (time.thread_time() - before_s) / IDLE_INTERVAL_S * 100


# --- the report -------------------------------------------------------------------------------


def created(endpoint: str, shards: int, *, name: str = STREAM, keys: int = 200) -> Stream:
    client = local_client("kinesis", endpoint, REGION)
    return Stream.create(client, name, shards, keys=keys)


def ranged(values: Sequence[float], form: str) -> str:
    median = format(statistics.median(values), form)
    return f"{median} ({format(min(values), form)}–{format(max(values), form)})"


def row(*cells: str) -> None:
    print("| " + " | ".join(cells) + " |", flush=True)


SECTIONS = ("throughput", "latency", "lanes", "batches", "idle")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--peers", action="store_true", help="include the Java, Go and Rust clients"
    )
    parser.add_argument("--runs", type=int, default=3, help="runs per measurement (default: 3)")
    parser.add_argument("--only", choices=SECTIONS, nargs="+", default=SECTIONS)
    parser.add_argument("--readers", nargs="*", default=[], help="name prefixes of readers to run")
    modes = (POLLING, FAN_OUT)
    parser.add_argument("--modes", choices=modes, nargs="+", default=modes, help="for throughput")
    parser.add_argument("--baseline", metavar="COMMIT", help="also measure its throughput")
    args = parser.parse_args()
    for section in args.only:
        if section == "throughput":
            with tempfile.TemporaryDirectory() as folder:
                throughput(args.runs, list(selected(args, Path(folder))))
        else:
            sections = {"latency": latency, "lanes": lanes, "batches": batches, "idle": idle}
            sections[section](args.runs)


if __name__ == "__main__":
    main()
