"""Runs the worker as Fargate tasks, which use leases to share a stream's shards."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from aws_cdk import CfnOutput, Duration, RemovalPolicy, Stack, Validations
from aws_cdk import aws_dynamodb as dynamodb
from aws_cdk import aws_ec2 as ec2
from aws_cdk import aws_ecs as ecs
from aws_cdk import aws_iam as iam
from aws_cdk import aws_logs as logs
from constructs import Construct

from stacks.acknowledged import FROM_ECR, accept
from stacks.constructs import LotPart
from stacks.constructs.acknowledgments import acknowledge_wildcard
from stacks.constructs.function import retain_days
from stacks.constructs.stream_source import READ_CONSUMER, READ_STREAM
from stacks.errors import SettingsError
from stacks.settings import BUILT as BUILT
from stacks.settings import StageSettings
from stacks.stream import OrderStream
from stacks.worker_image import select_image

STATUS_PORT = 8_080
# A worker takes, renews, checkpoints and releases a lease with conditional writes, and scans the
# table to find the owners. ConditionCheckItem prevents parking by a worker that lost its lease.
HOLD_LEASES = [
    "dynamodb:ConditionCheckItem",
    "dynamodb:DeleteItem",
    "dynamodb:DescribeTable",
    "dynamodb:PutItem",
    "dynamodb:Scan",
    "dynamodb:UpdateItem",
]
FIND_CONSUMER = ["kinesis:DescribeStreamConsumer", "kinesis:ListStreamConsumers"]
# The health check is a Python script, because the image has no curl. It uses http.client, which
# ignores proxy variables, unlike urllib.
GET_HEALTH = (
    "import http.client, sys; c = http.client.HTTPConnection('127.0.0.1', {port}, timeout=15); "
    "c.request('GET', '/health'); r = c.getresponse(); print(r.read()); sys.exit(r.status != 200)"
)
NOT_ROOT = "65532:65532"
RESERVE_S = 15
"""The time reserved after the drain to write the final checkpoints and release the leases."""


class Worker(Construct):
    """A Fargate service that runs ``shardlane consume`` with the stage's ``worker`` settings.

    Args:
        environment: The container's variables.
        secrets: Variables that a task reads from Secrets Manager or Parameter Store when it starts.
        arguments: Further words of the command, such as ``["--batch", "100"]``.
        vpc: The tasks' VPC. By default, the worker creates one with public subnets.
        vpc_subnets: The tasks' subnets in ``vpc``. By default, these are its private subnets, or
            else its isolated ones, or else its public ones.

    Attributes:
        task_definition: Grant access to its ``task_role``.
        service: Its ``connections`` allow only outbound traffic to port 443, until you add a rule.

    Raises:
        SettingsError: A setting or an argument is invalid.

    Example::

        worker = self._add_worker(shared, orders, alarms, environment={"TABLE": table.table_name})
        table.grant_write_data(worker.task_definition.task_role)
    """

    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        settings: StageSettings,
        *,
        orders: OrderStream,
        part: LotPart,
        removal: RemovalPolicy,
        sources: Path,
        environment: Mapping[str, str] | None = None,
        secrets: Mapping[str, ecs.Secret] | None = None,
        arguments: Sequence[str] | None = None,
        vpc: ec2.IVpc | None = None,
        vpc_subnets: ec2.SubnetSelection | None = None,
    ) -> None:
        super().__init__(scope, construct_id)
        if vpc is None and vpc_subnets is not None:
            raise SettingsError("vpc_subnets requires vpc, the VPC that contains those subnets")
        self._settings = settings
        self._worker = settings.worker
        self._orders = orders
        self._part = part
        self._removal = removal
        self._leases = self._add_lease_table()
        if removal is RemovalPolicy.DESTROY:
            accept(self._leases, "DDB3")
        task = self.task_definition = self._add_task_definition()
        self._add_container(sources, environment, secrets, arguments or ())
        self._grant(task.task_role)
        if task.execution_role is not None:
            Validations.of(task.execution_role).acknowledge(FROM_ECR)
        self.service = self._add_service(vpc or self._add_vpc(), vpc_subnets)
        CfnOutput(Stack.of(self), "LeaseTableName", value=self._leases.table_name)

    def _add_lease_table(self) -> dynamodb.ITable:
        """Creates the lease table, or imports the one that the settings name.

        The schema is that of the Kinesis Client Library, which can take the table over.
        """
        if self._worker.lease_table is not None:
            return dynamodb.Table.from_table_name(self, "Leases", self._worker.lease_table)
        return dynamodb.Table(
            self,
            "Leases",
            partition_key=dynamodb.Attribute(name="leaseKey", type=dynamodb.AttributeType.STRING),
            billing_mode=dynamodb.BillingMode.PAY_PER_REQUEST,
            encryption=dynamodb.TableEncryption.AWS_MANAGED,
            point_in_time_recovery_specification=dynamodb.PointInTimeRecoverySpecification(
                point_in_time_recovery_enabled=self._removal is not RemovalPolicy.DESTROY
            ),
            removal_policy=self._removal,
        )

    def _add_task_definition(self) -> ecs.FargateTaskDefinition:
        worker = self._worker
        arm64 = self._settings.architecture == "arm64"
        return ecs.FargateTaskDefinition(
            self,
            "Task",
            cpu=worker.cpu_units,
            memory_limit_mib=worker.memory_mb,
            runtime_platform=ecs.RuntimePlatform(
                cpu_architecture=(
                    ecs.CpuArchitecture.ARM64 if arm64 else ecs.CpuArchitecture.X86_64
                ),
                operating_system_family=ecs.OperatingSystemFamily.LINUX,
            ),
        )

    def _add_container(
        self,
        sources: Path,
        environment: Mapping[str, str] | None,
        secrets: Mapping[str, ecs.Secret] | None,
        arguments: Sequence[str],
    ) -> None:
        command = self._build_command()
        _check_arguments(arguments, command)
        self.log_group = self._add_log_group("Logs")
        container = self.task_definition.add_container(
            "Worker",
            image=select_image(self, self._settings, sources),
            command=[*command, *arguments],
            environment=dict(environment or {}),
            secrets=dict(secrets or {}),
            user=NOT_ROOT,
            readonly_root_filesystem=True,
            # The time between SIGTERM and SIGKILL, in which the worker hands over its shards.
            stop_timeout=Duration.seconds(self._worker.stop_timeout_s),
            health_check=self._build_health_check(),
            logging=ecs.LogDrivers.aws_logs(stream_prefix="worker", log_group=self.log_group),
        )
        if self._worker.image == BUILT:
            # The volume takes its permissions from the Dockerfile's VOLUME. In another image, it
            # could belong to root, and would hide the files in /tmp.
            self.task_definition.add_volume(name="tmp")
            container.add_mount_points(
                ecs.MountPoint(container_path="/tmp", source_volume="tmp", read_only=False)
            )

    @property
    def _status_port(self) -> int:
        if self._worker.status_port is not None:
            return self._worker.status_port
        return STATUS_PORT if self._worker.image == BUILT else 0

    def _build_health_check(self) -> ecs.HealthCheck:
        """Returns a health check that requests ``/health`` from the worker's status port.

        Without a status port, it checks only that the container's main process exists. ECS runs the
        check inside the container, so the worker needs to listen only on the loopback address.
        """
        port = self._status_port
        probe = GET_HEALTH.format(port=port) if port else "import os; os.kill(1, 0)"
        return ecs.HealthCheck(
            command=["CMD", "python", "-c", probe],
            interval=Duration.seconds(30),
            # Allow a long timeout, because the check shares a fraction of a vCPU with the worker,
            # which can be busy.
            timeout=Duration.seconds(20),
            retries=3,
            start_period=Duration.seconds(120),
        )

    def _build_command(self) -> list[str]:
        worker = self._worker
        source = "polling"
        if worker.source == "efo":
            source = f"efo:{self._orders.for_boto3.stream_consumer_name}"
        timeout_s = worker.handler_timeout_s
        return [
            # Pass an existing stream's ARN, because a name would refer to the task's own account.
            self._settings.stream_arn or self._orders.stream.stream_name,
            *("--handler", worker.handler),
            *("--source", source),
            *("--workers", str(worker.workers)),
            "--by-key",
            *("--leases", f"dynamodb:{self._leases.table_name}"),
            # Omit --start for the default position, because a worker logs a warning if existing
            # leases override an explicit --start.
            *(("--start", worker.start) if worker.start != "latest" else ()),
            *("--drain", str(worker.stop_timeout_s - RESERVE_S)),
            *("--on-failure", self._settings.policy),
            *("--consumer", self._part.consumer),
            *("--parking-table", self._part.lot.table.table_name),
            *(("--status-port", str(self._status_port)) if self._status_port else ()),
            *(("--handler-timeout", str(timeout_s)) if timeout_s else ()),
            "--metrics",
            "--quiet",
        ]

    def _grant(self, role: iam.IRole) -> None:
        stream = self._orders.stream
        statements = [(READ_STREAM, stream.stream_arn), (HOLD_LEASES, self._leases.table_arn)]
        if self._worker.source == "efo":
            consumer = self._orders.for_boto3
            # A stream consumer's ARN ends in its creation time. Also allow the ARN without a time,
            # which Kinesis uses to authorize a lookup by name. Allow any other time too, because
            # the time changes when the consumer is registered again.
            arn_prefix = f"{stream.stream_arn}/consumer/{consumer.stream_consumer_name}"
            reason = "The wildcard matches only the creation time of one named stream consumer."
            acknowledge_wildcard(role, f"{arn_prefix}:*", reason)
            statements += [
                (FIND_CONSUMER, stream.stream_arn),
                (READ_CONSUMER, consumer.stream_consumer_arn),
                (READ_CONSUMER, arn_prefix),
                (READ_CONSUMER, f"{arn_prefix}:*"),
            ]
        for actions, arn in statements:
            iam.Grant.add_to_principal(grantee=role, actions=actions, resource_arns=[arn])
        self._part.lot.grant(role)
        if stream.encryption_key is not None:
            stream.encryption_key.grant_decrypt(role)

    def _add_service(
        self, network: ec2.IVpc, subnets: ec2.SubnetSelection | None
    ) -> ecs.FargateService:
        cluster = ecs.Cluster(
            self,
            "Cluster",
            vpc=network,
            container_insights_v2=ecs.ContainerInsights.ENABLED,
        )
        group = ec2.SecurityGroup(
            self,
            "Outwards",
            vpc=network,
            # Changing the description would replace the group.
            description="The worker calls AWS over TLS and nobody calls it",
            allow_all_outbound=False,
        )
        group.add_egress_rule(ec2.Peer.any_ipv4(), ec2.Port.tcp(443), "AWS APIs")
        return ecs.FargateService(
            self,
            "Service",
            cluster=cluster,
            task_definition=self.task_definition,
            desired_count=self._worker.tasks,
            vpc_subnets=subnets,
            assign_public_ip=_is_public(network, subnets or ec2.SubnetSelection()),
            security_groups=[group],
            # A new task starts before an old one stops, so shards are handed over without
            # waiting for a lease to expire.
            min_healthy_percent=100,
            max_healthy_percent=200,
            circuit_breaker=ecs.DeploymentCircuitBreaker(rollback=True),
        )

    def _add_vpc(self) -> ec2.Vpc:
        """Creates the worker's VPC with flow logs.

        Uses public subnets to avoid the cost of a NAT gateway. All traffic is outbound.
        """
        network = ec2.Vpc(
            self,
            "Network",
            max_azs=2,
            nat_gateways=0,
            subnet_configuration=[
                ec2.SubnetConfiguration(name="worker", subnet_type=ec2.SubnetType.PUBLIC)
            ],
        )
        network.add_flow_log(
            "Flows",
            destination=ec2.FlowLogDestination.to_cloud_watch_logs(self._add_log_group("Flow")),
        )
        return network

    def _add_log_group(self, construct_id: str) -> logs.LogGroup:
        group = logs.LogGroup(self, construct_id, removal_policy=self._removal)
        retain_days(group, self._settings.log_retention_days)
        return group


def _check_arguments(arguments: Sequence[str], command: Sequence[str]) -> None:
    """Rejects an option that ``command`` already has, because the parser keeps the last value.

    The parser also accepts ``--option=value``, and any unambiguous start of an option's name.
    """
    is_list = isinstance(arguments, list | tuple)
    if not (is_list and all(isinstance(word, str) for word in arguments)):
        raise SettingsError(
            f'arguments must be a list of strings, such as ["--batch", "100"], got {arguments!r}'
        )
    names = [word.partition("=")[0] for word in arguments if word.startswith("--")]
    for name in names:
        if options := [word for word in command if word.startswith(name)]:
            raise SettingsError(
                f"arguments must not contain {name}, because the app sets {options[0]}. To change "
                "the worker's settings, see docs/operations/worker.md#run-it-on-fargate."
            )


def _is_public(vpc: ec2.IVpc, selection: ec2.SubnetSelection) -> bool:
    """Returns whether all selected subnets are public. One that is imported by ID is not."""
    if isinstance(selection, dict):  # The CDK accepts a dict wherever it expects a struct.
        selection = ec2.SubnetSelection(**selection)
    if selection.subnets is None:
        return vpc.select_subnets(
            subnet_type=selection.subnet_type, subnet_group_name=selection.subnet_group_name
        ).has_public
    # In Python, select_subnets raises an error for a subnet that is imported by ID.
    public = {subnet.node.path for subnet in vpc.public_subnets}
    return all(
        isinstance(subnet, ec2.PublicSubnet) or subnet.node.path in public
        for subnet in selection.subnets
    )
