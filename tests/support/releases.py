"""Provides the source of earlier releases, for tests that run old code against the current code."""

import atexit
import os
import subprocess
import tempfile
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FORMATS = ("1cff22f", "1c19683", "7946ff8", "6ae4556")
"""The releases that introduced a format of the parking table or the lease table."""
RELEASES = (
    *FORMATS,
    "0350137",
    "566388c",
    "a6f8ad0",
    "18a4046",
    "7ec5c93",
    "5782748",
    "03e53dd",
    "b77bba7",
    "f600d43",
    "033b788",
    "830da67",
    "4e41067",
    "1b98504",
    "363e343",
    "b7778ed",
    "c692a12",
    "a956000",
    "f39e875",
    "d680f04",
    "8cd2ec7",
    "5ac8828",
    "509dd33",
    "94c793b",
    "4616edd",
    "ed669f9",
    "c160a49",
    "f83267f",
    "2110166",
    "56ef936",
    "3b5e0bc",
    "3f0caed",
)


def checkout(release):
    """Returns a folder with the files of ``release``, extracted from the Git history."""
    if os.environ.get("WITHOUT_GIT_HISTORY"):
        pytest.fail("`make test` must not need the Git history: mark this test as `long`")
    return Path(_extracted(release).name)


@cache
def _extracted(release):
    archive = subprocess.run(
        ["git", "archive", release], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode != 0:
        pytest.skip(f"release {release} is not in this clone: run `git fetch --unshallow`")
    folder = tempfile.TemporaryDirectory(prefix=f"shardlane-{release}-")
    atexit.register(folder.cleanup)
    subprocess.run(["tar", "-x", "-C", folder.name], input=archive.stdout, check=True)
    return folder
