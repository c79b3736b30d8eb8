"""What several suites share: one synthesized app a session."""

from __future__ import annotations

import os
import signal
import threading
from functools import cache
from pathlib import Path

import botocore.session
import pytest
from hypothesis import settings

from tests.stacks.cloud_assembly import synthesized_once

# A shell ignores Ctrl-C for what it starts in the background, and that is inherited; some tests
# stop a run with it.
if threading.current_thread() is threading.main_thread():
    signal.signal(signal.SIGINT, signal.default_int_handler)

# An exported endpoint would take precedence over moto and the local services.
os.environ.pop("AWS_ENDPOINT_URL", None)

# Each session of boto3 reads the SDK's data anew, for 0.3 s of CPU, and hundreds of tests make one.
botocore.session.create_loader = cache(botocore.session.create_loader)

# The CDK looks over the templates of every process anew, for 7 s of CPU; tests/stacks/test_synth.py
# asks it to, once.
os.environ["CDK_VALIDATION"] = "false"

# The suite tries the same examples every time, so that a change is judged by itself; `make soak`
# draws new ones.
settings.register_profile("suite", derandomize=True, deadline=None)
EXAMPLES = int(os.environ.get("HYPOTHESIS_EXAMPLES", "2000"))
settings.register_profile("soak", max_examples=EXAMPLES, deadline=None)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "suite"))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Modules with slow tests come first: they mostly wait, and the others are done meanwhile."""
    slow = {item.path for item in items if item.get_closest_marker("slow")}
    items.sort(key=lambda item: item.path not in slow)


@pytest.fixture(scope="session")
def assembly(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The app as it is deployed, except that the dependencies layer is not filled: that needs the
    network. Functions find Powertools in the environment of the tests instead."""
    return synthesized_once(tmp_path_factory)
