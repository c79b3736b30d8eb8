"""Runs processes whose pipes a test can leave unread or close."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager

from shardlane_lab.experiment.process import local_environment
from tests.shardlane.consumer.processes.consumer_process import PATIENCE_S

UNBUFFERED = {"PYTHONUNBUFFERED": "1"}


@contextmanager
def piped(*arguments, variables=(), stderr=subprocess.PIPE):
    """Runs Python with unbuffered pipes, and kills it if it hangs."""
    command = [sys.executable, "-W", "ignore", *arguments]
    environment = local_environment(UNBUFFERED | dict(variables))
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": stderr}
    with subprocess.Popen(
        command, env=environment, bufsize=0, start_new_session=True, **pipes
    ) as process:
        timer = threading.Timer(PATIENCE_S, os.killpg, [process.pid, signal.SIGKILL])
        timer.start()
        try:
            yield process
        finally:
            timer.cancel()
            process.kill()


def consume(services, *arguments, variables=(), **options):
    command = ("-m", "shardlane_cli.main", "consume", *arguments)
    return piped(*command, variables=services.variables | dict(variables), **options)
