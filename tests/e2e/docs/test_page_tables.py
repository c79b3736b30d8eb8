import pytest

from tests.support.full_setup import require_library
from tools.page_tables import TABLES, page


@pytest.mark.parametrize("path", TABLES, ids=lambda path: path.name)
def test_the_generated_table_matches_the_code(path):
    require_library("prometheus_client")
    assert path.read_text(encoding="utf-8") == page(path), "run `make format`"
