"""Deploys functions in an execution environment of their own."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.shardlane.batch.function import Function


@pytest.fixture
def deploy(monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_LAMBDA_RUNTIME_API", "unused")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    functions = []
    with ThreadPoolExecutor(1) as threads:

        def create(*args, **settings):
            functions.append(Function(threads, *args, **settings))
            return functions[-1]

        yield create
        for each in functions:
            each.process.close(threads)
