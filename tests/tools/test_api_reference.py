import re

import pytest

from tools import surface
from tools.api_reference import PAGES, page
from tools.public_api import UNDOCUMENTED

PYTHON, CDK = (page(*content) for content in PAGES.values())


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_the_reference_matches_the_docstrings(path):
    assert path.read_text(encoding="utf-8") == page(*PAGES[path]), "run `make format`"


def test_arguments_are_readable_without_the_site():
    assert ":::" not in PYTHON + CDK
    assert re.search(r"^\| `bulk_size` \| \w", PYTHON, re.M)
    assert re.search(r"^\| `parallelization_factor` \| \w", CDK, re.M)


def test_deprecated_and_internal_names_are_omitted():
    for name in ("max_quarantined", "stand_ins", "patience_s", "with_value"):
        assert name not in PYTHON


def test_the_pages_start_with_the_processor_and_the_construct():
    first = [re.search(r"^### (.*)", text, re.M)[1] for text in (PYTHON, CDK)]
    assert first == ["KeyedBatchProcessor", "KeyedConsumer"]


def test_undocumented_members_stay_in_the_compatibility_list():
    assert "Backoff.wait_ms" not in PYTHON
    assert "losing_after_ms" not in CDK
    paths = {path.rpartition(":")[2]: path for path in surface.public_names()}
    for kind, names in UNDOCUMENTED.items():
        recorded = set(surface.member_lines(paths[kind]))
        assert {f"member {paths[kind]} {name}" for name in names} <= recorded


def test_every_documented_name_is_in_the_compatibility_list():
    recorded = {path.replace(":", ".") for path in surface.public_names()}
    recorded |= {path.rpartition(".")[2] for path in recorded}
    assert set(re.findall(r"^### (.*)", PYTHON + CDK, re.M)) <= recorded
