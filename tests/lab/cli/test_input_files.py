"""Experiment, price and run files as users save them, including invalid and oversized ones."""

import json
from dataclasses import replace

import pytest
from markdown_it import MarkdownIt

from shardlane_cli.common.text import printable
from shardlane_lab.cli.experiments import play
from shardlane_lab.cli.main import main
from shardlane_lab.experiment import file as experiment_file
from shardlane_lab.experiment import shipped
from shardlane_lab.experiment.record import Journal, Run, read_run, write_run
from shardlane_lab.experiment.virtual import SimulatedRun
from shardlane_lab.experiment.volume import check_volume
from shardlane_lab.predict.prices import Price, read_prices
from tests.lab.report.samples_by_hand import POLLER, record, sample
from tests.lab.report.seeded_run import seeded_run

EXPERIMENT = """name = "x"
title = "Größe"
seconds = 600
consumers = [{ kind = "boto3-get-records" }]
load.rate_per_s = 1000
"""
PRICES = """[regions.here]
as_of = "2026-01-02"
prices.shard_hour = { usd = 2, as_of = "2025-05-06", source = "Übersicht" }
"""


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_windows_files_give_the_same_result(tmp_path, encoding):
    write_run(tmp_path, seeded_run(seconds=5, library=True))
    clean = read_run(tmp_path)
    files = {path.name: path.read_text("utf-8") for path in tmp_path.iterdir()}
    for name, text in (files | {"x.toml": EXPERIMENT, "prices.toml": PRICES}).items():
        (tmp_path / name).write_text(text, encoding, newline="\r\n")
    assert read_run(tmp_path) == clean
    assert experiment_file.load(tmp_path / "x.toml").title == "Größe"
    item = read_prices("here", tmp_path / "prices.toml").item("shard_hour", 1)
    assert item.price == Price(2, "2025-05-06", "Übersicht")


@pytest.mark.parametrize(
    ("extra", "seconds", "message"),
    [
        ("[[", 600, "x.toml:6: invalid TOML"),
        pytest.param(f"a = {'[' * 2000}{']' * 2000}", 600, "nested more than 100", id="deep"),
        ("", 86_400, "86,400,000 samples (records × consumers), but the limit is 5,000,000"),
        ("variants = [{name = 'a'}, {name = 'b'}]", 3000, "6,000,000 samples"),
        ("load.record_bytes = 1048576", 10, "10,000 MiB of payloads"),
        ("shards = 100\nload.steps = [{at_s = 0, rate_per_s = 1}]", 86_400, "GetRecords calls"),
        ("outages = [{at_s = 0, seconds = 86400}]", 700, "--seconds 700 is not a valid"),
    ],
)
@pytest.mark.usefixtures("without_collector")
def test_an_experiment_is_rejected_before_it_starts(tmp_path, capsys, extra, seconds, message):
    (tmp_path / "x.toml").write_text(EXPERIMENT + extra, "utf-8")
    options = ["--target=simulated", f"--seconds={seconds}", f"--out={tmp_path / 'out'}"]
    assert main(["run", str(tmp_path / "x.toml"), *options]) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("name", shipped())
def test_built_in_experiments_are_counted_exactly_and_can_run_for_an_hour(name):
    runs = experiment_file.load_runs(shipped()[name]).values()
    assert [run.record_count for run in runs] == [len(run.plan().planned()) for run in runs]
    check_volume(name, [run.shortened(3600) for run in runs], on_aws=False)


@pytest.mark.parametrize(
    ("file", "field", "value"),
    [
        ("samples", "sent_ms", None),
        ("samples", "sent_ms", "soon"),
        ("samples", "recv_ms", 1e300),
        ("samples", "label", []),
        ("metrics", "count", 0),
        ("metrics", "minute", 10**12),
        ("metrics", "sum", "nan"),
        ("gauges", "lag_ms", None),
    ],
)
def test_an_invalid_value_is_reported_with_file_and_line(tmp_path, capsys, file, field, value):
    write_run(tmp_path, seeded_run(seconds=5, library=True))
    path = tmp_path / f"{file}.jsonl"
    first = path.read_text("utf-8").splitlines()[0]
    path.write_text(f"{first}\n{json.dumps(json.loads(first) | {field: value})}\n", "utf-8")
    assert main(["report", str(tmp_path)]) == 2
    assert f"{path}:2: {field}: must be" in capsys.readouterr().err


def test_titles_and_labels_stay_text(tmp_path, capsys):
    text = "<b>B</b> [/oops] [a](b) *c* _d_ `e` a|b &amp; :smile: \x1b[31m\x9b\n# f\\"
    run = record(replace(POLLER, label=text), title=text)
    write_run(tmp_path, Run(run, [sample(0, label=text)], []))
    printed = []
    for options in ([], ["--markdown"], ["--json"]):
        assert main(["report", str(tmp_path), *options]) == 0
        printed.append(capsys.readouterr().out)
        assert printed[-1].replace("\n", "").isprintable()
    assert f"\n{printable(text)} " in printed[0]
    tokens = MarkdownIt().enable("table").parse(printed[1])
    rendered = {each.content for token in tokens for each in token.children or ()}
    assert {printable(text), f"{run.name}: {printable(text)}"} <= rendered
    assert json.loads(printed[2])["runs"][0]["record"]["title"] == text


def test_a_second_run_in_a_folder_does_not_inherit_gauges(tmp_path):
    write_run(tmp_path, seeded_run(seconds=5, library=True))
    write_run(tmp_path, seeded_run(seconds=5))
    assert read_run(tmp_path).gauges == []


def test_a_poller_without_any_pause_does_not_stop_virtual_time(tmp_path):
    """The outage exhausts the retry quota, after which a throttled call fails immediately."""
    experiment = experiment_file.Experiment(
        name="x",
        title="x",
        seconds=140,
        load={"rate_per_s": 0.1},
        consumers=[{"kind": "boto3-get-records", "interval_ms": 0}],
        outages=[{"at_s": 0, "seconds": 135}],
        service={"delays": "none"},
    )
    run = play(Journal(tmp_path), experiment, SimulatedRun)
    assert run.record.complete
    assert run.record.consumers[0].surfaced_throttles > 100
