"""Finds the imports of a function that would fail on AWS.

On AWS, a function has only its code, its layers and the runtime. This module follows the import
statements from the handler without running them, so it also finds those that a local run does not
reach. In libraries, only unconditional top-level imports count, because the others are usually
optional.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from shardlane_lab.aws.sandbox import FunctionConfig

RUNTIME_PACKAGES = frozenset(
    {
        *("boto3", "botocore", "dateutil", "jmespath", "s3transfer", "six", "urllib3"),
        *("awslambdaric", "simplejson", "snapshot_restore_py"),
    }
)
"""The AWS SDK and the runtime interface client, with their dependencies."""
HANDLER_ORIGIN = "the handler setting"
"""The origin that ``missing_imports`` gives if the handler's own module or package is missing."""


def missing_imports(function: FunctionConfig) -> dict[str, str]:
    """Maps each package that is not deployed with ``function`` to a ``file:line`` importing it."""
    roots = search_path(function)
    vendored_files = _list_installed_files(function.code_folder)
    missing: dict[str, str] = {}
    seen: set[str] = set()
    pending = [(function.handler.rpartition(".")[0].replace("/", "."), HANDLER_ORIGIN)]
    while pending:
        module, origin = pending.pop()
        package = module.partition(".")[0]
        if module in seen or package in RUNTIME_PACKAGES or package in sys.stdlib_module_names:
            continue
        seen.add(module)
        if module != package:
            pending.append((module.rpartition(".")[0], origin))
        if source := _find_source(module, roots):
            root, file = source
            is_library = root != function.code_folder or file in vendored_files
            pending += _list_imported_modules(root, file, is_library=is_library)
        elif module == package and not any(_has_without_source(root, package) for root in roots):
            missing[package] = origin
    return dict(sorted(missing.items()))


def packaged_powertools(function: FunctionConfig) -> str | None:
    """Returns the version of Powertools that the function's own copy of shardlane would import."""
    roots = search_path(function)
    source = _find_source("aws_lambda_powertools.shared.version", roots)
    if source is None or _find_source("shardlane", roots) is None:
        return None
    text = Path(*source).read_text(encoding="utf-8", errors="replace")
    match = re.search(r"VERSION = ['\"](\d+(?:\.\d+)+)", text)
    return match[1] if match else None


def search_path(function: FunctionConfig) -> list[Path]:
    """Returns the deployed folders in which Lambda looks for a module, in order."""
    roots = [function.code_folder]
    for layer in reversed(function.layer_folders):
        roots += [*layer.glob("python/lib/python*/site-packages"), layer / "python"]
    return roots


def _list_installed_files(folder: Path) -> set[str]:
    """The files that ``pip install --target`` put into ``folder``."""
    return {
        line.partition(",")[0]
        for record in folder.glob("*.dist-info/RECORD")
        for line in record.read_text(encoding="utf-8", errors="replace").splitlines()
    }


def _find_source(module: str, roots: Sequence[Path]) -> tuple[Path, str] | None:
    stem = module.replace(".", "/")
    for root in roots:
        for file in (f"{stem}/__init__.py", f"{stem}.py"):
            if (root / file).is_file():
                return root, file
    return None


def _has_without_source(root: Path, package: str) -> bool:
    """Whether ``root`` has a namespace package or a compiled module of this name."""
    compiled = (file.suffix in (".so", ".pyc") for file in root.glob(f"{package}.*"))
    return (root / package).is_dir() or any(compiled)


def _list_imported_modules(root: Path, file: str, *, is_library: bool) -> Iterator[tuple[str, str]]:
    try:
        tree = ast.parse((root / file).read_bytes())
    except (SyntaxError, ValueError):
        return  # The runtime reports this when it loads the module.
    for node in tree.body if is_library else _iter_required_nodes(tree):
        if isinstance(node, ast.Import):
            yield from ((alias.name, f"{file}:{node.lineno}") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parents = file.split("/")[: -node.level] if node.level else []
            for alias in node.names:
                parts = filter(None, (*parents, node.module, alias.name))
                yield ".".join(parts), f"{file}:{node.lineno}"


def _iter_required_nodes(node: ast.AST) -> Iterator[ast.AST]:
    """Yields the syntax nodes, except code that Lambda does not run and imports whose failure is
    handled."""
    yield node
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.If) and _mentions(node.test, "TYPE_CHECKING", "__main__"):
        children = [*node.orelse]
    elif isinstance(node, ast.Try) and any(
        _mentions(handler.type, "ImportError", "ModuleNotFoundError") for handler in node.handlers
    ):
        children = [*node.finalbody]
    for child in children:
        yield from _iter_required_nodes(child)


def _mentions(expression: ast.expr | None, *names: str) -> bool:
    return expression is not None and any(name in ast.unparse(expression) for name in names)
