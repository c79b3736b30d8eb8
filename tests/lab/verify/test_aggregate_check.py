"""Judges the verification's function and aggregate behind correct and planted fan-out mappings."""

import base64
import json
import runpy
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
from aws_kinesis_agg.deaggregator import deaggregate_records

from shardlane_lab.aws import batches, mapping
from shardlane_lab.verify.aggregate import AGGREGATE_KEY, PARTS, build_aggregate
from shardlane_lab.verify.evidence import Evidence
from shardlane_lab.verify.plan import STOP_FAN_OUT, STOP_RETRIES, Plan
from shardlane_lab.verify.report import FAILED, NOT_CHECKED, PASSED, report, statuses
from tests.lab.verify.runs import resume_at_last_part
from tests.support.entries import entry

HANDLER = Path(__file__).parents[3] / "functions/verification/handler.py"


@pytest.fixture
def judge(kinesis_mapping, monkeypatch, tmp_path, capfd):
    """Delivers the aggregate, and returns the check's status and the report."""
    monkeypatch.setenv("LABEL", STOP_FAN_OUT)
    monkeypatch.setenv("FAILURE_POLICY", "stop")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def run(**options):
        function = runpy.run_path(str(HANDLER))["lambda_handler"]
        defaults = {"source": "efo", "maximum_retry_attempts": STOP_RETRIES, "timeout_s": 900}
        trial = kinesis_mapping(function, **defaults | options)
        trial.put(build_aggregate(), AGGREGATE_KEY)
        trial.settle()
        evidence = Evidence(on_aws=False, plan=Plan(), finished={"aggregate"})
        evidence.lines[STOP_FAN_OUT] = capfd.readouterr().out.splitlines()
        return statuses(evidence)["aggregate"], " ".join(report("", evidence, [], "").split())

    return run


def test_the_library_of_aws_unpacks_the_aggregate():
    parts = [x["kinesis"] for x in deaggregate_records([entry(1, "outer", build_aggregate())])]
    assert [json.loads(base64.b64decode(part["data"]))["seq"] for part in parts] == list(PARTS)
    assert {part["partitionKey"] for part in parts} == {AGGREGATE_KEY}


def test_report_says_what_the_mapping_did(judge):
    status, text = judge()
    assert status == PASSED, text
    assert "part 140 failed in parts 100 to 199, and the retry resumed at part 100" in text
    assert "unpacked and split; entries per delivery: 100, 100, 50, 50, 50" in text
    assert "kinesis.partitionKey, kinesis.sequenceNumber;" in text
    assert "fields that differ within a batch: kinesis.data;" in text
    assert ":ACCOUNT:stream/orders/consumer/function:" in text


def test_mapping_that_resumes_at_the_last_part_fails(judge, monkeypatch):
    monkeypatch.setattr(mapping, "handled_count", resume_at_last_part)
    status, text = judge()
    assert status == FAILED
    assert "191 of 250 parts" in text
    assert "the retry resumed at part 199" in text


def test_mapping_that_skips_parts_instead_of_retrying_fails(judge):
    status, text = judge(maximum_retry_attempts=0, bisect_batch_on_function_error=False)
    assert status == FAILED
    assert "no retry occurred" in text


@pytest.mark.parametrize(
    ("change", "finding"),
    [
        (lambda parts: parts[:100], "failed: No part is lost"),
        (lambda parts: parts[100:] + parts[:100], "failed: The parts stay in order"),
    ],
    ids=["only the first batch", "the first batch last"],
)
def test_mapping_that_unpacks_wrongly_fails(judge, monkeypatch, change, finding):
    unpack = batches.unpack
    monkeypatch.setattr(batches, "unpack", lambda data: change(unpack(data)))
    status, text = judge()
    assert status == FAILED
    assert finding in text


def test_run_without_a_retry_is_not_checked(judge, monkeypatch):
    monkeypatch.setenv("LABEL", "Healthy")
    status, text = judge()
    assert status == NOT_CHECKED
    assert "no retry occurred" in text


@pytest.mark.parametrize(
    ("options", "observed"),
    [
        ({"source": "standard"}, "(not unpacked and not split"),
        ({"batch_size": 250, "bisect_batch_on_function_error": False}, "(unpacked and not split"),
        ({"batch_size": 60}, "the retry resumed at part 120"),
    ],
)
def test_other_batches_pass(judge, options, observed):
    status, text = judge(**options)
    assert status == PASSED, text
    assert observed in text


def test_parts_with_sub_sequence_numbers_pass(judge, monkeypatch):
    payload = batches._build_payload
    monkeypatch.setattr(
        batches, "_build_payload", lambda x: payload(x) | {"subSequenceNumber": x.index}
    )
    status, text = judge()
    assert status == PASSED, text
    assert "differ within a batch: kinesis.data, kinesis.subSequenceNumber;" in text


def test_parts_with_their_own_sequence_numbers_pass(judge, monkeypatch):
    def renumber(record, hash_keys):
        first, parts = int(record.sequence_number), batches.unpack_aggregate(record)
        return [replace(part, sequence_number=str(first + part.index)) for part in parts]

    monkeypatch.setattr(mapping, "unpack_aggregate", renumber)
    status, text = judge()
    assert status == PASSED, text
    assert "the retry resumed at part 140" in text
