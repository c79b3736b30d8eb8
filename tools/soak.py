"""Runs the long randomized tests (``make soak``) in sequence.

Each soak test is a command that takes an amount (seconds, examples or seeds) and a seed, and exits
with a nonzero status if it finds a fault. A failure is printed with the command that reproduces it.
To add a soak test, add an entry to ``SOAKS``.
"""

from __future__ import annotations

import argparse
import os
import random
import shlex
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[1]
PYTEST = ["-m", "pytest", "-q", "-p", "no:cacheprovider", "-o", "faulthandler_timeout=0"]


@dataclass(frozen=True)
class Run:
    """A command to run: arguments for the Python interpreter, and extra environment variables."""

    arguments: list[str]
    environment: dict[str, str]

    def __str__(self) -> str:
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        return shlex.join([*variables, "python", *self.arguments])


@dataclass(frozen=True)
class Soak:
    name: str
    amount: int
    """The size of a full run, measured in ``unit``."""
    unit: str
    run: Callable[[int, int], Run]
    """A function that builds the command from an amount and a seed."""


def garbage(seconds: int, seed: int) -> Run:
    test = "tests/lab/kinesis/contract/test_kinesis_garbage.py"
    return Run([*PYTEST, test], {"FUZZ_SECONDS": str(seconds), "FUZZ_SEED": str(seed)})


def properties(examples: int, seed: int) -> Run:
    """Returns the command that runs every test file that uses Hypothesis."""
    files = sorted(
        str(path.relative_to(ROOT))
        for path in (ROOT / "tests").rglob("test_*.py")
        if "from hypothesis import" in path.read_text(encoding="utf-8")
    )
    profile = {"HYPOTHESIS_PROFILE": "soak", "HYPOTHESIS_EXAMPLES": str(examples)}
    return Run([*PYTEST, "-n", "auto", f"--hypothesis-seed={seed}", *files], profile)


def histories(seeds: int, first: int) -> Run:
    return Run(
        ["-m", "tests.shardlane.consumer.sim.soak", "--first", str(first), "--seeds", str(seeds)],
        {},
    )


def batches(seeds: int, first: int) -> Run:
    """Returns the command that runs random batch histories, and a quarter as many redrive ones."""
    counts = ["--seeds", str(seeds), "--redrives", str(-(-seeds // 4)), "--first", str(first)]
    return Run(["-m", "tests.shardlane.histories.soak", *counts], {})


def sinks(seeds: int, first: int, *options: str) -> Run:
    arguments = ["--seeds", str(seeds), "--first", str(first), *options]
    return Run(["-m", "tests.shardlane.histories.sinks", *arguments], {})


def processor(seeds: int, _: int) -> Run:
    return Run(["-m", "tests.shardlane.histories.test_late_write_histories", str(seeds)], {})


def tests(*paths: str, **environment: str) -> Callable[[int, int], Run]:
    """Returns a function that builds the pytest command for these files.

    It substitutes ``{amount}`` and ``{seed}`` in the values of ``environment``.
    """
    return lambda amount, seed: Run(
        [*PYTEST, *paths],
        {name: value.format(amount=amount, seed=seed) for name, value in environment.items()},
    )


WORKER = "tests/shardlane/consumer"
SOAKS = [
    Soak("garbage", 600, "seconds", garbage),
    Soak("properties", 2_000, "examples each", properties),
    Soak("histories", 20_000, "seeds", histories),
    Soak("batches", 2_000, "seeds", batches),
    Soak("sinks", 120, "seeds", sinks),
    Soak("shared-sinks", 60, "seeds", lambda seeds, first: sinks(seeds, first, "--shared")),
    Soak("processor", 3_000, "seeds", processor),
    Soak(
        "threads",
        600,
        "seeds",
        tests(f"{WORKER}/test_thread_stress.py", STRESS_SEEDS="{amount}", STRESS_SEED="{seed}"),
    ),
    Soak(
        "aggregates",
        5_000_000,
        "records",
        tests(f"{WORKER}/processes/test_aggregating_producer.py", AGGREGATED_RECORDS="{amount}"),
    ),
    Soak(
        "decoder",
        2_000_000,
        "cases",
        tests(
            "tests/shardlane/formats/test_aggregate_properties.py",
            FUZZ_CASES="{amount}",
            FUZZ_SEED="{seed}",
        ),
    ),
    Soak(
        "incidents",
        1,
        "run",
        tests(
            "tests/shardlane/flows/test_incidents.py",
            f"{WORKER}/sim/test_incidents.py",
            f"{WORKER}/sim/test_broken_deployment.py",
            FULL_INCIDENTS="1",
        ),
    ),
    Soak(
        "crashes",
        1,
        "run",
        tests(
            "tests/e2e/operations/soak_process_killer.py",
            f"{WORKER}/processes/soak_process_killer.py",
        ),
    ),
    Soak(
        "order-keys",
        100,
        "seeds",
        tests(f"{WORKER}/sim/test_order_key_histories.py", ORDER_KEY_SEEDS="{amount}"),
    ),
    Soak(
        "functions",
        1,
        "run",
        tests("tests/e2e/whole_functions/soak_whole_functions.py", "-k", "sqlite3"),
    ),
    Soak(
        "runbook",
        3_000,
        "keys",
        tests("tests/e2e/operations/soak_runbook.py", PARKED_KEYS="{amount}"),
    ),
    Soak("deployment", 1, "run", tests("tests/e2e/operations/soak_deployment.py")),
    Soak("verification", 1, "run", tests("tests/lab/verify/soak_verification.py")),
    Soak("typescript", 1, "run", tests("tests/stacks/soak_typescript.py")),
    Soak("releases", 1, "run", tests("tests/e2e/docs/soak_released_docs.py")),
    Soak("upgrade", 1, "run", tests("tests/e2e/packaging/soak_upgrade.py")),
    Soak("installation", 1, "run", tests("tests/e2e/packaging/soak_installation.py")),
]


def passed(soak: Soak, share: float, seed: int) -> bool:
    amount = max(1, round(soak.amount * share))
    run = soak.run(amount, seed)
    print(f"== {soak.name}: {amount} {soak.unit}, seed {seed}", flush=True)
    started_s = time.monotonic()
    process = subprocess.run(
        [sys.executable, *run.arguments], cwd=ROOT, env=os.environ | run.environment, check=False
    )
    elapsed_s = time.monotonic() - started_s
    if process.returncode == 0:
        print(f"== {soak.name}: passed in {elapsed_s:.0f} s", flush=True)
        return True
    print(
        f"== {soak.name}: FAILED after {elapsed_s:.0f} s with seed {seed}; again:\n   {run}",
        flush=True,
    )
    return False


def main() -> int:
    parser = argparse.ArgumentParser(prog="python tools/soak.py", description=__doc__)
    names = [soak.name for soak in SOAKS]
    parser.add_argument(
        "--only", action="append", choices=names, help="run only this one; may be repeated"
    )
    parser.add_argument(
        "--share", type=float, default=1.0, help="of the full amounts, e.g. 0.01 (default: 1)"
    )
    parser.add_argument("--seed", type=int, help="default: a new one")
    args = parser.parse_args()
    seed = random.SystemRandom().randrange(10**9) if args.seed is None else args.seed
    soaks = [soak for soak in SOAKS if args.only is None or soak.name in args.only]
    failed_names = [soak.name for soak in soaks if not passed(soak, args.share, seed)]
    if failed_names:
        print(f"failed: {', '.join(failed_names)}")
    return 1 if failed_names else 0


if __name__ == "__main__":
    sys.exit(main())
