"""The consumer of the verification."""

import json
import runpy
import tempfile
from pathlib import Path

from tests.support.entries import Context, entry, reported

HANDLER = Path(__file__).parents[2] / "functions/verification/handler.py"


def test_an_outage_causes_one_retry_however_late_its_record_arrives(monkeypatch, tmp_path):
    monkeypatch.setenv("LABEL", "Late")
    monkeypatch.setenv("FAILURE_POLICY", "stop")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    function = runpy.run_path(str(HANDLER))["lambda_handler"]
    context = Context(900_000)

    def deliver(*faults):
        payloads = [{"seq": n, "faults": x, "outage_until_ms": 0} for n, x in enumerate(faults)]
        entries = [entry(x["seq"], "key", json.dumps(x).encode()) for x in payloads]
        return reported(function({"Records": entries}, context))

    assert [deliver({}, {"Late": "outage"}) for _ in range(2)] == [1, None]
