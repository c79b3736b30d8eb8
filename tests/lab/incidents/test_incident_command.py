import json
import threading
from dataclasses import replace

import pytest

from shardlane_lab.cli.main import main
from shardlane_lab.incidents import scenarios
from shardlane_lab.incidents.play import CONSUMERS
from shardlane_lab.incidents.simulation import Simulation
from shardlane_lab.incidents.struggling import SINK_INCIDENTS

pytestmark = pytest.mark.long("it simulates whole incidents")


def test_incident_is_simulated_for_all_three_consumers(monkeypatch, tmp_path, capsys):
    monkeypatch.setitem(scenarios.INCIDENTS, "tenant-down", scenarios.tenant_down(40))
    assert main(["poison", "--incident", "tenant-down", "--out", str(tmp_path)]) == 0
    assert "Powertools + bisect" in capsys.readouterr().out
    results = json.loads((tmp_path / "incidents.json").read_text())["incidents"]["tenant-down"]
    ours, retrying, bisecting = results.values()
    assert ours["healthy_wait_s"] < 3
    assert retrying["healthy_wait_s"] > 35
    assert retrying["duplicates"] > 0
    assert bisecting["unhandled"] == bisecting["discarded"] > 0
    assert bisecting["out_of_order"] > 0


def test_sink_incident_is_simulated_for_several_kinds_of_handler(monkeypatch, tmp_path, capsys):
    short = replace(SINK_INCIDENTS["rate-limit"], traffic_s=25, burst=100)
    monkeypatch.setitem(SINK_INCIDENTS, "rate-limit", short)
    assert main(["poison", "--incident", "rate-limit", "--markdown", "--out", str(tmp_path)]) == 0
    assert "shardlane, workers=16" in capsys.readouterr().out
    results = json.loads((tmp_path / "incidents.json").read_text())["sinks"]["rate-limit"]
    *ours, theirs = results.values()
    assert [each["out_of_order"] for each in ours] == [0, 0, 0]
    assert theirs["out_of_order"] > 0
    assert all(each["sent"] > 0 and each["records"] == 450 for each in results.values())


def test_an_incident_can_have_several_shards(monkeypatch, tmp_path, capsys):
    monkeypatch.setitem(scenarios.INCIDENTS, "tenant-down", scenarios.tenant_down(20))
    options = ["--incident", "tenant-down", "--shards", "4", "--out", str(tmp_path)]
    assert main(["poison", *options]) == 0
    assert "4 shards" in capsys.readouterr().out
    results = json.loads((tmp_path / "incidents.json").read_text())["incidents"]["tenant-down"]
    ours, _, bisecting = results.values()
    assert (ours["unhandled"], ours["out_of_order"], ours["max_parked_keys"]) == (0, 0, 1)
    assert bisecting["unhandled"] == bisecting["discarded"] > 0


def test_large_stream_incident_is_compared_with_powertools(tmp_path, capsys):
    options = ["--shards", "2", "--fault-s", "4", "--max-parked-keys", "5", "--unique-keys"]
    options += ["--new-environments", "--out", str(tmp_path)]
    assert main(["poison", "--incident", "large-tenant", *options]) == 0
    assert "unique keys, new environments" in " ".join(capsys.readouterr().out.split())
    results = json.loads((tmp_path / "incidents.json").read_text())["large_streams"]
    ours, theirs = results["large-tenant"].values()
    assert 5 <= ours["max_parked_keys"] <= 10
    assert (ours["lost"], ours["out_of_order"]) == (0, 0)
    assert theirs["max_retries_used"] in (3, 4)  # They follow after 0.5, 1.5, 3.5 and 7.5 s.
    assert theirs["lost"] == 0
    assert theirs["duplicates"] > 0
    assert theirs["delayed_share"] > 0


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--shards 2", "--shards requires --incident"),
        ("--incident crash --shards 0", "--shards must be an integer from 1 to 300, got 0"),
        ("--incident crash --max-parked-keys -1", "--max-parked-keys must be an integer from 1"),
        ("--incident crash --unique-keys", "--unique-keys applies only to these incidents: large-"),
        ("--incident flapping --environments 2", "--environments applies only to"),
    ],
)
def test_an_invalid_variation_is_rejected(options, message, capsys):
    assert main(["poison", *options.split()]) == 2
    assert message in capsys.readouterr().err


def test_incidents_have_no_plot(tmp_path, capsys):
    assert main(["poison", "--incident", "all", "--svg", str(tmp_path / "plot.svg")]) == 2
    assert "--svg cannot be combined with --incident" in capsys.readouterr().err


@pytest.mark.parametrize("consumer", CONSUMERS.values(), ids=CONSUMERS)
def test_an_invocation_that_times_out_has_no_effect_and_leaves_no_thread(consumer):
    before = set(threading.enumerate())
    with Simulation(consumer, lambda record, environment: environment.sleep_s(31)) as simulation:
        simulation.put(["key"])
        simulation.run(45)
    assert (simulation.records[0].calls, simulation.records[0].effects) == (2, 0)
    assert set(threading.enumerate()) <= before
