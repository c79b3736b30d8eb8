"""Reads the commands and settings that "Deploy a converted function" prints."""

import json
import re

from tests.e2e.docs.blocks import ROOT
from tests.e2e.operations.changed_consumer import section

DEPLOYING = ROOT / "docs/migration/deploying.md"
STEPS, FAILURE = "Deploy with the mapping disabled", "If a deployment fails"


def settings(tool, heading="Settings for each tool"):
    """Returns the code in each cell of the tool's row."""
    (row,) = re.findall(rf"^ *\| {tool} \|.*", section(heading, DEPLOYING), re.M)
    return re.findall("`(.+?)`", row)


def listed_mapping(operator):
    """Returns the function's only mapping."""
    (printed,) = operator.follow("Before you begin", page=DEPLOYING)
    (mapping,) = json.loads(printed)["EventSourceMappings"]
    return mapping


def disable(operator):
    """Follows step 1. A local mapping stops at once, so the wait is omitted."""
    assert operator.follow(STEPS, page=DEPLOYING)[-1] == "Disabled\n"


def state(operator):
    """Returns what the check of step 3 prints."""
    (printed,) = operator.follow(STEPS, 1, DEPLOYING)
    return printed.strip()
