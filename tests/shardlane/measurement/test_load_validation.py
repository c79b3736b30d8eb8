import pytest

from shardlane import SettingsError
from shardlane.measurement.load import load_plan


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"senders": 0}, "senders must be an integer from 1 to 64, got 0"),
        ({"senders": True}, "senders must be an integer"),
        ({"distribution": "normal"}, "one of 'turns', 'uniform', 'zipf', got 'normal'"),
        ({"keys": 0}, "keys must be an integer of at least 1"),
        ({"seconds": float("inf")}, "seconds must be a finite number"),
        ({"rate_per_s": float("nan")}, "rate_per_s must be a number"),
        ({"hot_key_share": 2}, "hot_key_share must be a number from 0 to 1"),
        ({"record_bytes": "1"}, "record_bytes must be an integer"),
        ({"steps": [1]}, "steps must be a list of"),
        ({"bursts": [[1, 0.5]]}, r"value of bursts\[0\] must be an integer"),
        ({"poison": [[-1, 0]]}, r"time of poison\[0\] must be a number"),
    ],
)
def test_an_invalid_plan_is_rejected(values, message):
    with pytest.raises(SettingsError, match=message):
        load_plan({"seconds": 1, "rate_per_s": 1} | values)
