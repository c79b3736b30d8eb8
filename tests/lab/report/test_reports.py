"""Tests of the commands' text, JSON and Markdown reports, and a snapshot of the HTML page."""

from __future__ import annotations

import json
import re
from collections import Counter
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from shardlane_lab.cli.main import main
from shardlane_lab.experiment.published import FAN_OUT_NOTE
from shardlane_lab.experiment.record import Run, write_run
from shardlane_lab.report import read_figures, write_page
from shardlane_lab.report.plots import COLOURS
from shardlane_lab.report.poison import poison_finding, poison_table, write_poison
from shardlane_lab.report.poison_plots import poison_picture
from shardlane_lab.report.text import WIDTH, short_report
from tests.lab.report.html_outline import Outline
from tests.lab.report.poison_by_hand import poison_by_hand
from tests.lab.report.samples_by_hand import FAN_OUT, POLLER, STANDARD, record, sample
from tests.lab.report.seeded_run import seeded_run

pytestmark = pytest.mark.long("it draws whole reports")

GOLDEN = Path(__file__).with_name("report.html")
"""The snapshot of the report, without plots. To update it, delete it and run these tests."""
HEADLINE = r"Median latency: \d+ ms with Lambda fan-out, [\d.]+ s with Lambda polling \(simulated\)"


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Provides folders with a poison comparison, both rounds, and a run with a library consumer."""
    parent = tmp_path_factory.mktemp("runs")
    write_poison(parent / "poison", poison_by_hand())
    write_run(parent / "round-1", seeded_run(seconds=80))
    write_run(parent / "round-2", seeded_run(seconds=80, seed=2, pollers=3, published_round="2"))
    own = seeded_run(seconds=80, seed=3, published_round=None, library=True, title='<b> & "own"')
    write_run(parent / "own", own)
    return [str(parent / name) for name in ("poison", "round-1", "round-2", "own")]


@pytest.fixture(scope="module")
def page(folders: list[str], tmp_path_factory: pytest.TempPathFactory) -> str:
    out = tmp_path_factory.mktemp("page") / "new" / "report.html"
    assert main(["report", *folders, "--html", str(out)]) == 0
    return out.read_text(encoding="utf-8")


def said(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert main(["report", *arguments]) == 0
    return capsys.readouterr().out


def test_page_matches_its_snapshot(page: str) -> None:
    shown = re.sub(r'(class="plot">).*?</svg>', r"\1</svg>", page, flags=re.DOTALL)
    shown = re.sub(
        r'(<section id="poison[^"]*").*?</section>', r"\1></section>", shown, flags=re.DOTALL
    )
    if not GOLDEN.exists():
        GOLDEN.write_text(shown, encoding="utf-8")
    assert shown == GOLDEN.read_text(encoding="utf-8")


def test_the_page_shows_latency_and_then_the_bad_record_before_any_table(page):
    (headline,) = re.findall("<h1>(.*)</h1>", page)
    assert re.fullmatch(HEADLINE, headline)
    sections = dict(re.findall(r'<section id="([\w-]+)"(.*?)</section>', page, flags=re.DOTALL))
    assert list(sections)[:4] == ["distribution", "poison", "results", "poison-results"]
    assert poison_finding(poison_by_hand()) in sections["poison"]
    assert re.findall(r'<li><a href="#([\w-]+)"', page)[:3] == list(sections)[:3]
    for name in ("poison", "distribution"):
        assert 'class="plot"' in sections[name]
        assert "<table" not in sections[name]
    assert [name for name, text in sections.items() if "exactly once" in text] == ["distribution"]


@pytest.mark.parametrize(("folder", "headline"), [(0, "In a simulation"), (1, "Median latency")])
def test_a_page_of_one_folder_has_its_own_headline_and_no_broken_link(
    folders, tmp_path, folder, headline
):
    write_page(tmp_path / "page.html", *read_figures([Path(folders[folder])]))
    page = (tmp_path / "page.html").read_text(encoding="utf-8")
    (found,) = re.findall("<h1>(.*)</h1>", page)
    assert found.startswith(headline)
    assert set(re.findall(r'<a href="#([\w-]+)"', page)) <= set(re.findall(r'id="([\w-]+)"', page))


def test_every_format_marks_the_simulation_and_names_the_failing_key(folders, page, capsys):
    texts = [said(capsys, *folders, *options) for options in ([], ["--markdown"], ["--json"])]
    for text in (page, *texts):
        assert re.search(HEADLINE, text)
        assert "In a simulation, one failing key delayed" in text
        assert "bad record" not in text.lower()


def test_the_page_is_well_formed_and_loads_nothing(page: str) -> None:
    outline = Outline(page)
    assert (outline.misplaced, outline.open) == ([], [])
    ids = Counter(each["id"] for _, each in outline.elements if "id" in each)
    assert set(ids.values()) == {1}
    wanted = set(re.findall(r"url\(#([^)]+)\)", page))
    for name, each in outline.elements:
        assert name != "script"
        assert not [attribute for attribute in each if attribute.startswith("on")]
        for link in filter(None, (each.get("href"), each.get("src"))):
            assert link.startswith(("#", "data:"))
            wanted |= {link[1:]} if link.startswith("#") else set()
    assert wanted <= set(ids)
    assert not re.findall(r"https?://", page)
    assert not [colour for colour in COLOURS if colour.stand_in in page]


def test_the_same_runs_give_the_same_page(page: str, folders: list[str], tmp_path: Path) -> None:
    write_page(tmp_path / "again.html", *read_figures([Path(each) for each in folders]))
    assert (tmp_path / "again.html").read_text(encoding="utf-8") == page


def test_a_full_round_stays_small(tmp_path: Path) -> None:
    write_run(tmp_path, seeded_run(seconds=600, pollers=2, published_round="2"))
    write_page(tmp_path / "report.html", *read_figures([tmp_path]))
    assert (tmp_path / "report.html").stat().st_size < 500_000


def test_the_text_fits_a_terminal_and_leads_with_latency(
    folders: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    text = said(capsys, *folders)
    assert max(map(len, text.splitlines())) <= WIDTH
    assert re.match(HEADLINE + "\n\n", text)
    assert text.index(FAN_OUT_NOTE) < text.index(poison_table(poison_by_hand()).title)
    assert re.search("missing +duplicates +throttled", text)
    for title in (
        "Latency from arrival",
        "Latency from the producer",
        "SubscribeToShard",
        "Worker backlog",
    ):
        assert f"\n{title}" in text
    assert re.search(r"lambda-efo +†\d\d\.\d .*\n  published +68\.3 ", text)


def test_the_end_of_the_demo_is_two_findings_and_a_small_table(folders: list[str]) -> None:
    runs, poison = read_figures([Path(each) for each in folders[:3]])
    assert poison
    lines = short_report(runs, poison).splitlines()
    assert len(lines) <= 20
    assert re.fullmatch(HEADLINE, lines[0])
    assert FAN_OUT_NOTE in lines
    assert max(map(len, lines)) <= WIDTH
    assert [line for line in lines if line.startswith("lambda-efo") and line.count("/") == 4]


def test_json_has_every_figure_and_no_sample(
    folders: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    found = json.loads(said(capsys, *folders, "--json"))
    p50 = found["runs"][0]["consumers"][1]["latency"]["p50"]
    assert p50["published"] == 68.3
    assert p50["ratio"] == pytest.approx(p50["value"] / 68.3, abs=0.001)
    assert found["poison"]["policies"][1]["held_up"] == 1
    assert not {"samples", "looks", "source"} & set(found["runs"][0])


def test_markdown_has_the_main_tables(
    folders: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    text = said(capsys, *folders, "--markdown")
    assert text.index(FAN_OUT_NOTE) < text.index("| 1 of 100 | 1,010.0 |")
    assert re.search(r"\| lambda-efo \| 6\d\.\d† \(68\.3, ×[01]\.\d\d\) \|", text)


def test_a_run_that_was_stopped_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    samples = [sample(0), *(sample(seq, label=FAN_OUT.label) for seq in range(4))]
    stopped = record(STANDARD, FAN_OUT, POLLER, complete=False, published_round="1")
    write_run(tmp_path, Run(stopped, samples, []))
    (tmp_path / "metrics.jsonl").unlink()
    text = said(capsys, str(tmp_path), "--html", str(tmp_path / "report.html"))
    assert "No samples were recorded for lambda-standard" in text
    assert "No metrics" in text
    assert 'id="minutes"' not in (tmp_path / "report.html").read_text(encoding="utf-8")
    assert "| lambda-standard | – (525.0) |" in said(capsys, str(tmp_path), "--markdown")


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        (None, "is not a run folder"),
        ({"published_round": "7"}, "published_round must be one of 1, 2, got '7'"),
    ],
)
def test_a_folder_that_cannot_be_reported_is_named(
    changes: dict[str, Any] | None,
    says: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    if changes:
        write_run(tmp_path, Run(record(**changes), [sample(0)], []))
    assert main(["report", str(tmp_path)]) == 2
    assert says in capsys.readouterr().err


def test_no_folder_and_two_comparisons_are_errors(folders: list[str]) -> None:
    with pytest.raises(ValueError, match="at least one"):
        read_figures([])
    with pytest.raises(ValueError, match="only one poison comparison"):
        read_figures([Path(folders[0])] * 2)


@pytest.mark.parametrize("committed", [True, False])
def test_readme_image_is_a_self_contained_svg_with_a_dark_mode(committed: bool) -> None:
    readme = Path(__file__).parents[3] / "docs" / "images" / "poison.svg"
    text = readme.read_text("utf-8") if committed else poison_picture(poison_by_hand())
    root = ElementTree.fromstring(text)
    assert len(text.encode()) <= 200_000
    assert {each.tag.split("}")[1] for each in root.iter()}.isdisjoint({"script", "image"})
    assert all(name in text for name in ("park", "stop", "Powertools", "bisect"))
    assert "prefers-color-scheme: dark" in text
    assert root.attrib["aria-label"].startswith("In a simulation, one failing key delayed")
