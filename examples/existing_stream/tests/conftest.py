"""Sets the variables that `KeyedConsumer` provides. Tests keep the parking table in memory."""

import os

import pytest

from shardlane.testing import without_tables

os.environ |= {"FAILURE_POLICY": "park", "PARKING_TABLE": "any", "PARKING_CONSUMER": "billing"}


@pytest.fixture(autouse=True)
def parking_in_memory():
    with without_tables():
        yield
