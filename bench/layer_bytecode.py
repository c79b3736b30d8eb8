"""What ``ShardlaneLayer(bytecode_for=...)`` saves in a cold start.

    python -m bench.layer_bytecode

Both layers are synthesized, and their files get the time that they have in the archive. A handler
with a parking table is imported from each in turn, without writing bytecode, because ``/opt`` is
read-only. The reference is a copy of the plain layer that was compiled in place. The exit status
is 1 if the target is missed.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from bench.cold_import import OURS, WITH_TABLE
from bench.table_stub import empty_table
from stacks.synth import prepare_node

MAX_RATIO = 1.15
ARCHIVE_TIME_S = 315_532_800
_CHILD = f"""
import sys, time
sys.path.insert(0, sys.argv[1])
began_s = time.process_time()
{WITH_TABLE}{OURS}
print(time.process_time() - began_s)
assert sys.modules["shardlane"].__file__.startswith(sys.argv[1])
"""


def synthesize_layer(outdir: Path, *, bytecode: bool) -> Path:
    """Returns the layer's ``python`` folder."""
    prepare_node()
    from aws_cdk import App, Stack, aws_lambda

    from stacks.constructs import ShardlaneLayer

    runtime = aws_lambda.Runtime(f"python3.{sys.version_info.minor}") if bytecode else None
    app = App(outdir=str(outdir))
    ShardlaneLayer(Stack(app, "bench"), "Layer", bytecode_for=runtime)
    app.synth()
    (folder,) = outdir.glob("asset.*/python")
    for path in folder.rglob("*"):
        os.utime(path, (ARCHIVE_TIME_S, ARCHIVE_TIME_S))
    return folder


def import_ms(layer: Path) -> float:
    command = [sys.executable, "-B", "-c", _CHILD, str(layer)]
    return 1_000 * float(subprocess.run(command, capture_output=True, check=True).stdout)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.layer_bytecode", description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, empty_table() as variables:
        os.environ.update(variables)
        root = Path(directory)
        layers = {
            "without bytecode": synthesize_layer(root / "plain", bytecode=False),
            "with bytecode_for": synthesize_layer(root / "bytecode", bytecode=True),
        }
        reference = shutil.copytree(layers["without bytecode"], root / "reference")
        subprocess.run([sys.executable, "-I", "-m", "compileall", "-q", reference], check=True)
        rounds = [
            {path: import_ms(path) for path in (*layers.values(), reference)}
            for _ in range(args.rounds)
        ]
        print(f"compiled in place: {median(times_ms[reference] for times_ms in rounds):.0f} ms")
        ratios = {}
        for name, layer in layers.items():
            ratios[name] = median(times_ms[layer] / times_ms[reference] for times_ms in rounds)
            archive = Path(shutil.make_archive(str(root / name), "zip", layer))
            print(
                f"{name}: {median(times_ms[layer] for times_ms in rounds):.0f} ms, ratio "
                f"{ratios[name]:.2f}, {archive.stat().st_size / 1e6:.1f} MB zipped"
            )
    is_met = ratios["with bytecode_for"] <= MAX_RATIO
    print(f"a ratio of at most {MAX_RATIO} with bytecode_for: {'met' if is_met else 'MISSED'}")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
