"""The tutorial, typed from top to bottom: beside the other pages, because it mostly waits."""

from __future__ import annotations

import pytest

from tests.e2e.docs.blocks import ROOT, TUTORIAL, blocks_of, story, works


@pytest.mark.slow("it plays the tutorial: a synthesized app on a local stack")
def test_the_tutorial_works_from_top_to_bottom() -> None:
    blocks = [block for block in blocks_of(ROOT / TUTORIAL, ROOT) if block.is_shell]
    told = works(story(blocks), TUTORIAL)
    billed = [line.split()[::2] for line in told.splitlines() if " billed " in line]
    keyed = [order for function, order in billed if function == "keyed"]
    assert keyed[:3] == ["1:", "3:", "5:"], told
    assert keyed[3:] == ["2:", "4:"], "Bob's, in their order, once the handler was mended"
    plain = [order for function, order in billed if function == "plain"]
    assert plain.count("5:") > 1, "the others' orders are billed again and again"
    for said in (
        "plain  LOOKS BLOCKED",
        "TypeError: unsupported",
        "is parked since",
        '"free"',
    ):
        assert said in told
    # The schedule may try the key just before the reader does.
    redriven = ("no longer parked, 2 records handled", "no key is parked for billing")
    assert any(said in told for said in redriven), told
    assert not (ROOT / "out/docs/tutorial/env").exists(), "it would lead to a stack that is gone"
