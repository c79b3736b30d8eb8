"""Builds the worker's image and runs it. `make peers` runs these tests, as root."""

import hashlib
import json
import signal
import socket

import pytest

from tests.e2e.docs.blocks import named
from tests.stacks.built_image import BuildError, built_task, send
from tests.stacks.own_worker import (
    FOLDER,
    example_settings,
    with_worker_lines,
    write_example,
    write_files,
)
from tests.stacks.package_index import write_wheel
from tests.stacks.worker_run import local_deployment

REQUIREMENTS = f"{FOLDER}/requirements.txt"
WRITE_CACHE = "import os; os.mkdir(cache := os.path.expanduser('~/.cache')); print(cache)"
BULK_HANDLER = """
import tempfile

from handler import handle


def handle_all(records):
    for record in records:
        with tempfile.TemporaryFile(dir="/tmp") as file:
            file.write(record.data)
        handle(record)
"""


@pytest.fixture
def sources(tmp_path):
    return write_example(tmp_path)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


@pytest.mark.parametrize("is_bulk", [False, True], ids=["as printed", "bulk with a temporary file"])
def test_the_image_stores_every_order_is_healthy_and_stops_cleanly(synthesized, sources, is_bulk):
    lines, worker = named("worker-own-stack").text, example_settings(status_port=free_port())
    if is_bulk:
        write_files(sources, {f"{FOLDER}/bulk.py": BULK_HANDLER})
        (sources / FOLDER / "bulk.py").chmod(0o600)
        worker["handler"] = "bulk:handle_all"
        lines = lines.replace("environment=", 'arguments=["--batch", "100"], environment=')
    app = with_worker_lines(synthesized, sources, lines, worker=worker)
    orders = {str(number): json.dumps({"id": str(number)}) for number in range(20)}
    with built_task(app) as task, local_deployment(app) as deployment:
        _, *health_check = task.definition["HealthCheck"]["Command"]
        assert task.run("id", "-u") == (0, "65532")
        assert task.run("id", "-un") == (0, "worker")
        assert task.run("python", "-c", WRITE_CACHE) == (0, "/tmp/.cache")
        assert task.run("stat", "-c", "%u:%g %a", "/tmp") == (0, "65532:65532 1777")
        assert "Read-only file system" in task.run("touch", "/var/tmp/file")[1]
        assert task.run(*health_check)[0] == 1
        deployment.put(("{}", "mallory"))
        deployment.put(*((body, f"customer-{int(name) % 4}") for name, body in orders.items()))
        with task.running(deployment.command, deployment.variables) as process:
            deployment.wait_until(lambda: deployment.stored() == orders, process)
            deployment.wait_until(deployment.parked_keys, process)
            assert task.run(*health_check)[0] == 0
            send(process, signal.SIGTERM)
            assert process.wait(task.definition["StopTimeout"]) == 0
        assert deployment.parked_keys() == ["mallory"]
        assert deployment.has_checkpoint()
        assert [lease for lease in deployment.leases() if "leaseOwner" in lease] == []


def test_a_conflict_with_an_extra_of_shardlane_fails_the_build(synthesized, sources):
    write_files(sources, {REQUIREMENTS: "boto3==1.20.0"})
    app = synthesized(sources=sources, worker=example_settings())
    with pytest.raises(BuildError, match=r"depends on boto3>=.*cli"), built_task(app):
        pass


def test_the_hashes_of_an_exported_file_are_checked(synthesized, sources):
    wheel = write_wheel(sources / FOLDER / "wheels", "shop", requires=["six"])

    def with_hash(content):
        digest = hashlib.sha256(content).hexdigest()
        write_files(
            sources, {REQUIREMENTS: f"-f wheels\nwheels/{wheel.name} --hash=sha256:{digest}"}
        )
        return synthesized(sources=sources, worker=example_settings())

    with built_task(with_hash(wheel.read_bytes())) as task:
        assert task.run("python", "-c", "import shop, six") == (0, "")
    write_files(sources, {f"{FOLDER}/changed": ""})
    with pytest.raises(BuildError, match="DO NOT MATCH THE HASHES"), built_task(with_hash(b"")):
        pass


@pytest.mark.parametrize("handlers", [None, "examples/worker", "examples/worker/orders.py"])
def test_handlers_alone_installs_no_requirements(synthesized, sources, handlers):
    write_files(sources, {"examples/worker/requirements.txt": "pydantic"})
    app = synthesized(sources=sources, worker={"image": "built"})
    with built_task(app, handlers and {"HANDLERS": handlers}) as task:
        assert task.run("python", "-c", "import orders") == (0, "")
        assert "No module named 'pydantic'" in task.run("python", "-c", "import pydantic")[1]
