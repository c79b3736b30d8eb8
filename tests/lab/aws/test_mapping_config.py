"""Ranges and defaults of a mapping's parameters. Source: ``CreateEventSourceMapping``, Lambda API
reference, and "Lambda parameters for Amazon Kinesis Data Streams event source mappings"."""

from __future__ import annotations

from typing import Any

import pytest

from shardlane_lab.aws.mapping_config import mapping_config
from shardlane_lab.errors import MappingError


@pytest.mark.parametrize(
    ("name", "field", "lowest", "highest"),
    [
        ("BatchSize", "batch_size", 1, 10_000),
        ("MaximumBatchingWindowInSeconds", "maximum_batching_window_s", 0, 300),
        ("ParallelizationFactor", "parallelization_factor", 1, 10),
        ("MaximumRetryAttempts", "maximum_retry_attempts", -1, 10_000),
        ("TumblingWindowInSeconds", "tumbling_window_s", 0, 900),
    ],
)
def test_a_range_includes_its_ends_and_nothing_beyond(
    name: str, field: str, lowest: int, highest: int
) -> None:
    for value in (lowest, highest):
        config = mapping_config({"StartingPosition": "LATEST", name: value})
        assert getattr(config, field) == value
    for value in (lowest - 1, highest + 1):
        with pytest.raises(MappingError) as caught:
            mapping_config({"StartingPosition": "LATEST", name: value})
        assert (
            str(caught.value)
            == f"{name} must be an integer from {lowest} to {highest}, got {value}"
        )


@pytest.mark.parametrize("age_s", [-1, 60, 604_800])
def test_a_maximum_age_is_infinite_or_a_minute_to_a_week(age_s: int) -> None:
    values = {"StartingPosition": "LATEST", "MaximumRecordAgeInSeconds": age_s}
    assert mapping_config(values).maximum_record_age_s == age_s


@pytest.mark.parametrize("age_s", [-2, 0, 59, 604_801])
def test_a_maximum_age_between_them_is_refused(age_s: int) -> None:
    values = {"StartingPosition": "LATEST", "MaximumRecordAgeInSeconds": age_s}
    with pytest.raises(
        MappingError, match=r"must be -1 \(infinite\) or an integer from 60 to 604800"
    ):
        mapping_config(values)


@pytest.mark.parametrize(
    ("properties", "said"),
    [
        ({}, "StartingPosition is missing"),
        ({"StartingPosition": "NEWEST"}, "StartingPosition must be one of TRIM_HORIZON"),
        ({"StartingPosition": "AT_TIMESTAMP"}, "StartingPositionTimestamp is required when"),
        (
            {"StartingPosition": "LATEST", "StartingPositionTimestamp": 1.0},
            "StartingPositionTimestamp is required when",
        ),
        (
            {"StartingPosition": "LATEST", "BatchSize": "100"},
            "BatchSize must be an integer from 1 to 10000, got '100'",
        ),
        (
            {"StartingPosition": "LATEST", "FunctionResponseTypes": ["ReportItems"]},
            "FunctionResponseTypes must be ReportBatchItemFailures, got ['ReportItems']",
        ),
        (
            {"StartingPosition": "LATEST", "ProvisionedPollerConfig": {}},
            "ProvisionedPollerConfig: not supported for a Kinesis mapping",
        ),
        (
            {
                "StartingPosition": "LATEST",
                "FilterCriteria": {"Filters": [{"Pattern": "{}"}] * 6},
            },
            "FilterCriteria must have at most 5 patterns, got 6",
        ),
    ],
)
def test_invalid_mapping_property_is_rejected_with_the_allowed_values(
    properties: dict[str, Any], said: str
) -> None:
    with pytest.raises(MappingError) as caught:
        mapping_config(properties)
    assert said in str(caught.value)
