"""Hatch hooks that take the lab's version and its CDK app from the rest of the repository."""

import re
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

APP = ("app.py", "cdk.json", "shardlane_cdk.py", "stacks", "functions", "layers/dependencies")


class OneVersion(MetadataHookInterface):
    """Sets the lab's version and its shardlane dependency to ``shardlane.__version__``.

    Hatch does not call this hook in a source distribution, whose PKG-INFO has both values.
    """

    def update(self, metadata: dict[str, Any]) -> None:
        package = Path(self.root).parent / "layers/shardlane/python/shardlane/__init__.py"
        (version,) = re.findall(r'^__version__ = "(.+)"', package.read_text("utf-8"), re.MULTILINE)
        metadata["version"] = version
        metadata["dependencies"] = [f"shardlane=={version}", *self.config["dependencies"]]


class BundledApp(BuildHookInterface):
    """Adds the measurement app, unless a source distribution already contains it.

    An editable installation uses the clone instead.
    """

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable" and not Path(self.root, "shardlane_lab/_app").is_dir():
            for name in APP:
                source = Path(self.root).parent / name
                build_data["force_include"][str(source)] = f"shardlane_lab/_app/{name}"
