"""Runs pytest from a test."""

import os
import subprocess


def run(command, folder):
    """Runs a command without the variables that would tie its pytest to this one."""
    variables = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PYTEST_", "UPDATE_SNAPSHOTS"))
    }
    variables["PYTEST_DEBUG_TEMPROOT"] = str(folder.parent)
    return subprocess.run(
        command, cwd=folder, env=variables, capture_output=True, text=True, check=False
    )
