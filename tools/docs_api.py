"""A Griffe extension that removes deprecated arguments from the API reference."""

from __future__ import annotations

from typing import Any

import griffe

DEPRECATED_ARGUMENTS: dict[str, dict[str, tuple[str, ...]]] = {
    "shardlane": {
        "ParkingLot": ("bucket", "max_quarantined"),
        "consumer.Tuning": ("terms", "machine"),
    },
    "stacks": {"constructs.StreamAlarms": ("topic",)},
}


class HideDeprecatedArguments(griffe.Extension):
    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        for path, names in DEPRECATED_ARGUMENTS.get(pkg.name, {}).items():
            parameters = pkg[path].parameters
            for name in names:
                if name in parameters:
                    del parameters[name]
