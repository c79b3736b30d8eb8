"""The tutorial, typed from top to bottom: beside the other pages, because it mostly waits."""

from __future__ import annotations

import pytest

from tests.e2e.docs.blocks import ROOT, TUTORIAL, blocks_of, story, works


@pytest.mark.slow("it plays the tutorial: a synthesized app on a local stack")
def test_the_tutorial_works_from_top_to_bottom() -> None:
    blocks = [block for block in blocks_of(ROOT / TUTORIAL, ROOT) if block.is_shell]
    told = works(story(blocks), TUTORIAL)
    billed = [line.split()[::2] for line in told.splitlines() if line.split()[1:2] == ["billed"]]
    keyed = [order for function, order in billed if function == "keyed"]
    assert keyed[:3] == ["1:", "3:", "5:"], told
    assert keyed[3:] == ["2:", "4:"], "Bob's, in their order, once the record was corrected"
    plain = [order for function, order in billed if function == "plain"]
    assert plain.count("5:") > 1, "the others' orders are billed again and again"
    for said in (
        "plain  LOOKS BLOCKED",
        'orders.py", line 3, in bill',
        "1 of 1 records failed",
        '"free"',
        "Replaced the payload.",
    ):
        assert said in told
    folder = ROOT / "out/docs/tutorial"
    assert (folder / "original.json").read_text() == '{"id": 2, "cents": "free"}'
    assert "latency" in (folder / "dashboard.html").read_text().lower()
    assert not (ROOT / "out/docs/tutorial/env").exists(), "it would lead to a stack that is gone"
