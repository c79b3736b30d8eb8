"""The lab creates many streams and stream consumers, and reports those that Kinesis rejects."""

import pytest

from shardlane_lab.aws.mapping import create_stream, register_consumer
from shardlane_lab.cli.main import main
from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.errors import ServiceError
from shardlane_lab.kinesis.limits import Delays
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.virtual_time import run_virtual, wall_ms
from tests.lab.aws.synthesized_app import SynthesizedApp, attribute, consumer, stream


@pytest.mark.parametrize("delays", [Delays.none(), Delays.measured()], ids=["none", "measured"])
def test_setup_waits_for_the_call_rate_but_not_for_a_quota(delays):
    async def set_up():
        kinesis = InProcessKinesis(Kinesis(delays=delays), wall_ms)
        arns = [await create_stream(kinesis, f"s{n}", retention_hours=48) for n in range(20)]
        arns += [await register_consumer(kinesis, arns[0], f"c{n}") for n in range(20)]
        with pytest.raises(ServiceError, match="limit of 20 registered consumers"):
            await register_consumer(kinesis, arns[0], "c20")
        return arns

    assert len(set(run_virtual(set_up()))) == 40


@pytest.mark.long("it runs local services in real time")
@pytest.mark.parametrize(
    ("resources", "message"),
    [
        (
            {f"C{n}": consumer(f"c{n}", attribute("Stream")) for n in range(21)},
            "cannot create the stream consumer 'c20' of 'orders': LimitExceededException: "
            "This request would exceed the limit of 20 registered consumers",
        ),
        ({"Other": stream("a/b")}, "cannot create the stream 'a/b': ValidationException"),
        ({"Other": stream()}, "cannot create the stream 'orders': ResourceInUseException"),
    ],
    ids=["quota", "invalid", "duplicate"],
)
def test_up_names_the_resource_that_kinesis_rejects(tmp_path, capsys, resources, message):
    SynthesizedApp(tmp_path).stack("S", {"Stream": stream(), **resources})
    assert main(["up", "--assembly", str(tmp_path)]) == 2
    assert message in " ".join(capsys.readouterr().err.split())


EXPERIMENT = """
name = "crowd"
title = "Crowd"
seconds = 1
load = {rate_per_s = 1}
consumers = [{kind = "boto3-efo", count = 11}, {kind = "lambda-efo", count = 10}]
"""


@pytest.mark.long("the command imports the modules that draw a report")
def test_simulated_run_reports_too_many_stream_consumers(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "crowd.toml").write_text(EXPERIMENT, encoding="utf-8")
    assert main(["run", "crowd.toml", "--target", "simulated", "--out", "out"]) == 2
    message = "at most 20 enhanced fan-out consumers, got 21"
    assert message in " ".join(capsys.readouterr().err.split())
