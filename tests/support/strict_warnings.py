"""A pytest plugin that makes a warning an error while a test of ``STRICT_FOLDERS`` runs.

The other folders can contain the owner's tests, in which a library's warning must not fail a
handler. For the unedited app, ``.ci/run`` sets ``STRICT_WARNINGS``, which extends the rule to every
folder and to imports. The filters of ``pyproject.toml``, ``-W`` and markers take precedence.

``pyproject.toml`` loads the plugin, because it must run before any ``conftest.py``.
"""

import gc
import os

import pytest

STRICT_FOLDERS = tuple(
    f"tests/{name}/" for name in ("bench", "cli", "e2e", "lab", "shardlane", "support", "tools")
)


def _is_strict(item):
    return item is not None and item.nodeid.startswith(STRICT_FOLDERS)


# With `tryfirst`, these two wrappers enclose those in which pytest applies the filters.
@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_load_initial_conftests(early_config):
    if os.environ.get("STRICT_WARNINGS"):
        early_config.getini("filterwarnings").insert(0, "error")
    return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item):
    if not _is_strict(item):
        return (yield)
    filters = item.config.getini("filterwarnings")
    filters.insert(0, "error")
    try:
        return (yield)
    finally:
        del filters[0]


@pytest.hookimpl(wrapper=True, specname="pytest_runtest_protocol")
def pytest_runtest_protocol_garbage(item, nextitem):
    """Finalizes unclosed files and sockets before their warnings could fail a strict test."""
    result = yield
    if _is_strict(nextitem) and not _is_strict(item):
        gc.collect()
    return result
