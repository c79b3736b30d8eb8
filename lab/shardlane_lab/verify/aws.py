"""Deploys the verification's stack to an account, and removes it again."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from botocore.exceptions import BotoCoreError, ClientError

from shardlane_cli.common.aws import Clients, describe_aws_error, get_error_code
from shardlane_lab.dashboard.definition import parse_alarm, parse_widgets
from shardlane_lab.dashboard.metrics import Metric
from shardlane_lab.errors import LabError
from shardlane_lab.experiment.deployed import existing_stacks, is_transient, outputs_of
from shardlane_lab.verify.evidence import Transition
from shardlane_lab.verify.plan import unique_name

NPX = "npx"
MAX_DELETE_WAIT_S = 1_200
MAX_DELETE_ATTEMPTS = 3
POLL_S = 10.0
UNCONFIRMED = "the deletion was not confirmed"


class DeploymentFailed(LabError):
    """CloudFormation could not create a resource of the stack."""


class Leftover(NamedTuple):
    what: str
    reason: str
    command: list[str]
    """The AWS CLI command that removes it."""


class TemporaryStack:
    """A CloudFormation stack with a unique name. Only resources that carry this name are changed or
    deleted."""

    def __init__(self, clients: Clients, qualifier: str) -> None:
        self.name, self.clients, self.qualifier = unique_name(), clients, qualifier
        self.region: str = clients("cloudformation").meta.region_name
        self.account: str = clients("sts").get_caller_identity()["Account"]
        self.outputs: Mapping[str, str] = {}
        self._bucket = f"cdk-{qualifier}-assets-{self.account}-{self.region}"
        self._transitions: set[Transition] = set()
        self.leftovers: list[Leftover] = []
        """The resources that may still exist. The list stays valid if ``destroy`` is
        interrupted."""

    def require_bootstrap(self) -> None:
        try:
            self.clients("ssm").get_parameter(Name=f"/cdk-bootstrap/{self.qualifier}/version")
        except ClientError as error:
            if get_error_code(error) != "ParameterNotFound":
                raise
            raise LabError(
                f"this account is not bootstrapped for the CDK in {self.region}, and this command "
                f"never bootstraps it. Run `npx aws-cdk@latest bootstrap aws://{self.account}/"
                f"{self.region}` yourself, or pass the --qualifier of an existing bootstrap"
            ) from None

    def deploy(self, assembly: Path, profile: str | None) -> None:
        arguments = ["deploy", self.name, "--exclusively", "--app", str(assembly)]
        arguments += ["--require-approval=never", "--progress=events"]
        arguments += [f"--profile={profile}"] if profile else []
        region = {"AWS_REGION": self.region, "AWS_DEFAULT_REGION": self.region}
        self.leftovers = [self._build_stack_leftover(), self._build_assets_leftover()]
        if exit_code := _run(
            [*_build_cdk_command(assembly), *arguments], assembly, os.environ | region
        ):
            if reasons := self._list_failures():
                raise DeploymentFailed("; ".join(reasons[:3]))
            raise LabError(f"`cdk deploy` ended with exit code {exit_code}; see its output above")
        self.outputs = outputs_of(existing_stacks(self.clients, self.name).values())

    def _list_failures(self) -> list[str]:
        """Returns why resources could not be created, starting with the first one."""
        if not existing_stacks(self.clients, self.name):
            return []
        events = self._read_all_pages(
            "cloudformation", "describe_stack_events", StackName=self.name
        )
        return [
            f"{event['LogicalResourceId']}: {event.get('ResourceStatusReason')}"
            for event in reversed(events.get("StackEvents", []))
            if event.get("ResourceStatus") == "CREATE_FAILED"
        ]

    def metrics(self) -> list[Metric]:
        widgets = (
            widget for body in self._read_dashboards().values() for widget in parse_widgets(body)
        )
        alarms = self._read_all_pages(
            "cloudwatch", "describe_alarms", AlarmNamePrefix=f"{self.name}-"
        )
        return [line.metric for widget in widgets for line in widget.lines if line.metric] + [
            parse_alarm(alarm["AlarmName"], alarm).metric
            for alarm in alarms.get("MetricAlarms", [])
            if "MetricName" in alarm
        ]

    def dashboard_messages(self) -> list[str]:
        """Returns CloudWatch's validation messages for the dashboards. CloudFormation discards
        these messages, so each dashboard is written again to get them."""
        put_dashboard = self.clients("cloudwatch").put_dashboard
        return [
            f"{message.get('DataPath')}: {message.get('Message')}"
            for name, body in self._read_dashboards().items()
            for message in put_dashboard(DashboardName=name, DashboardBody=body).get(
                "DashboardValidationMessages", []
            )
        ]

    def _read_dashboards(self) -> dict[str, str]:
        response = self._read_all_pages(
            "cloudwatch", "list_dashboards", DashboardNamePrefix=f"{self.name}-"
        )
        get_dashboard = self.clients("cloudwatch").get_dashboard
        names = (entry["DashboardName"] for entry in response.get("DashboardEntries", []))
        return {name: get_dashboard(DashboardName=name)["DashboardBody"] for name in names}

    def transitions(self) -> list[Transition]:
        """Returns the alarms' state changes so far, read from the notification queue."""
        sqs, url = self.clients("sqs"), self.outputs["NotificationQueueUrl"]
        request = {"QueueUrl": url, "MaxNumberOfMessages": 10, "WaitTimeSeconds": 2}
        while messages := sqs.receive_message(**request).get("Messages"):
            for message in messages:
                body = json.loads(message["Body"])
                at_ms = datetime.fromisoformat(body["StateChangeTime"]).timestamp() * 1000
                alarm = body["AlarmName"].removeprefix(f"{self.name}-")
                self._transitions.add(Transition(at_ms, alarm, body["NewStateValue"]))
                sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
        return sorted(self._transitions)

    def destroy(self) -> None:
        """Deletes the stack and its assets, and lists any remaining resources in ``leftovers``."""
        try:
            stack_leftovers = _try_delete(self._delete_stack, self._build_stack_leftover)
        except KeyboardInterrupt:  # Stop waiting, but make sure that the deletion has begun.
            with suppress(BotoCoreError, ClientError):
                self.clients("cloudformation").delete_stack(StackName=self.name)
            raise
        self.leftovers = [*stack_leftovers, self._build_assets_leftover()]
        self.leftovers = [
            *stack_leftovers,
            *_try_delete(self._delete_assets, self._build_assets_leftover),
        ]

    def _delete_stack(self) -> Iterator[Leftover]:
        deadline_s, attempts = time.monotonic() + MAX_DELETE_WAIT_S, 0
        while True:
            try:
                stack = existing_stacks(self.clients, self.name).get(self.name)
                if stack is None or stack["StackStatus"] == "DELETE_COMPLETE":
                    break
                attempts += stack["StackStatus"] == "DELETE_FAILED"
                if attempts >= MAX_DELETE_ATTEMPTS or time.monotonic() >= deadline_s:
                    yield self._build_stack_leftover(
                        stack.get("StackStatusReason") or stack["StackStatus"]
                    )
                    return
                if stack["StackStatus"] != "DELETE_IN_PROGRESS":
                    self.clients("cloudformation").delete_stack(StackName=self.name)
            except (BotoCoreError, ClientError) as error:
                # CloudFormation refuses to delete a stack in some transient states.
                is_busy = isinstance(error, ClientError) and "IN_PROGRESS" in str(error)
                if time.monotonic() >= deadline_s or not (is_busy or is_transient(error)):
                    raise
            time.sleep(POLL_S)
        prefix = f"/aws/lambda/{self.name}-"
        groups = self._read_all_pages("logs", "describe_log_groups", logGroupNamePrefix=prefix)
        for name in (group["logGroupName"] for group in groups.get("logGroups", [])):
            command = ["aws", "logs", "delete-log-group", "--log-group-name", name]
            yield Leftover(f"Log group {name}", "it outlived the stack", command)

    def _delete_assets(self) -> Iterator[Leftover]:
        """Deletes the stack's assets, and yields a leftover if any remain. The bootstrap bucket is
        versioned, so each version is deleted."""
        response = self._read_all_pages(
            "s3", "list_object_versions", Bucket=self._bucket, Prefix=f"{self.name}/"
        )
        versions = [
            {"Key": version["Key"], "VersionId": version["VersionId"]}
            for version in response.get("Versions", [])
        ]
        if versions:
            delete = self.clients("s3").delete_objects
            if errors := delete(Bucket=self._bucket, Delete={"Objects": versions}).get("Errors"):
                yield self._build_assets_leftover(str(errors[0].get("Code")))

    def _build_stack_leftover(self, reason: str = UNCONFIRMED) -> Leftover:
        command = ["aws", "cloudformation", "delete-stack", "--stack-name", self.name]
        return Leftover(f"Stack {self.name}", reason, command)

    def _build_assets_leftover(self, reason: str = UNCONFIRMED) -> Leftover:
        url = f"s3://{self._bucket}/{self.name}/"
        return Leftover(f"Assets in {url}", reason, ["aws", "s3", "rm", url, "--recursive"])

    def _read_all_pages(self, service: str, operation: str, **request: str) -> Any:
        pages = self.clients(service).get_paginator(operation).paginate(**request)
        return pages.build_full_result()


def _build_cdk_command(assembly: Path) -> list[str]:
    """Returns the command that runs the CDK CLI through npx. It requests at least the version that
    the cloud assembly needs, because npx prefers any installed CLI in the requested version range,
    even an old one."""
    version = json.loads((assembly / "manifest.json").read_bytes()).get("minimumCliVersion")
    return [NPX, "--yes", f"aws-cdk@^{version}" if version else "aws-cdk@latest", "--no-notices"]


def _try_delete(
    delete: Callable[[], Iterator[Leftover]], build_leftover: Callable[[str], Leftover]
) -> list[Leftover]:
    try:
        return list(delete())
    except (BotoCoreError, ClientError) as error:
        return [build_leftover(describe_aws_error(error))]


def _run(command: Sequence[str], folder: Path, environment: Mapping[str, str]) -> int:
    """Runs the command and returns its exit code. After Ctrl-C, it kills the command's processes,
    so that none of them creates the stack after its deletion."""
    with subprocess.Popen(
        command, cwd=folder, env=environment, stdout=sys.stderr, start_new_session=True
    ) as process:
        try:
            return process.wait()
        except BaseException:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            raise
