"""How to build and start each reader that the benchmarks compare."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from shardlane_lab.kinesis.server import FRAME_GAP_MS

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
JAVASCRIPT = ROOT / "tests/lab/kinesis/contract/js"
BUILT_WITHIN_S = 900

POLLING = "polling"
FAN_OUT = "fan-out"


class Missing(Exception):
    """A tool or package that the peer needs is not installed."""


@dataclass(frozen=True)
class Where:
    """The arguments with which a peer is started."""

    kinesis: str
    dynamodb: str
    stream: str
    count: int
    application: str
    """The name of the peer's lease table and registered consumer."""


@dataclass(frozen=True)
class Peer:
    name: str
    mode: str
    tools: tuple[str, ...]
    build: Callable[[], None]
    command: Callable[[Where, str], Sequence[str | Path]]
    frame_gap_ms: float = FRAME_GAP_MS
    """The minimum time between two fan-out frames for this peer."""

    @property
    def title(self) -> str:
        return f"{self.name} {self.mode}"

    def prepare(self) -> None:
        """Builds the peer. Raises ``Missing`` without a required tool, and ``RuntimeError`` if the
        build fails."""
        for tool in self.tools:
            if shutil.which(tool) is None:
                raise Missing(f"no `{tool}` on PATH")
        self.build()

    def started_as(self, where: Where) -> Sequence[str | Path]:
        return self.command(where, self.mode)


def _run(folder: Path, *command: str) -> None:
    process = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, check=False, timeout=BUILT_WITHIN_S
    )
    if process.returncode:
        raise RuntimeError(
            f"`{' '.join(command)}` failed: {(process.stdout + process.stderr)[-2000:]}"
        )


# --- the Kinesis Client Library ---------------------------------------------------------------

KCL = HERE / "kcl"
FIRST_READ = 100
"""A small GetRecords limit, so that the KCL can be stopped in the middle of a shard."""


def build_kcl() -> None:
    _run(KCL, "mvn", "-q", "-B", "clean", "package")


def kcl(where: Where, mode: str, most_per_read: int | None = None) -> list[str | Path]:
    """Returns the KCL reader's command. ``most_per_read`` limits the records per GetRecords."""
    target = KCL / "target"
    limit_arguments = [] if most_per_read is None else [str(most_per_read)]
    return [
        "java",
        "-Xmx512m",
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=error",
        "-cp",
        f"{target / 'kcl-peer.jar'}:{target / 'lib'}/*",
        "peer.KclPeer",
        *_build_arguments(where, mode),
        *limit_arguments,
    ]


# --- harlow/kinesis-consumer ------------------------------------------------------------------

HARLOW = HERE / "harlow"


def build_harlow() -> None:
    _run(HARLOW, "go", "build", "-o", "bin/harlow", ".")


def harlow(where: Where, mode: str) -> list[str | Path]:
    return [HARLOW / "bin/harlow", *_build_arguments(where, mode)]


# --- lifion-kinesis ---------------------------------------------------------------------------


def find_lifion() -> None:
    if not (JAVASCRIPT / "node_modules/lifion-kinesis").is_dir():
        raise Missing("lifion-kinesis is not installed: run `make setup`")


def lifion(where: Where, mode: str) -> list[str | Path]:
    """Returns the lifion reader's command. It prints the payloads of the "orders" stream only."""
    scripts: list[str | Path] = ["-r", JAVASCRIPT / "dns.cjs", JAVASCRIPT / "lifion.cjs"]
    arguments = [where.kinesis, where.dynamodb, str(where.count), mode, where.application]
    return ["node", *scripts, *arguments]


# --- ruststream-kinesis -----------------------------------------------------------------------

RUSTSTREAM = HERE / "ruststream"


def build_ruststream() -> None:
    _run(RUSTSTREAM, "cargo", "build", "--release", "--locked", "--quiet")


def ruststream(where: Where, mode: str) -> list[str | Path]:
    return [RUSTSTREAM / "target/release/ruststream-peer", *_build_arguments(where, mode)]


# --- this repository's readers ----------------------------------------------------------------


def ours(where: Where, mode: str, *options: str) -> list[str | Path]:
    return [sys.executable, "-m", "bench.peers.ours", *_build_arguments(where, mode), *options]


def bare(where: Where, mode: str, *options: str) -> list[str | Path]:
    """Returns the command of the baseline reader, which uses only boto3."""
    return [sys.executable, "-m", "bench.peers.bare", *_build_arguments(where, mode), *options]


def find_kcl_rs() -> None:
    if find_spec("kcl_rs") is None:
        raise Missing("kcl-rs is not installed: pip install kcl-rs")


def ours_on_kcl(where: Where, mode: str) -> list[str | Path]:
    return [sys.executable, "-m", "bench.peers.ours_on_kcl", *_build_arguments(where, mode)]


CLIENTS = ROOT / ".venv/clients/bin/python"


def find_async_kinesis() -> None:
    if not CLIENTS.exists():
        raise Missing("async-kinesis is not installed: run `make setup`")


def async_kinesis(where: Where, mode: str) -> list[str | Path]:
    return [CLIENTS, "-m", "bench.peers.async_kinesis", *_build_arguments(where, mode)]


def kcl_rs(where: Where, mode: str) -> list[str | Path]:
    return [sys.executable, "-m", "bench.peers.kcl_rs", *_build_arguments(where, mode)]


def _build_arguments(where: Where, mode: str) -> list[str]:
    location = [where.kinesis, where.dynamodb, where.stream]
    return [*location, str(where.count), mode, where.application]


KCL_RS = Peer("kcl-rs", POLLING, (), find_kcl_rs, kcl_rs)
KCL_RS_FAN_OUT = Peer("kcl-rs", FAN_OUT, (), find_kcl_rs, kcl_rs)
KCL_POLLING = Peer("kcl", POLLING, ("java", "mvn"), build_kcl, kcl)
ASYNC_KINESIS = Peer("async-kinesis", POLLING, (), find_async_kinesis, async_kinesis)
PEERS = (
    KCL_POLLING,
    Peer("kcl", FAN_OUT, ("java", "mvn"), build_kcl, kcl),
    Peer("ours on kcl-rs", POLLING, (), find_kcl_rs, ours_on_kcl),
    Peer("harlow", POLLING, ("go",), build_harlow, harlow),
    Peer("ruststream", POLLING, ("cargo",), build_ruststream, ruststream),
    Peer("lifion", POLLING, ("node",), find_lifion, lifion),
    # Send frames 100 ms apart, because lifion loses frames when one read returns several. On a busy
    # machine, a gap of 5 ms is too short to prevent that.
    Peer("lifion", FAN_OUT, ("node",), find_lifion, lifion, frame_gap_ms=100.0),
)
