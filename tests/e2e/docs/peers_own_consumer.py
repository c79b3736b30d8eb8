"""Follows the example of docs/getting-started/own-consumer.md against a real PostgreSQL server."""

import json
import os
import shlex
import shutil
import socket
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from bench.databases import HOST, program
from tests.e2e.docs.blocks import NO_ACCOUNT
from tests.stacks.own_consumer import block_with, edited_stack
from tests.support.database_servers import postgresql_with_passwords, wait_until
from tools.shipped_app import copy_shipped_app

HANG_S = 600
PASSWORD = "local-only"
FAN_OUT = "from aws_cdk import aws_kinesis\n" + block_with("StreamConsumer(")
TRACED_CALL = """
import json, handler
from tests.support.entries import Context
handler.lambda_handler(json.load(open("tests/events/efo.json")), Context())
"""


class Reader:
    """Runs the page's commands in an edited copy of the app, with the test server's port."""

    def __init__(self, folder, port):
        self.folder, self.port, self.log = folder, port, folder / "up.log"
        path = os.pathsep.join([str(Path(program("psql")).parent), os.environ["PATH"]])
        server = {"PGHOST": HOST, "PGPORT": str(port), "PGUSER": "postgres", "PATH": path}
        self.options = {"cwd": folder, "env": os.environ | NO_ACCOUNT | server, "text": True}

    def shell(self, commands):
        return ["bash", "-ec", commands.replace(":5432/", f":{self.port}/")]

    def run(self, commands):
        result = subprocess.run(
            self.shell(commands), capture_output=True, check=False, timeout=HANG_S, **self.options
        )
        assert result.returncode == 0, result.stdout + result.stderr
        assert PASSWORD not in result.stdout + result.stderr
        return result.stdout

    def sql(self, statement):
        return self.run(f"psql -d billing -Atc {shlex.quote(statement)}").split()

    def committed(self, customer):
        return self.sql(f"select seq from orders where customer = '{customer}' order by position")

    def parked_for_bob(self):
        command = ".venv/bin/shardlane parked --function shardlane-dev-billing --key bob --json"
        return len(json.loads(self.run(f". out/env; {command}")))

    @contextmanager
    def up(self):
        command = self.shell("exec " + block_with("shardlane-lab up"))
        with (
            self.log.open("w") as log,
            subprocess.Popen(command, stdout=log, stderr=log, **self.options) as process,
        ):
            try:
                wait_until(
                    lambda: process.poll() is not None or "Running" in self.log.read_text(), HANG_S
                )
                assert process.poll() is None, self.log.read_text()
                yield
            finally:
                process.terminate()


@pytest.fixture(params=["polling", "fan-out"])
def reader(request, tmp_path):
    folder, lines = copy_shipped_app(tmp_path / "app"), block_with("aws_ec2.Vpc(")
    if request.param == "fan-out":
        lines = FAN_OUT + lines.replace("source=orders.stream", "source=fan_out")
    shutil.rmtree(folder / "functions/billing", ignore_errors=True)
    (folder / "functions/billing").mkdir()
    for name, text in {
        "stacks/order_latency_stack.py": edited_stack(lines),
        "functions/billing/handler.py": block_with("import psycopg"),
        "functions/billing/requirements.txt": block_with("aws-xray-sdk"),
        "local_setup.py": block_with("put_secret_value"),
        "send.py": block_with("put_record"),
    }.items():
        (folder / name).unlink(missing_ok=True)  # It can be a link to your own file.
        (folder / name).write_text(text, "utf-8")
    with postgresql_with_passwords() as port:
        reader = Reader(folder, port)
        reader.run(block_with("create role"))
        yield reader


def traces_of_a_sampled_call(reader):
    """Calls the handler with Lambda's tracing variables. Returns what the X-Ray daemon receives."""
    with socket.socket(type=socket.SOCK_DGRAM) as daemon:
        daemon.bind((HOST, 0))
        variables = [
            "LAMBDA_TASK_ROOT=functions/billing",
            "PYTHONPATH=functions/billing",
            f"AWS_XRAY_DAEMON_ADDRESS={HOST}:{daemon.getsockname()[1]}",
            f"_X_AMZN_TRACE_ID=Root=1-6b000000-{'a' * 24};Parent={'b' * 16};Sampled=1",
            "FAILURE_POLICY=stop",
            "DATABASE_SECRET=shardlane-dev-billing",
            f"DATABASE_URL=postgresql://{HOST}:{reader.port}/billing",
        ]
        command = shlex.join(["env", *variables, ".venv/bin/python", "-c", TRACED_CALL])
        reader.run(f". out/env; {command}")
        traces = ""
        with suppress(BlockingIOError):
            while True:
                traces += daemon.recv(65_536, socket.MSG_DONTWAIT).decode()
    return traces


def test_every_row_is_committed_in_its_keys_order(reader):
    assert json.loads(reader.run(block_with("--now \\"))) == {"batchItemFailures": []}
    assert (reader.committed("order-a"), reader.committed("order-b")) == (["0", "3"], ["1", "4"])

    with reader.up():
        reader.run(block_with("python send.py"))
        wait_until(lambda: reader.committed("alice") == ["3"] and reader.parked_for_bob() == 2)
        assert reader.committed("bob") == ["0"]

        reader.run(". out/env; " + block_with("--payload"))
        payload = reader.folder / "out/order.json"
        payload.write_text(payload.read_text().replace('"9.90"', "990"))
        repair = block_with("--replace-first").replace("--replace-first", "--yes --replace-first")
        assert reader.run(". out/env; " + repair).endswith(block_with("bob|1|990"))
        assert reader.parked_for_bob() == 0

        # After a lost connection, send new orders with the same numbers, and each one twice.
        reader.sql("select pg_terminate_backend(pid) from pg_stat_activity where usename='billing'")
        script = reader.folder / "send.py"
        source = script.read_text().replace('"9.90"', "990")
        script.write_text(source + source.splitlines()[-1])
        reader.run(block_with("python send.py"))
        wait_until(lambda: len(reader.committed("alice")) > 1 and len(reader.committed("bob")) > 5)
        assert reader.committed("alice") == ["3"] * 2
        assert reader.committed("bob") == ["0", "1", "2"] * 2

        traces = traces_of_a_sampled_call(reader)
    assert "GetSecretValue" in traces
    assert "postgresql://billing@" in traces
    assert PASSWORD not in traces + reader.log.read_text()
