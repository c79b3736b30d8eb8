"""The runbook for many parked keys, in a small incident."""

from tests.e2e.operations.runbook import STREAM_AND_TABLE, VARIABLES, rehearse, up, write_handler
from tests.lab.aws.synthesized_app import SynthesizedApp, attribute, function, mapping, ref

LAYER_ARN = "arn:aws:lambda:us-east-1:111122223333:layer:shardlane:1"
"""With a layer outside the app, the function can import the lab's shardlane and Powertools."""


def test_the_runbook_corrects_skips_and_redrives_three_causes(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    resources = STREAM_AND_TABLE | {
        "Billing": function(
            "billing", Environment={"Variables": VARIABLES}, Timeout=30, Layers=[LAYER_ARN]
        ),
        "Mapping": mapping(
            attribute("Stream"),
            ref("Billing"),
            StartingPosition="TRIM_HORIZON",
            FunctionResponseTypes=["ReportBatchItemFailures"],
        ),
    }
    SynthesizedApp(tmp_path).stack("Billing", resources, assets=("code",))
    write_handler(tmp_path / "asset.code/app.py")
    with up(monkeypatch, "--assembly", str(tmp_path)) as services:
        rehearse(services, capsys, parked_keys=9)
