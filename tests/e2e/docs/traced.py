"""Runs documented code, and records its errors and the statements that never completed.

Failure policies catch a handler's exceptions, so a broken example need not raise in the test.
"""

import ast
from contextlib import contextmanager

MISTAKES = (AttributeError, ImportError, NameError, TypeError)


class Trace(ast.NodeTransformer):
    def __init__(self):
        self.not_run = set()
        self.mistakes = []

    def run(self, source, path, names):
        tree = ast.fix_missing_locations(self.visit(ast.parse(source)))
        names["_trace"] = self
        exec(compile(tree, path, "exec"), names)

    @contextmanager
    def at(self, line, column):
        try:
            yield
        except MISTAKES as error:
            self.mistakes.append(f"line {line}: {error!r}")
            raise
        self.not_run.discard((line, column))

    def visit(self, node):
        """Wraps each statement in ``with _trace.at(…)``, and decorates each lambda with it."""
        self.generic_visit(node)
        if not isinstance(node, ast.stmt | ast.Lambda):
            return node
        place = (node.lineno, node.col_offset)
        if not isinstance(node, ast.Raise):
            self.not_run.add(place)
        guard = ast.parse(f"_trace.at{place}", mode="eval").body
        if isinstance(node, ast.Lambda):
            return ast.copy_location(ast.Call(guard, [node], []), node)
        return ast.copy_location(ast.With([ast.withitem(guard)], [node]), node)
