"""Deploys, changes and destroys the CDK apps with the real CDK CLI against a local emulator.

``CONTRIBUTING.md`` lists the parts, and what only an AWS account can show.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import boto3

from shardlane.parking.redrive import redrive_event
from shardlane_cli.common.aws import Clients
from shardlane_lab.cli.verify import DEFAULT_QUALIFIER
from shardlane_lab.verify.aws import TemporaryStack
from shardlane_lab.verify.plan import PARK, Plan, synthesize_stack

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from tools.emulator import ACCOUNT, REGION, emulator  # noqa: E402
from tools.shipped_app import copy_shipped_app  # noqa: E402

DEPLOY = ("deploy", "--all", "--require-approval=never", "--progress=events")
DESTROY = ("destroy", "--all", "--force")
CHANGES = ("policy=drop", "standard.mapping.starting_position=LATEST", "on_failure=bucket")
"""The changes of settings that are deployed one after another.

The last two would fail if a CloudFormation export or a fixed resource name blocked the update.
"""
STOP_RELEASE = "f600d43"
"""The last release whose dev stage had the ``stop`` policy."""
BAD_RECORD = 2
"""The position of the malformed record in ``bad-record.json``."""
FOUR_STACK_RELEASE = "1cff22f"
FOUR_STACK_STAGE = {
    "stream_name": "upgraded-orders",
    "payload_bucket": True,
    "standard": {"mapping": {"starting_position": "TRIM_HORIZON"}},
    "worker": {"image": "public.ecr.aws/example/worker:1"},
}
LEASE = {"leaseKey": {"S": "shardId-000000000000"}, "checkpoint": {"S": "4959"}}
KEY = "customer-1"
TIMEOUT_S = 180
CDK_TIMEOUT_S = 1_200
CDK_VERSION = "REHEARSAL_CDK_VERSION"
"""The environment variable that selects a version of the CDK CLI other than the latest."""

client = cache(boto3.client)
Outputs = dict[str, str]


def default(folder: Path) -> None:
    """Deploys the app with the shipped ``cdk.json``, invokes both consumers and destroys it."""
    copy_shipped_app(folder)
    before = inventory()
    cdk(folder, *DEPLOY)
    stack_outputs = outputs("shardlane-dev")
    check_invocation(stack_outputs["StandardFunctionName"], "standard.json", failed=[])
    check_invocation(stack_outputs["EfoFunctionName"], "efo.json", failed=[])
    check_bad_record_is_parked(stack_outputs["StandardFunctionName"])
    cdk(folder, *DESTROY, "--app", "cdk.out")
    check_deleted("shardlane-dev", before)


def measure(folder: Path) -> None:
    """Deploys the measure stage on an existing stream, and destroys it without its ARN."""
    copy_shipped_app(folder)
    stream, stage = "measured-orders", ("-c", "stage=measure")
    arn = f"arn:aws:kinesis:{REGION}:{ACCOUNT}:stream/{stream}"
    client("kinesis").create_stream(StreamName=stream, ShardCount=1)
    put(stream, b'{"id": 1}', b"\xff")
    before, records = inventory(), sequence_numbers(stream)
    cdk(folder, *DEPLOY, *stage, "-c", f"stream_arn={arn}")
    for kind in ("Standard", "Efo"):
        function = outputs("shardlane-measure")[f"{kind}FunctionName"]
        check_invocation(function, "bad-record.json", failed=[])
        check("it parks nothing", parked(function), [])
    cdk(folder, *DESTROY, *stage)
    check_deleted("shardlane-measure", before)
    check("the stream keeps its records", sequence_numbers(stream), records)
    consumers = client("kinesis").list_stream_consumers(StreamARN=arn)["Consumers"]
    check("no stream consumer remains", consumers, [])


def check_deleted(stack: str, before: dict[str, set[str]]) -> None:
    check("the stack is deleted", outputs(stack), {})
    # Ignore log groups, because a scheduled redrive that is still running can recreate its
    # function's log group.
    kinds, after = before.keys() - {"assets", "logs"}, inventory()
    check("its resources are deleted", [kind for kind in kinds if after[kind] != before[kind]], [])


def check_invocation(function: str, sample: str, *, failed: list[int]) -> None:
    """Invokes the function with a sample event and checks its response.

    ``failed`` has the positions of the records that the response must report.
    """
    event = json.loads((ROOT / "tests" / "events" / sample).read_bytes())
    numbers = [event["Records"][index]["kinesis"]["sequenceNumber"] for index in failed]
    expected = {"batchItemFailures": [{"itemIdentifier": number} for number in numbers]}
    check(f"{function} returns {expected} for {sample}", invoke(function, event), expected)


def check_bad_record_is_parked(function: str) -> None:
    check_invocation(function, "bad-record.json", failed=[])
    event = json.loads((ROOT / "tests" / "events" / "bad-record.json").read_bytes())
    number = event["Records"][BAD_RECORD]["kinesis"]["sequenceNumber"]
    check("the bad record is parked", parked(function)[:1], [number])


def update(folder: Path) -> None:
    """Deploys the dev stage of ``STOP_RELEASE`` with a worker, and updates it to the current app.

    The first update keeps ``stop``, and the second uses the shipped policy, ``park``.
    """
    worker = ("-c", "worker.image=public.ecr.aws/example/worker:1")
    write_app(folder, extract(STOP_RELEASE, folder / "release"))
    cdk(folder, *DEPLOY, *worker)
    old, resources = outputs("shardlane-dev"), physical_ids("shardlane-dev")
    stopping = [("stop", 10, 3_600, 1_800_000)] * 2
    check("the old release stops", failure_settings(old), stopping)

    current = copy_shipped_app(folder / "current")
    cdk(current, *DEPLOY, *worker, "-c", "policy=stop")
    check("-c policy=stop keeps the settings", failure_settings(old), stopping)
    check_invocation(old["StandardFunctionName"], "bad-record.json", failed=[BAD_RECORD])

    cdk(current, *DEPLOY, *worker)
    check("no resource is replaced", physical_ids("shardlane-dev"), resources)
    check("names and mapping IDs are unchanged", outputs("shardlane-dev"), old)
    check("the settings change", failure_settings(old), [("park", 2_000, -1, 43_200_000)] * 2)
    check_bad_record_is_parked(old["StandardFunctionName"])
    cdk(current, *DESTROY, "--app", "cdk.out")


def physical_ids(stack: str) -> dict[str, str]:
    """Returns the ID of each resource, except those that get a new version with every change."""
    response = client("cloudformation").describe_stack_resources(StackName=stack)
    return {
        resource["LogicalResourceId"]: resource["PhysicalResourceId"]
        for resource in response["StackResources"]
        if resource["ResourceType"] not in ("AWS::Lambda::LayerVersion", "AWS::ECS::TaskDefinition")
    }


def failure_settings(stage: Outputs) -> list[tuple[object, ...]]:
    """Returns each function's policy, retry limit, age limit and ``losing`` threshold in dev."""
    settings: list[tuple[object, ...]] = []
    for kind in ("Standard", "Efo"):
        mapping = client("lambda").get_event_source_mapping(UUID=stage[f"{kind}MappingId"])
        limits = mapping["MaximumRetryAttempts"], mapping["MaximumRecordAgeInSeconds"]
        name = f"shardlane-dev-lambda-{kind.lower()}-losing"
        (alarm,) = client("cloudwatch").describe_alarms(AlarmNames=[name])["MetricAlarms"]
        environment = variables(stage[f"{kind}FunctionName"])
        settings.append((environment["FAILURE_POLICY"], *limits, alarm["Threshold"]))
    return settings


def stages(folder: Path) -> None:
    """Deploys both stages side by side and changes the settings of one."""
    copy_shipped_app(folder)
    prod = ["-c", "stage=prod"]
    cdk(folder, *DEPLOY)
    cdk(folder, *DEPLOY, *prod)
    for change in CHANGES:
        prod += ["-c", change]
        cdk(folder, *DEPLOY, *prod)
    stack_outputs = outputs("shardlane-prod")
    policy = variables(stack_outputs["StandardFunctionName"])["FAILURE_POLICY"]
    check(
        "-c overrides are deployed",
        (policy, "OnFailureBucketName" in stack_outputs),
        ("drop", True),
    )
    cdk(folder, *DESTROY)
    cdk(folder, *DESTROY, *prod)


def example(folder: Path) -> None:
    """Deploys a copy of the example and runs its function with only the deployed code."""
    shutil.copytree(ROOT / "examples" / "existing_stream", folder, dirs_exist_ok=True)
    client("kinesis").create_stream(StreamName="example-orders", ShardCount=1)
    context = ("-c", f"stream_arn=arn:aws:kinesis:{REGION}:{ACCOUNT}:stream/example-orders")
    cdk(folder, *DEPLOY, *context)
    event = json.loads((folder / "events" / "orders.json").read_bytes())
    check("the sample event is handled", invoke("billing", event), {"batchItemFailures": []})
    put("example-orders", b"{}", b'{"id": 2}')
    wait_until(lambda: len(parked("billing")) == 2)
    check("a bad record is parked with its successor", len(parked("billing")), 2)
    check("the successor is redriven", redrive_skipping_first("billing"), 1)
    dashboards = [
        entry["DashboardName"]
        for entry in client("cloudwatch").list_dashboards()["DashboardEntries"]
    ]
    check("the dashboard exists", f"billing-billing-{REGION}" in dashboards, True)
    cdk(folder, *DESTROY, *context)


def upgrade(folder: Path) -> None:
    """Deploys ``FOUR_STACK_RELEASE``, stores data with it, and upgrades it to the current app.

    That old release split the app into four stacks. The upgrade follows the steps in
    docs/migration/four-stack-app.md.
    """
    write_app(folder, extract(FOUR_STACK_RELEASE, folder / "release"), FOUR_STACK_STAGE)
    cdk(folder, *DEPLOY)
    old = outputs("shardlane-old")
    payload = {"seq": 0, "sent_ms": 0, "scheduled_ms": 0}
    # The old release stores a payload of this size in S3.
    large_payload = payload | {"fill": "x" * 400_000}
    put(old["StreamName"], b"bad", json.dumps(large_payload).encode(), json.dumps(payload).encode())
    client("dynamodb").put_item(TableName=old["LeaseTableName"], Item=LEASE)
    wait_until(lambda: len(parked(old["StandardFunctionName"])) == 3)
    data = stored(old)
    counts = {name: len(items) for name, items in data.items()}
    check("the old release stored data", counts, {"stream": 3, "parked": 3, "s3": 1, "leases": 1})

    write_app(folder, ROOT, FOUR_STACK_STAGE | {"layout": "four-stacks"})
    cdk(folder, *DEPLOY)
    updated = outputs("shardlane-old")
    check("names and mapping IDs are unchanged", {name: updated.get(name) for name in old}, old)
    check("the in-place upgrade keeps all data", stored(updated), data)

    write_app(folder / "single", ROOT, single_stack_settings(updated))
    cdk(folder, *DESTROY)
    cdk(folder / "single", *DEPLOY)
    new = outputs("shardlane-old")
    check("the single stack uses the same data", stored(new), data)
    check("old records are redriven", redrive_skipping_first(new["StandardFunctionName"]), 2)
    check("the lot and bucket are empty", stored(new), data | {"parked": [], "s3": []})
    cdk(folder / "single", *DESTROY)


def verification(folder: Path) -> None:
    """Deploys and destroys the stack of ``shardlane-lab verify`` with that command's own steps."""
    clients = Clients(argparse.Namespace(region=REGION, profile=None, endpoint_url=None))
    stack, plan, before = TemporaryStack(clients, DEFAULT_QUALIFIER), Plan(), inventory()
    stack.require_bootstrap()
    assembly = synthesize_stack(plan, folder, stack.name, ACCOUNT, REGION, DEFAULT_QUALIFIER)
    try:
        stack.deploy(assembly, None)
        new_counts = {name: len(items - before[name]) for name, items in inventory().items()}
        check(
            "every kind of resource is created",
            [kind for kind in new_counts if not new_counts[kind]],
            [],
        )
        names = {metric.name for metric in stack.metrics()}
        check("dashboards and alarms are read", {"IncomingBytes", "ParkedKeys"} <= names, True)
        response = invoke(f"{stack.name}-{PARK}", redrive_event())
        check("its function redrives its lot", response["shardlane"]["redrive"]["error"], "")
    finally:
        stack.destroy()
    check("no leftover is listed", stack.leftovers, [])
    check("nothing remains", inventory(), before)


def inventory() -> dict[str, set[str]]:
    def names(items: Any, key: str) -> set[str]:
        return {item[key] for item in items}

    bucket = f"cdk-{DEFAULT_QUALIFIER}-assets-{ACCOUNT}-{REGION}"
    return {
        "streams": set(client("kinesis").list_streams()["StreamNames"]),
        "tables": set(client("dynamodb").list_tables()["TableNames"]),
        "queues": set(client("sqs").list_queues().get("QueueUrls", ())),
        "functions": names(client("lambda").list_functions()["Functions"], "FunctionName"),
        "logs": names(client("logs").describe_log_groups()["logGroups"], "logGroupName"),
        "alarms": names(client("cloudwatch").describe_alarms()["MetricAlarms"], "AlarmName"),
        "assets": names(client("s3").list_objects_v2(Bucket=bucket).get("Contents", ()), "Key"),
    }


def single_stack_settings(old: Outputs) -> dict[str, Any]:
    mapping = {"starting_position": "AT_TIMESTAMP", "starting_timestamp_s": int(time.time())}
    return {
        "stream_arn": old["StreamArn"],
        "parking_table": old["ParkingTableName"],
        "payload_bucket": old["ParkingBucketName"],
        "standard": {"parking_consumer": old["StandardParkingConsumer"], "mapping": mapping},
        "efo": {"parking_consumer": old["EfoParkingConsumer"], "mapping": mapping},
        "worker": {
            "image": "public.ecr.aws/example/worker:1",
            "name": "order-worker",
            "lease_table": old["LeaseTableName"],
            "parking_table": old["WorkerParkingTableName"],
            "payload_bucket": old["WorkerParkingBucketName"],
        },
    }


def write_app(folder: Path, source: Path, stage: dict[str, Any] | None = None) -> None:
    context = json.loads((source / "cdk.json").read_bytes())["context"]
    if stage is not None:
        context |= {"stage": "old", "stages": {"old": stage}}
    config = {"app": f'"{sys.executable}" "{source / "app.py"}"', "context": context}
    folder.mkdir(exist_ok=True)
    (folder / "cdk.json").write_text(json.dumps(config), encoding="utf-8")


def extract(release: str, folder: Path) -> Path:
    archive = subprocess.run(
        ["git", "archive", release], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode != 0:
        sys.exit(f"error: release {release} is not in this clone: run `git fetch --unshallow`")
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


def cdk(folder: Path, *arguments: str) -> None:
    print(f"$ cdk {shlex.join(arguments)}", flush=True)
    package = f"aws-cdk@{os.environ.get(CDK_VERSION, 'latest')}"
    command = ["npx", "--yes", package, "--no-notices", *arguments]
    subprocess.run(command, cwd=folder, check=True, timeout=CDK_TIMEOUT_S)


def outputs(stack_prefix: str) -> Outputs:
    return {
        output["OutputKey"]: output["OutputValue"]
        for stack in client("cloudformation").describe_stacks()["Stacks"]
        if stack["StackName"].startswith(stack_prefix)
        for output in stack.get("Outputs", ())
    }


def variables(function: str) -> Any:
    config = client("lambda").get_function_configuration(FunctionName=function)
    return config["Environment"]["Variables"]


def put(stream: str, *payloads: bytes) -> None:
    for payload in payloads:
        client("kinesis").put_record(StreamName=stream, PartitionKey=KEY, Data=payload)


def invoke(function: str, event: dict[str, Any]) -> Any:
    response = client("lambda").invoke(FunctionName=function, Payload=json.dumps(event))
    result = json.load(response["Payload"])
    if "FunctionError" in response:
        sys.exit(f"error: {function} failed: {result}")
    return result


def parked(function: str) -> list[str]:
    """Returns the sequence numbers of the records in the function's parking lot."""
    settings = variables(function)
    items = client("dynamodb").scan(TableName=settings["PARKING_TABLE"])["Items"]
    prefix = f"lot#{settings['PARKING_CONSUMER']}#"
    return sorted(
        item["sequence_number"]["S"] for item in items if item["pk"]["S"].startswith(prefix)
    )


def redrive_skipping_first(function: str) -> Any:
    """Redrives ``KEY``, skipping its first record, and returns the number of records handled."""
    key_hash = hashlib.sha256(KEY.encode()).hexdigest()
    response = invoke(function, redrive_event([key_hash], skip_first="rehearsal"))
    return response["shardlane"]["redrive"]["keys"][key_hash]["handled"]


def sequence_numbers(stream: str) -> list[str]:
    iterator = client("kinesis").get_shard_iterator(
        StreamName=stream,
        ShardId="shardId-000000000000",
        ShardIteratorType="TRIM_HORIZON",
    )
    records = client("kinesis").get_records(ShardIterator=iterator["ShardIterator"])["Records"]
    return [record["SequenceNumber"] for record in records]


def stored(stage: Outputs) -> dict[str, list[Any]]:
    objects = client("s3").list_objects_v2(
        Bucket=stage["ParkingBucketName"], Prefix=f"shardlane/{stage['StandardParkingConsumer']}/"
    )
    return {
        "stream": sequence_numbers(stage["StreamName"]),
        "parked": parked(stage["StandardFunctionName"]),
        "s3": [item["Key"] for item in objects.get("Contents", ())],
        "leases": client("dynamodb").scan(TableName=stage["LeaseTableName"])["Items"],
    }


def wait_until(condition: Callable[[], bool]) -> None:
    """Waits until the condition is true, for at most ``TIMEOUT_S``.

    A timeout raises no error, so that the following check reports what is missing.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.5)


def check(claim: str, actual: object, expected: object) -> None:
    if actual != expected:
        sys.exit(f"failed: {claim}: expected {expected!r}, got {actual!r}")
    print(f"passed: {claim}", flush=True)


def main() -> None:
    parts = {
        function.__name__: function
        for function in (default, measure, example, update, upgrade, stages, verification)
    }
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=parts, nargs="+", help="run only these parts")
    only = parser.parse_args().only
    with tempfile.TemporaryDirectory() as name, emulator(Path(name)) as environment:
        os.environ.clear()
        os.environ.update(environment)
        # Put this environment first on PATH, because an app's cdk.json runs python3.
        os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
        cdk(Path(name), "bootstrap", f"aws://{ACCOUNT}/{REGION}")
        for part in only or parts:
            folder, started_s = Path(name) / part, time.monotonic()
            folder.mkdir()
            parts[part](folder)
            print(f"The part {part} took {time.monotonic() - started_s:.0f} s.", flush=True)
    print("The rehearsal passed.")


if __name__ == "__main__":
    main()
