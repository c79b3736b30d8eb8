"""Tells users of ``invoke`` and ``up`` how a local run differs from their app on AWS."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from shardlane_cli.common.text import printable, shell_word
from shardlane_lab.aws.assembly import synthesis_warnings
from shardlane_lab.aws.edited_sources import edited_source
from shardlane_lab.aws.local_python import local_platform, local_runtime, unloadable_modules
from shardlane_lab.aws.missing_imports import missing_imports
from shardlane_lab.aws.sandbox import FunctionConfig
from shardlane_lab.cli.options import ASSEMBLY


def report(functions: Sequence[FunctionConfig], reused: Path | None) -> None:
    """Prints to stderr. ``reused`` is the value of ``--assembly``."""
    python = f"Functions run locally on {local_runtime()} ({local_platform()})"
    if others := sorted({each.runtime for each in functions} - {local_runtime()}):
        python += f", although the app deploys {' and '.join(others)}"
    print(printable(f"{python}."), file=sys.stderr, flush=True)
    warnings = [
        *(_stale_assembly(functions, reused) if reused else ()),
        *synthesis_warnings(reused or ASSEMBLY, "shardlane:extension-module"),
    ]
    for function in functions:
        warnings += [*_missing_packages(function), *_unloadable_build(function)]
    for warning in warnings:
        print(printable(f"warning: {warning}"), file=sys.stderr, flush=True)


def _stale_assembly(functions: Sequence[FunctionConfig], assembly: Path) -> Iterator[str]:
    assets = {folder for each in functions for folder in (each.code_folder, *each.layer_folders)}
    if edited := edited_source(assembly, assets):
        yield (
            f"{os.path.relpath(edited)} changed after {assembly} was synthesized, so this run may "
            "use old code. Omit --assembly to synthesize again."
        )


def _missing_packages(function: FunctionConfig) -> Iterator[str]:
    for package, origin in missing_imports(function).items():
        remedy = "Add the package to the function's code or to a layer."
        if package in ("shardlane", "aws_lambda_powertools"):
            remedy = "Add shardlane_cdk.ShardlaneLayer to the function's layers."
        yield (
            f"{function.name} imports {package} ({origin}), which is not in its code, "
            f"its layers or the Lambda runtime. The import will fail on AWS. {remedy}"
        )


def _unloadable_build(function: FunctionConfig) -> Iterator[str]:
    if files := unloadable_modules((function.code_folder, *function.layer_folders)):
        python = shell_word(sys.executable)
        yield (
            f"{function.name} cannot import {files[0]} here, because it was not built for "
            f"{local_runtime()} on {local_platform()}. To run the function locally, install a "
            f"second copy of its packages with `uv pip install --python {python} "
            "--target out/local/python -r requirements.txt`, and use out/local as a layer instead "
            'of the build for Lambda. If the app follows "Package dependencies" in '
            "docs/guides/cdk.md, add `-c dependencies=out/local` to this command."
        )
