from __future__ import annotations

import subprocess
import sys
from importlib.metadata import version

import pytest

import shardlane

PUBLIC = {
    "Backoff",
    "BadEvent",
    "BadRecord",
    "Drop",
    "FailurePolicy",
    "HandlerTimeout",
    "KeyedBatchProcessor",
    "Outage",
    "Park",
    "PartialFailure",
    "ParkingError",
    "ParkingLot",
    "Record",
    "SettingsError",
    "ShardlaneError",
    "StoreUnavailable",
    "failure_policy",
    "is_redrive",
}


def test_the_package_exports_exactly_the_expected_names() -> None:
    assert set(shardlane.__all__) == PUBLIC | {"PARTITION_KEY_HEADER"}
    assert set(dir(shardlane)) >= PUBLIC
    for name in PUBLIC:
        assert getattr(shardlane, name).__name__ == name


def test_the_version_is_that_of_the_installed_package() -> None:
    assert shardlane.__version__ == version("shardlane")


def test_an_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Recordd'"):
        shardlane.Recordd  # noqa: B018


@pytest.mark.parametrize(
    ("code", "absent"),
    [
        ("import shardlane", ("aws_lambda_powertools", "asyncio", "boto3")),
        ("from shardlane import Record", ("aws_lambda_powertools", "boto3")),
        (
            "from shardlane import KeyedBatchProcessor, FailurePolicy; "
            "KeyedBatchProcessor(on_failure=FailurePolicy.stop())",
            ("boto3", "botocore.session", "pydantic", "aws_lambda_powertools.utilities.parser"),
        ),
    ],
)
def test_a_cold_start_imports_only_what_is_used(code: str, absent: tuple[str, ...]) -> None:
    check = f"{code}\nimport sys\nprint([name for name in {absent!r} if name in sys.modules])"
    result = subprocess.run(
        [sys.executable, "-c", check], capture_output=True, text=True, check=True
    )
    assert result.stdout.strip() == "[]"
