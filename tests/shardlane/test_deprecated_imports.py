import sys

import pytest

import shardlane
from shardlane import FailurePolicy, settings
from shardlane.measurement import latency, load


@pytest.mark.parametrize(
    ("module", "name", "expected"),
    [
        ("shardlane.load", "LoadPlan", load.LoadPlan),
        ("shardlane.latency", "samples_in_text", latency.samples_in_text),
        ("shardlane.policy", "failure_policy", shardlane.failure_policy),
    ],
)
def test_an_old_import_works_and_warns_at_the_users_line(module, name, expected, monkeypatch):
    for old in ("shardlane.load", "shardlane.latency"):
        monkeypatch.delitem(sys.modules, old, raising=False)
    namespace = {"__name__": "handler"}
    with pytest.warns(DeprecationWarning, match=r"is deprecated; use shardlane\.") as caught:
        exec(compile(f"from {module} import {name}", "handler.py", "exec"), namespace)
    assert namespace[name] is expected
    assert caught[0].filename == "handler.py"


def test_the_old_failure_policy_defaults_to_stop_and_returns_one_policy():
    environ = {"PARKING_TABLE": "parking", "PARKING_CONSUMER": "billing", "PARKING_BUCKET": "old"}
    with pytest.deprecated_call():
        assert settings.failure_policy(environ) == FailurePolicy.stop()
    with pytest.deprecated_call():
        assert (
            settings.failure_policy(environ | {"FAILURE_POLICY": "park"}).lot.consumer == "billing"
        )
