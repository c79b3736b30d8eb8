"""Keeps ``--lf`` correct for a test that runs a folder's tests in another pytest.

Such a test has the ID ``FOLDER::NAME``. The cache records a failure under its own ID and under that
one, so ``--lf`` finds it whether the folder runs alone or as one test.
"""

import json
from contextlib import contextmanager

import pytest

_KEY = "cache/lastfailed"
_PROPERTY = "last_failures"


def _inside(folder_test, test_ids):
    folder = folder_test.partition("::")[0]
    return {test_id for test_id in test_ids if test_id.startswith(f"{folder}/")}


@contextmanager
def separate_cache(item, has_finished):
    """Yields the options for a cache with the folder's last failures, and reports the new ones.

    In a shared cache, the processes would overwrite each other's failures. A process that has not
    finished has recorded nothing, so ``--lf`` then repeats the whole folder.
    """
    cache = getattr(item.config, "cache", None)
    if cache is None:
        yield ["-p", "no:cacheprovider"]
        return
    failed = _inside(item.nodeid, cache.get(_KEY, {}))
    folder = cache.mkdir(f"function-{item.path.name}")
    file = folder / "v" / _KEY
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(dict.fromkeys(failed, True)), "utf-8")
    yield ["-o", f"cache_dir={folder}", *(["--lf"] if failed and item.config.option.lf else [])]
    failures = list(json.loads(file.read_bytes())) if has_finished() else []
    item.user_properties.append((_PROPERTY, failures))


class LastFailures:
    """A plugin that merges the folders' failures into the cache, after pytest has written it.

    ``folder_tests`` has the ID of each folder's test. ``running_here`` is the one whose folder this
    process runs directly, or ``None``.
    """

    def __init__(self, folder_tests, running_here):
        self._folder_tests = folder_tests
        self._running_here = running_here
        self._reported = {}

    def pytest_runtest_logreport(self, report):
        if (failures := dict(report.user_properties).get(_PROPERTY)) is not None:
            self._reported[report.nodeid] = failures

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, session):
        cache = session.config.cache
        saved = set(cache.get(_KEY, {}))
        failed = saved - {self._running_here}
        for test, failures in self._reported.items():
            failed = (failed - _inside(test, failed)) | _inside(test, failures)
        failed |= {test for test in self._folder_tests if _inside(test, failed)}
        if failed != saved:
            cache.set(_KEY, dict.fromkeys(sorted(failed), True))
