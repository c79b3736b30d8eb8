"""The environment of somebody who works with AWS, in which nothing may reach it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

HERE = "127.0.0.1"
REPORTER = """
import os, sys

def report(event, arguments):
    if event == "socket.connect" and isinstance(arguments[1], tuple):
        host = arguments[1][0]
    elif event == "socket.getaddrinfo":
        host = arguments[0]
    else:
        return
    log = os.open(os.environ["REACHED"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(log, f"{os.getpid()} {host}\\n".encode())
    os.close(log)

sys.addaudithook(report)
"""
OF_THE_USER = {
    "AWS_ACCESS_KEY_ID": "AKIAOFTHEUSER0000000",
    "AWS_SECRET_ACCESS_KEY": "secret-of-the-user",
    "AWS_SESSION_TOKEN": "token-of-the-user",
    "AWS_PROFILE": "production",
    "AWS_REGION": "eu-west-1",
    "AWS_DEFAULT_REGION": "eu-west-1",
    "AWS_ENDPOINT_URL": "https://everything.example",
    "AWS_ENDPOINT_URL_KINESIS": "https://kinesis.example",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI": "http://169.254.170.2/credentials",
    "HTTP_PROXY": "http://proxy.example:3128",
    "HTTPS_PROXY": "http://proxy.example:3128",
}
PROFILE = """
[profile production]
region = eu-west-1
endpoint_url = https://profile.example
credential_process = /bin/false
"""

Reached = Callable[[], tuple[set[str], int]]
"""The hosts that were spoken to or asked for, and by how many processes."""


@pytest.fixture
def reached(assembly: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Reached:
    """Puts a user's credentials, profile, endpoints and proxy into the environment."""
    (tmp_path / "sitecustomize.py").write_text(REPORTER, encoding="utf-8")
    (tmp_path / "config").write_text(PROFILE, encoding="utf-8")
    log = tmp_path / "reached"
    given = OF_THE_USER | {
        "AWS_CONFIG_FILE": str(tmp_path / "config"),
        "PYTHONPATH": str(tmp_path),
        "REACHED": str(log),
    }
    for name, value in given.items():
        monkeypatch.setenv(name, value)

    def read() -> tuple[set[str], int]:
        lines = log.read_text(encoding="utf-8").splitlines() if log.exists() else []
        pairs = [line.split() for line in lines]
        return {host for _, host in pairs}, len({process for process, _ in pairs})

    return read


def check_secrets(printed: str) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        assert OF_THE_USER[name] not in printed
