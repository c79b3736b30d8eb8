"""Keeps ``--lf`` correct for a test that runs a folder's tests in another pytest.

Such a test has the ID ``FOLDER::NAME``. The cache records a failure under its own ID and under that
one, so ``--lf`` finds it whether the folder runs alone or as one test. If the other pytest ends
early, all tests that it had selected count as failed. A failure is forgotten once its test passes
or no longer exists.
"""

import json
from contextlib import contextmanager

import pytest

_KEY = "cache/lastfailed"
_STARTED_KEY = "function/started"
"""The file that a folder's process is collecting, and afterwards the tests that it has selected."""
_PROPERTY = "last_failures"
_COLLECTED = "function_collected"


def _inside(folder_test, test_ids):
    folder = folder_test.partition("::")[0]
    return {test_id for test_id in test_ids if test_id.startswith(f"{folder}/")}


@contextmanager
def separate_cache(item, has_finished):
    """Yields the options for a cache with the folder's last failures, and reports the new ones.

    In a shared cache, the processes would overwrite each other's failures.
    """
    cache = getattr(item.config, "cache", None)
    if cache is None:
        yield ["-p", "no:cacheprovider"]
        return
    failed = _inside(item.nodeid, cache.get(_KEY, {}))
    folder = cache.mkdir(f"function-{item.path.name}")
    for key, value in {_KEY: dict.fromkeys(failed, True), _STARTED_KEY: []}.items():
        file = folder / "v" / key
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(value), "utf-8")
    yield ["-o", f"cache_dir={folder}", *(["--lf"] if failed and item.config.option.lf else [])]
    files = (folder / "v" / key for key in ([_KEY] if has_finished() else [_KEY, _STARTED_KEY]))
    failures = [test_id for file in files for test_id in json.loads(file.read_bytes())]
    item.user_properties.append((_PROPERTY, failures))


class LastFailures:
    """A plugin that merges the folders' failures into the cache, after pytest has written it.

    ``folder_tests`` has the ID of each folder's test. ``running_here`` is the one whose folder this
    process runs directly, or ``None``.
    """

    def __init__(self, config, folder_tests, running_here):
        self._config = config
        self._folder_tests = folder_tests
        self._running_here = running_here
        self._reported = {}
        self._ran = set()
        self._collected = set()
        """The IDs of the completely collected files and of the tests, deselected or not."""

    def pytest_collectstart(self, collector):
        if isinstance(collector, pytest.File):
            self._record_start([collector])

    def pytest_collectreport(self, report):
        if self._running_here and report.passed:
            tests = [node for node in report.result if not isinstance(node, pytest.File)]
            self._collected.update(each.nodeid for each in [report, *tests])

    def pytest_collection_finish(self, session):
        self._record_start(session.items)

    def pytest_runtest_logreport(self, report):
        if report.when == "call" or not report.passed:
            self._ran.add(report.nodeid)
        if (failures := dict(report.user_properties).get(_PROPERTY)) is not None:
            self._reported[report.nodeid] = failures

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        """Takes over what a worker has collected, because xdist's controller collects nothing."""
        self._collected.update(getattr(node, "workeroutput", {}).get(_COLLECTED, ()))

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, exitstatus):
        config = self._config
        if hasattr(config, "workeroutput"):
            config.workeroutput[_COLLECTED] = list(self._collected)
            return
        saved = set(config.cache.get(_KEY, {}))
        failed = saved.copy()
        has_no_tests = exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
        if self._running_here and (self._ran or has_no_tests) and not config.option.collectonly:
            removed = filter(self._is_removed, _inside(self._running_here, saved))
            failed -= {self._running_here, *removed}
        for test, failures in self._reported.items():
            failed = (failed - _inside(test, failed)) | _inside(test, failures)
        failed |= {test for test in self._folder_tests if _inside(test, failed)}
        if failed != saved:
            config.cache.set(_KEY, dict.fromkeys(sorted(failed), True))

    def _record_start(self, nodes):
        if self._running_here and not hasattr(self._config, "workeroutput"):
            self._config.cache.set(_STARTED_KEY, [node.nodeid for node in nodes])

    def _is_removed(self, test_id):
        """Returns whether the test's file is gone, or was collected without the test."""
        file = test_id.partition("::")[0]
        if test_id in self._collected or test_id in self._ran:
            return False
        return file in self._collected or not (self._config.rootpath / file).exists()
