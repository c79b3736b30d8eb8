"""Tests the helper that runs the documentation's shell blocks."""

import os
import select
import subprocess

import pytest

from tests.e2e.docs.blocks import works


@pytest.mark.parametrize(
    "error",
    [subprocess.TimeoutExpired("bash", 300), KeyboardInterrupt()],
    ids=["timeout", "ctrl-c"],
)
def test_an_unfinished_block_leaves_no_server_running(error, monkeypatch, request):
    outputs = []

    def fail_once_serving(shell, *_, **__):
        assert shell.stdout.readline() == "Running\n"
        outputs.append(os.dup(shell.stdout.fileno()))
        request.addfinalizer(lambda: os.close(outputs[0]))
        raise error

    monkeypatch.setattr(subprocess.Popen, "communicate", fail_once_serving)
    with pytest.raises(type(error)):
        works("sleep 120 & echo Running; wait", "server")

    # The pipe reaches its end when every process that inherited it has exited.
    ended, _, _ = select.select(outputs, [], [], 60)
    assert ended, "the server is still running"
