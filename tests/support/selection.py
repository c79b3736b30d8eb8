"""A pytest plugin that decides which tests are left to ``make test-long``.

These are the tests with a ``long`` marker, and those that ``tests/slow.toml`` lists. The listed
ones also get the marker ``slow``, by which CI selects them for the newest Python version.
"""

from __future__ import annotations

import math
import tomllib
from collections import Counter, defaultdict
from pathlib import Path
from statistics import fmean
from zlib import crc32

import pytest

SLOW_TESTS = tomllib.loads((Path(__file__).parents[1] / "slow.toml").read_text("utf-8"))
CASES_PER_SAMPLE = 7


def sample(case_ids: list[str]) -> set[str]:
    """Return a seventh of each test's cases, rounded up.

    Each choice is the case whose parameter values the module's sample has used least, so that
    sources, policies and hosts take turns. A checksum breaks ties, because the order of the cases
    would favor the same value in every module.
    """
    tests = defaultdict(dict)
    for case_id in case_ids:
        test, _, values = case_id.removesuffix("]").partition("[")
        tests[test][case_id] = values.split("-")

    kept, uses_by_module = set(), defaultdict(Counter)
    for test, cases in tests.items():
        uses = uses_by_module[test.partition("::")[0]]
        for _ in range(math.ceil(len(cases) / CASES_PER_SAMPLE)):
            *_, chosen = min(
                (fmean(uses[value] for value in values), crc32(case_id.encode()), case_id)
                for case_id, values in cases.items()
            )
            uses.update(cases.pop(chosen))
            kept.add(chosen)
    return kept


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare ``make test`` the import of a module whose tests are all long."""
    if config.getoption("markexpr") != "not long" or not collection_path.match("test_*.py"):
        return None
    is_moved = any(
        collection_path.is_relative_to(config.rootpath / entry) for entry in SLOW_TESTS["moved"]
    )
    is_marked = "\npytestmark = pytest.mark.long(" in collection_path.read_text("utf-8")
    return is_moved or is_marked or None  # False would override pytest's --ignore.


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the listed tests before ``-m`` selects by marker."""
    moved, sampled = tuple(SLOW_TESTS["moved"]), tuple(SLOW_TESTS["sampled"])
    listed = [
        item
        for item in items
        if item.nodeid.startswith(moved + sampled) and not item.get_closest_marker("long")
    ]
    kept = sample([item.nodeid for item in listed if not item.nodeid.startswith(moved)])
    for item in listed:
        if item.nodeid not in kept:
            item.add_marker(pytest.mark.long("tests/slow.toml lists it"))
            item.add_marker(pytest.mark.slow)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip the long tests unless the command line selects tests.

    Unlike a marker, a skip here gives the summary one line for all of them.
    """
    config = item.config
    names_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    if item.get_closest_marker("long") and not names_paths and not config.getoption("markexpr"):
        pytest.skip("marked `long`: run `make test-long`")
