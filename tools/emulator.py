"""Runs ministack, a local AWS emulator with CloudFormation support, for ``tools/rehearse.py``."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

REQUIREMENTS = Path(__file__).with_name("emulator_requirements.txt")
"""The file that lists the emulator's packages.

Every package is pinned, so that no new release can fail CI. The list includes boto3, because the
emulator runs functions in its own Python environment and they expect Lambda to provide boto3.
"""
ACCOUNT, REGION = "000000000000", "eu-west-1"
START_TIMEOUT_S = 600
"""How long to wait for the emulator to start, including the installation of its packages."""
PLACEHOLDER_METRIC = {"Metrics": None, "Namespace": "Rehearsal", "MetricName": "MetricMath"}


@contextmanager
def emulator(folder: Path) -> Iterator[dict[str, str]]:
    """Starts the emulator on loopback and yields environment variables that point only at it."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    # Use an IP address. With a host name, the CDK CLI would address buckets as subdomains, which
    # may not resolve.
    endpoint = f"http://127.0.0.1:{port}"
    environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    environment |= {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_REGION": REGION,
        "AWS_DEFAULT_REGION": REGION,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
        "CDK_DISABLE_CLI_TELEMETRY": "true",
        "CDK_DISABLE_VERSION_CHECK": "true",
        "CDK_HOME": str(folder / "cdk-home"),
        "BIND_HOST": "127.0.0.1",
        "GATEWAY_PORT": str(port),
        "MINISTACK_REGION": REGION,
        "S3_DATA_DIR": str(folder / "s3"),
        "TMPDIR": str(folder),
        # The emulator must start no containers and open no other ports.
        "DOCKER_HOST": f"unix://{folder / 'no-docker'}",
        "IOT_MTLS_ENABLED": "0",
        "SFTP_ENABLED": "0",
    }
    # Isolate the emulator, so that a function cannot import from this project's environment.
    uv = [str(Path(sys.executable).with_name("uv")), "run", "--no-project", "--isolated"]
    with (folder / "emulator.log").open("wb") as log:
        process = subprocess.Popen(
            [*uv, "--system-certs", "--with-requirements", REQUIREMENTS, __file__],
            env=environment,
            stdout=log,
            stderr=subprocess.STDOUT,
        )
        try:
            _wait_for(endpoint, process)
            yield environment
        except BaseException:
            lines = Path(log.name).read_text("utf-8", errors="replace").splitlines()
            print("The end of the emulator's log:", *lines[-30:], sep="\n", file=sys.stderr)
            raise
        finally:
            process.terminate()
            process.wait()


def _wait_for(endpoint: str, process: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline and process.poll() is None:
        try:
            urllib.request.urlopen(f"{endpoint}/_ministack/health", timeout=2).close()
        except OSError:
            time.sleep(0.2)
        else:
            return
    if process.returncode is not None:
        sys.exit(f"error: the emulator exited with {process.returncode} before it responded")
    sys.exit(f"error: the emulator did not respond at {endpoint} within {START_TIMEOUT_S} s")


def _serve() -> None:
    from ministack.app import main  # type: ignore[import-not-found]
    from ministack.services import kinesis  # type: ignore[import-not-found]
    from ministack.services.cloudformation import provisioners  # type: ignore[import-not-found]

    _add_resource_types(provisioners, kinesis)
    _accept_metric_math(provisioners)
    main()


def _add_resource_types(provisioners: Any, kinesis: Any) -> None:
    """Adds the two resource types that the emulator lacks. A flow log is accepted but not run."""

    def create(_logical_id: str, properties: Any, _stack: str) -> tuple[str, dict[str, Any]]:
        status, _, body = kinesis._register_consumer(properties)
        response = json.loads(body)
        if status != 200:
            raise ValueError(str(response))
        return response["Consumer"]["ConsumerARN"], response["Consumer"]

    def delete(arn: str, _properties: Any) -> None:
        kinesis._deregister_consumer({"ConsumerARN": arn})

    provisioners._RESOURCE_HANDLERS |= {
        "AWS::Kinesis::StreamConsumer": {"create": create, "delete": delete},
        "AWS::EC2::FlowLog": {"create": lambda name, *_: (name, {}), "delete": lambda *_: None},
    }


def _accept_metric_math(provisioners: Any) -> None:
    """Makes each metric math alarm watch a placeholder metric, as the emulator rejects the math."""
    alarm_record = provisioners._cw_metric_alarm_record

    def with_placeholder(name: str, properties: dict[str, Any]) -> Any:
        has_math = properties.get("Metrics")
        return alarm_record(name, properties | PLACEHOLDER_METRIC if has_math else properties)

    provisioners._cw_metric_alarm_record = with_placeholder


if __name__ == "__main__":
    _serve()
