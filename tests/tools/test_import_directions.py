"""Tests that the repository follows the import rules, and that the check detects violations."""

import ast
from pathlib import Path

import pytest

from tests.support.binaries import write_files
from tools import import_directions
from tools.code_shape import import_graph
from tools.import_directions import RULES, allowed, eager_breaches, imports, mutual_imports

ROOT = Path(__file__).parents[2]
PACKAGE, WORKER, PARKING, FUNCTIONS, CLI, LAB, STACKS, CONSTRUCTS = RULES


@pytest.mark.long("it reads every source file, as `make check` does")
def test_this_repository_keeps_its_rules() -> None:
    assert list(import_directions.breaches(ROOT)) == []


@pytest.mark.parametrize(
    ("rule", "module", "expected"),
    [
        (WORKER, "shardlane.handling.rules", True),
        (WORKER, "shardlane.batch.state", False),
        (PARKING, "shardlane.processor", False),
        (PACKAGE, "json", True),
        (PACKAGE, "aws_lambda_powertools.utilities.batch", True),
        (PACKAGE, "boto3", True),
        (PACKAGE, "requests", False),
        (PACKAGE, "shardlane_lab.experiment.record", False),
        (PACKAGE, "shardlane_cli", False),
        (FUNCTIONS, "shardlane", True),
        (FUNCTIONS, "shardlane_cli", False),
        (CLI, "shardlane.clock", True),
        (CLI, "rich.text", True),
        (CLI, "shardlane_lab", False),
        (FUNCTIONS, "boto3", True),
        (FUNCTIONS, "stacks.settings", False),
        (FUNCTIONS, ".sibling", False),
        (LAB, "shardlane.latency", True),
        (LAB, "rich.live", True),
        (LAB, "stacks.settings", False),
        (STACKS, "aws_cdk", True),
        (STACKS, "shardlane", False),
        (STACKS, "shardlane_lab", False),
        (CONSTRUCTS, "aws_cdk", True),
        (CONSTRUCTS, ".metrics", True),
        (CONSTRUCTS, "..settings", False),
        (CONSTRUCTS, "stacks.constructs.metrics", False),
        (CONSTRUCTS, "shardlane", False),
    ],
)
def test_import_rules_allow_only_the_permitted_modules(
    rule: import_directions.Rule, module: str, expected: bool
) -> None:
    assert allowed(module, rule) is expected


def test_only_a_function_with_requirements_may_import_other_packages(tmp_path: Path) -> None:
    for name in ("billing", "load"):
        (tmp_path / "functions" / name / "api").mkdir(parents=True)
        (tmp_path / "functions" / name / "api/client.py").write_text("import requests, stacks")
    (tmp_path / "functions/billing/requirements.txt").write_text("requests\n")
    assert list(import_directions.breaches(tmp_path)) == [
        "functions/billing/api/client.py:1: must not import stacks",
        "functions/load/api/client.py:1: must not import requests",
        "functions/load/api/client.py:1: must not import stacks",
    ]


def test_a_function_may_import_its_own_modules_as_lambda_finds_them(tmp_path: Path) -> None:
    files = {
        "billing/handler.py": "import prices, tax.eu.rates\nfrom .prices import total",
        "billing/prices.py": "",
        "billing/.venv/lib/six.py": "import requests",
        "billing/tax/eu/rates.py": "import prices\nfrom .. import eu\nfrom ... import prices",
        "shipping/handler.py": "import prices, tax, functions.shipping.prices",
        "shipping/prices.py": "",
    }
    for name, text in files.items():
        (tmp_path / "functions" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "functions" / name).write_text(text)
    assert list(import_directions.breaches(tmp_path)) == [
        "functions/billing/handler.py:2: must not import .prices",
        "functions/billing/tax/eu/rates.py:3: must not import ...",
        "functions/shipping/handler.py:1: must not import tax",
        "functions/shipping/handler.py:1: must not import functions.shipping.prices",
    ]


def test_only_a_function_may_import_the_modules_of_a_layer(tmp_path: Path) -> None:
    files = {
        "layers/common/python/acme/money.py": b"",
        "layers/common/python/rates.py": b"",
        "layers/common/python/.gitkeep": b"",
        "layers/common/misplaced.py": b"",
        "functions/billing/handler.py": b"import acme.money, rates, misplaced\nfrom . import a",
        "layers/shardlane/python/shardlane/record.py": b"import acme",
    }
    write_files(tmp_path, files)
    assert list(import_directions.breaches(tmp_path)) == [
        "layers/shardlane/python/shardlane/record.py:1: must not import acme",
        "functions/billing/handler.py:1: must not import misplaced",
        "functions/billing/handler.py:2: must not import .",
    ]


def test_eager_import_of_boto3_by_the_package_is_reported() -> None:
    imported = {
        "shardlane": {"shardlane.record"},
        "shardlane.record": {"json", "shardlane", "shardlane.store"},
        "shardlane.store": {"boto3"},
        "shardlane.client": {"botocore.config", "shardlane.store"},
    }
    assert list(eager_breaches(imported, PACKAGE)) == [
        "importing shardlane loads boto3: shardlane → shardlane.record → shardlane.store → boto3"
    ]
    imported["shardlane.record"].discard("shardlane.store")
    assert list(eager_breaches(imported, PACKAGE)) == []


@pytest.mark.parametrize(
    "source",
    [
        "from app.parking.lot import Lot",
        "if TYPE_CHECKING:\n    from app.parking.lot import Lot",
        "def lot_of():\n    from .parking import lot",
    ],
)
def test_package_must_not_import_a_module_that_imports_it(tmp_path, source) -> None:
    package = tmp_path / "app"
    (package / "parking").mkdir(parents=True)
    (package / "parking/lot.py").write_text("")
    (package / "parking/run.py").write_text("import app.parking.lot, app.parking_rules")
    (package / "parking_rules.py").write_text("import app.environment")
    (package / "environment.py").write_text(source)
    assert list(mutual_imports(import_graph(package), "app.parking")) == [
        "app.parking imports a module that imports it: "
        "app.parking.run → app.parking_rules → app.environment → app.parking.lot"
    ]
    (package / "parking_rules.py").write_text("")
    assert list(mutual_imports(import_graph(package), "app.parking")) == []


def test_imports_are_classified_as_top_level_or_lazy() -> None:
    source = """
import a
if TYPE_CHECKING:
    import typing_only
try:
    from b import c
except ImportError:
    pass
def f():
    import lazy
class C:
    from . import sibling
"""
    assert [(module, top) for module, _, top in imports(ast.parse(source))] == [
        ("a", True),
        ("b", True),
        ("lazy", False),
        (".", True),
    ]


def test_an_import_against_the_direction_of_two_packages_is_reported():
    graph = {"a.low.x": ["a.high.y", "a.higher"], "a.high.y": ["a.low.x"], "a.lower": ["a.high"]}
    found = import_directions.imports_between(graph, "a.low", "a.high")
    assert list(found) == ["a.low.x: must not import a.high.y"]


@pytest.mark.parametrize(
    ("file", "source", "is_rejected"),
    [
        ("tests/a/test_user.py", "from tests.a.test_rig import Rig", True),
        ("tests/a/test_user.py", "from tests.a import rig, test_rig as other", True),
        ("tests/a/test_user.py", "from . import test_rig", True),
        ("tests/a/test_user.py", "from tests.a.soak_rig import APP", True),
        ("tests/a/conftest.py", "def rig(): from .test_rig import Rig", True),
        ("tests/a/peers_user.py", "if TYPE_CHECKING: import tests.a.test_rig", True),
        ("bench/speed.py", "import tests.a.test_rig", True),
        ("tests/a/test_user.py", "from tests.a.rig import Rig, test_data", False),
        (import_directions.MUTATION_TESTS[0], "from tests.a import test_rig", False),
        (import_directions.MUTATION_TESTS[0], "from tests.a.test_rig import Rig", True),
    ],
)
def test_an_import_of_a_test_module_is_reported(tmp_path, file, source, is_rejected):
    files = {"tests/a/test_rig.py": "", "tests/a/soak_rig.py": "", file: source}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    found = [each.split(": ")[0] for each in import_directions.imports_of_tests(tmp_path)]
    assert found == ([f"{file}:1"] if is_rejected else [])
