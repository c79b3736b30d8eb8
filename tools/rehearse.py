"""Deploys both stages with the real CDK command line, changes settings and destroys the stages:
against an emulator of AWS on this machine, in some minutes. ``docs/lab/deploying.md`` says what
only an account can show.

The emulator is ministack, which speaks CloudFormation; ``uv`` fetches it, ``npx`` the command line.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
EMULATOR = "ministack==1.5.33"
CDK = ("npx", "--yes", "aws-cdk@2")
EMULATE = "--emulate"
START_S = 120
CHANGES: tuple[tuple[str, dict[str, Any]], ...] = (
    ("the policy", {"policy": "drop"}),
    ("where the functions begin", {"standard": {"mapping": {"starting_position": "LATEST"}}}),
    ("where given-up batches go", {"on_failure": "bucket"}),
)
"""Of ``prod``, one after the other. The last two could not be deployed if an export or a name were
in the way."""


def main() -> None:
    context = json.loads((ROOT / "cdk.json").read_text("utf-8"))["context"]
    with tempfile.TemporaryDirectory() as name, emulator(Path(name)) as environment:
        folder = Path(name)

        def cdk(*arguments: str, **settings: Any) -> None:
            prod = context["stages"]["prod"] | settings
            stages = context["stages"] | {"prod": prod}
            _write_app(folder, context | {"stages": stages})
            print(f"$ cdk {' '.join(arguments)}", flush=True)
            subprocess.run([*CDK, *arguments], cwd=folder, env=environment, check=True)

        account = f"aws://000000000000/{environment['AWS_REGION']}"
        deploy = ("deploy", "--require-approval=never", "--progress=events")
        cdk("bootstrap", account)
        for stage in ("dev", "prod"):
            cdk(*deploy, "-c", f"stage={stage}")
        changed: dict[str, Any] = {}
        for what, settings in CHANGES:
            changed |= settings
            print(f"--- another value for {what}", flush=True)
            cdk(*deploy, "-c", "stage=prod", **changed)
        for stage in ("dev", "prod"):
            cdk("destroy", "--force", "-c", f"stage={stage}", **changed)
        print("both stages were deployed, changed and destroyed")


def _write_app(folder: Path, context: dict[str, Any]) -> None:
    app = f'"{sys.executable}" "{ROOT / "app.py"}"'
    settings = {"app": app, "output": str(folder / "cdk.out"), "context": context}
    (folder / "cdk.json").write_text(json.dumps(settings), encoding="utf-8")


@contextmanager
def emulator(folder: Path) -> Iterator[dict[str, str]]:
    """Runs it for this machine alone; yields the variables that lead there and nowhere else."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    endpoint = f"http://localhost:{port}"
    environment = {name: each for name, each in os.environ.items() if not name.startswith("AWS_")}
    environment |= {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_REGION": "eu-west-1",
        "AWS_DEFAULT_REGION": "eu-west-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "BIND_HOST": "127.0.0.1",
        "GATEWAY_PORT": str(port),
        "MINISTACK_REGION": "eu-west-1",
        "S3_DATA_DIR": str(folder / "s3"),
        "TMPDIR": str(folder),
    }
    uv = Path(sys.executable).with_name("uv")
    with (folder / "emulator.log").open("wb") as log:
        process = subprocess.Popen(
            [str(uv), "run", "--no-project", "--with", EMULATOR, __file__, EMULATE],
            env=environment,
            stdout=log,
            stderr=subprocess.STDOUT,
        )
        try:
            _wait_for(endpoint, process)
            yield environment
        finally:
            process.terminate()
            process.wait()


def _wait_for(endpoint: str, process: subprocess.Popen[bytes]) -> None:
    until = time.monotonic() + START_S
    while time.monotonic() < until and process.poll() is None:
        try:
            urllib.request.urlopen(f"{endpoint}/_ministack/health", timeout=2).close()
        except OSError:
            time.sleep(0.2)
        else:
            return
    sys.exit(f"error: the emulator did not answer at {endpoint} within {START_S} s")


def emulate() -> None:
    """Runs the emulator, in an environment that has it, with the one resource type of ours that it
    does not know: a fan-out consumer."""
    from ministack.app import main  # type: ignore[import-not-found]
    from ministack.services import kinesis  # type: ignore[import-not-found]
    from ministack.services.cloudformation import provisioners  # type: ignore[import-not-found]

    def create(_logical_id: str, properties: Any, _stack: str) -> tuple[str, dict[str, Any]]:
        status, _, body = kinesis._register_consumer(properties)
        answer = json.loads(body)
        if status != 200:
            raise ValueError(str(answer))
        return answer["Consumer"]["ConsumerARN"], answer["Consumer"]

    def delete(arn: str, _properties: Any) -> None:
        kinesis._deregister_consumer({"ConsumerARN": arn})

    handlers = {"create": create, "delete": delete}
    provisioners._RESOURCE_HANDLERS["AWS::Kinesis::StreamConsumer"] = handlers
    sys.argv = sys.argv[:1]
    main()


if __name__ == "__main__":
    emulate() if EMULATE in sys.argv else main()
