"""Validates the Terraform module with OpenTofu and applies its example to moto on loopback.

It needs ``tofu`` and the AWS provider, for example conda-forge's ``opentofu`` and
``terraform-provider-aws``, and downloads nothing. It also checks the recorded plan that
``make test`` compares with ``KeyedConsumer``. After changing the module, pass ``--update``. The
recording has placeholders for the alarms' text, so a change of wording alone needs no update.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import json
import logging
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
MODULE, EXAMPLE = "deploy/terraform", "examples/terraform"
REFERENCE, LINTED = "tests/stacks/terraform", "tests/cli/lint/terraform"
RECORDING = ROOT / REFERENCE / "planned.json"
ALARMS = f"{MODULE}/alarms.tf"
VARIANTS = ("polled", "pushed", "stopping", "tuned", "paused", "waiting", "aging")
"""The reference configurations that the recordings of earlier releases also have."""
ALL_VARIANTS = (*VARIANTS, "unlimited", "retrying", "highest", "equal", "brief")
REFERRED_TO = (
    "aws_dynamodb_table.parking",
    "aws_sqs_queue.on_failure",
    "aws_cloudwatch_event_rule.redrive",
)
SERVICES = (
    "cloudwatch",
    "dynamodb",
    "events",
    "iam",
    "kinesis",
    "kms",
    "lambda",
    "logs",
    "sns",
    "sqs",
    "sts",
)
REGION = "us-east-1"
MAPPING_ID = "00000000-0000-0000-0000-000000000000"
"""Stands for the mapping's UUID in the recorded alarm descriptions. A plan does not know the UUID,
and would omit each description that contains it."""
WORDING = re.compile(r'(?<=["}])[^"{}\\\n]*?[A-Za-z] [A-Za-z][^"{}\\\n]*?(?="|\$\{)')
"""Matches two or more words of a Terraform string, between its quotes or interpolations."""


class Tofu:
    """Runs OpenTofu on copies of the Terraform files, with moto as the only AWS endpoint."""

    def __init__(self, program: str, provider: Path, folder: Path, endpoint: str) -> None:
        self._program, self.folder, self._endpoint = program, folder, endpoint
        self.endpoints = dict.fromkeys(SERVICES, endpoint)
        self.environment = {
            "HOME": str(folder),
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ENDPOINT_URL": endpoint,
            "CHECKPOINT_DISABLE": "1",
            "TF_INPUT": "0",
        }
        mirror = folder / "plugins" / "registry.opentofu.org" / "hashicorp"
        mirror.mkdir(parents=True)
        shutil.copytree(provider, mirror / "aws", copy_function=os.symlink)
        for directory in (MODULE, EXAMPLE, REFERENCE, LINTED):
            for source in (ROOT / directory).rglob("*.tf"):
                copy = folder / source.relative_to(ROOT)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(source, copy)

    def run(self, root: str, command: str, *arguments: str) -> str:
        process = subprocess.run(
            [self._program, *command.split(), "-no-color", *arguments],
            cwd=self.folder / root,
            env=self.environment,
            capture_output=True,
            text=True,
            check=False,
        )
        if process.returncode != 0:
            sys.exit(f"tofu {command} failed in {root}:\n{process.stdout[-3000:]}{process.stderr}")
        return process.stdout

    def initialize(self, root: str) -> None:
        provider = {
            "region": REGION,
            "access_key": "local",
            "secret_key": "local",
            "skip_credentials_validation": True,
            "skip_metadata_api_check": True,
            "skip_requesting_account_id": True,
            "max_retries": 1,
            "endpoints": self.endpoints,
        }
        _write_json(self.folder / root / "moto.tf.json", {"provider": {"aws": provider}})
        self.run(root, "init", f"-plugin-dir={self.folder / 'plugins'}")
        print(f"{root}: {self.run(root, 'validate').strip()}", flush=True)

    def plan(self, root: str, *arguments: str) -> Any:
        self.run(root, "plan", "-out=tfplan", *arguments)
        return json.loads(self.run(root, "show", "-json", "tfplan"))

    def client(self, service: str) -> Any:
        import boto3

        session = boto3.Session("local", "local", region_name=REGION)
        return session.client(service, endpoint_url=self._endpoint)


def _read_code(path: Path) -> str:
    """Returns a Terraform file without its comment lines and indentation."""
    lines = map(str.strip, path.read_text("utf-8").splitlines())
    return "".join(f"{line}\n" for line in lines if line and not line.startswith("#"))


def _alarms_with_placeholders(root: Path) -> str:
    numbers = itertools.count()
    return WORDING.sub(lambda _: f"<text {next(numbers)}>", _read_code(root / ALARMS))


def source_digest(root: Path = ROOT) -> str:
    """Returns a hash of the recorded plan's sources, ignoring the wording of the alarms."""
    sources = [
        _alarms_with_placeholders(root) if path == root / ALARMS else _read_code(path)
        for folder in (MODULE, REFERENCE)
        for path in sorted((root / folder).glob("*.tf"))
    ]
    return hashlib.sha256("".join(sources).encode()).hexdigest()


def read_recording(root: Path = ROOT) -> str:
    """Returns the recorded plan as JSON text, with the module's current wording of the alarms.

    Raises ``ValueError`` if the module has changed in any other way.
    """
    text = RECORDING.read_text("utf-8")
    if json.loads(text)["source_digest"] != source_digest(root):
        raise ValueError(
            "the Terraform module has changed: run `python tools/check_terraform.py --update`"
        )
    wording = WORDING.findall(_read_code(root / ALARMS))
    return re.sub(r"<text (\d+)>", lambda match: wording[int(match[1])], text)


def check_example(tofu: Tofu) -> None:
    """Applies the example, except for two parts that are only planned.

    moto rejects a mapping on a stream consumer, and it lacks the CBOR protocol in which the
    provider sends alarms to CloudWatch.
    """
    code = ROOT / "examples" / "existing_stream" / "function"
    shutil.make_archive(str(tofu.folder / EXAMPLE / "out" / "billing"), "zip", code)
    kinesis, functions = tofu.client("kinesis"), tofu.client("lambda")
    kinesis.create_stream(StreamName="orders", ShardCount=1)
    arn = kinesis.describe_stream(StreamName="orders")["StreamDescription"]["StreamARN"]
    tofu.initialize(EXAMPLE)
    stream, alarm = f"-var=stream_arn={arn}", "aws_cloudwatch_metric_alarm"
    _lint(json.dumps(tofu.plan(EXAMPLE, stream, "-var=enhanced_fan_out=true")))
    names = ("this", "mostly_parked", "table_throttling", "on_failure_queue")
    exclusions = (f"-exclude=module.billing.{alarm}.{name}" for name in names)
    log = tofu.run(EXAMPLE, "apply", "-auto-approve", stream, *exclusions)
    print(log.splitlines()[-1], flush=True)

    (mapping,) = functions.list_event_source_mappings(EventSourceArn=arn)["EventSourceMappings"]
    function = functions.get_function_configuration(FunctionName=mapping["FunctionArn"])
    table = function["Environment"]["Variables"]["PARKING_TABLE"]
    assert table in tofu.client("dynamodb").list_tables()["TableNames"]
    (target,) = tofu.client("events").list_targets_by_rule(Rule="orders-billing-redrive")["Targets"]
    assert target["Arn"] == function["FunctionArn"]
    plan = tofu.plan(EXAMPLE, stream, "-refresh=false")
    _lint(json.dumps(plan))
    assert _collect_warnings(plan) == {}
    alarms = [
        change["change"]["after"] for change in plan["resource_changes"] if change["type"] == alarm
    ]
    assert all(values["alarm_actions"] for values in alarms)
    plain_alarms = [values for values in alarms if not values["metric_query"]]
    assert all(values["dimensions"] for values in plain_alarms)
    mapping_dimensions = [
        values["dimensions"] for values in plain_alarms if "EventCount" in values["metric_name"]
    ]
    assert mapping_dimensions == [{"EventSourceMappingUUID": mapping["UUID"]}] * 4


def _lint(plan: str) -> None:
    command = [str(Path(sys.executable).with_name("shardlane")), "lint", "--strict", "-"]
    subprocess.run(command, input=plan, text=True, check=True)


def plan_reference(tofu: Tofu) -> dict[str, Any]:
    """Plans the reference configurations and returns the data to record.

    It first creates the resources that others refer to, so that the plan contains their ARNs.
    """
    override = tofu.folder / MODULE / "override.tf.json"
    _write_json(override, {"locals": {"mapping_id": MAPPING_ID}})
    (tofu.folder / ALARMS).write_text(_alarms_with_placeholders(ROOT), encoding="utf-8")
    tofu.initialize(REFERENCE)
    first_plan = tofu.plan(REFERENCE)
    targets = [
        f"-target=module.{name}.{address}" for name in ALL_VARIANTS for address in REFERRED_TO
    ]
    tofu.run(REFERENCE, "apply", "-auto-approve", "-parallelism=12", *targets)
    second_plan = tofu.plan(REFERENCE, "-refresh=false")
    override.unlink()
    shutil.copy(ROOT / ALARMS, tofu.folder / ALARMS)
    # Take each resource from the last plan that creates it. That plan has the configured values,
    # and none that moto filled in.
    creations = {
        change["address"]: change
        for change in first_plan["resource_changes"] + second_plan["resource_changes"]
        if change["change"]["actions"] == ["create"]
    }
    modules: dict[str, Any] = {name: defaultdict(list) for name in ALL_VARIANTS}
    for change in creations.values():
        values = {
            name: value
            for name, value in change["change"]["after"].items()
            if value not in (None, []) and name not in ("region", "queue_url")
        }
        modules[change["module_address"].removeprefix("module.")][change["type"]].append(values)
    environments = second_plan["planned_values"]["outputs"]["environments"]["value"]
    return {
        "source_digest": source_digest(),
        "environments": environments,
        "warnings": _collect_warnings(second_plan),
        "modules": modules,
    }


def _collect_warnings(plan: Any) -> dict[str, str]:
    """Returns the message of each failed Terraform check block, keyed by the block's address."""
    return {
        instance["address"]["to_display"]: instance["problems"][0]["message"]
        for check in plan["checks"]
        for instance in check.get("instances", ())
        if instance["status"] == "fail"
    }


def check_recordings(tofu: Tofu, *, update: bool) -> None:
    if update:
        tofu.initialize(LINTED)
        plan = tofu.plan(LINTED)
        del plan["timestamp"], plan["configuration"]["provider_config"]
        _write_json(ROOT / LINTED / "plan.json", plan, indent=None)
        _write_json(RECORDING, plan_reference(tofu))
    elif plan_reference(tofu) != json.loads(RECORDING.read_text("utf-8")):
        sys.exit(f"The module's plan differs from {RECORDING}. Pass --update and review the diff.")
    print("The recorded plan is current.", flush=True)


def _write_json(path: Path, value: Any, indent: int | None = 1) -> None:
    path.write_text(json.dumps(value, indent=indent) + "\n", encoding="utf-8")


def installed(plugins: Path | None = None) -> tuple[str, Path]:
    """Returns the path of ``tofu`` and the folder of its AWS provider."""
    program = shutil.which("tofu") or sys.exit("tofu is not on the PATH. Install OpenTofu.")
    plugins = (plugins or Path(program).parent.parent / "plugins").resolve()
    provider = next(plugins.glob("*/hashicorp/aws"), None)
    if provider is None:
        sys.exit(f"{plugins} has no AWS provider. Install it, or pass --plugins.")
    return program, provider


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--update", action="store_true", help="rewrite the recorded plans")
    parser.add_argument(
        "--plugins", type=Path, help="an unpacked provider mirror (default: ../plugins from tofu)"
    )
    args = parser.parse_args()
    program, provider = installed(args.plugins)
    from moto.server import ThreadedMotoServer

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    try:
        with tempfile.TemporaryDirectory() as folder:
            endpoint = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
            tofu = Tofu(program, provider, Path(folder), endpoint)
            tofu.run(".", "fmt", "-check", "-recursive")
            check_recordings(tofu, update=args.update)
            check_example(tofu)
    finally:
        server.stop()


if __name__ == "__main__":
    main()
