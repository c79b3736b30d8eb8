"""Locates the measurement CDK app, so that experiments run without a clone of the repository."""

from __future__ import annotations

from pathlib import Path

_PACKAGE = Path(__file__).resolve().parents[1]


def bundled_app() -> Path:
    """The copy of the app in the installed wheel, or the clone of an editable installation."""
    packaged_app = _PACKAGE / "_app"
    return packaged_app if packaged_app.is_dir() else _PACKAGE.parents[1]


def is_measurement_app(folder: Path) -> bool:
    """Whether ``folder`` is a copy of the measurement app, such as a clone of the repository."""
    return (folder / "cdk.json").is_file() and (folder / "stacks" / "settings.py").is_file()
