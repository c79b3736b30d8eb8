"""The building blocks of the functions in the measurement app."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from aws_cdk import BundlingOptions, Duration, RemovalPolicy
from aws_cdk import aws_iam as iam
from aws_cdk import aws_lambda as lambda_
from aws_cdk import aws_logs as logs
from constructs import Construct

from .bytecode import find_interpreter
from .package_checks import add_package_check
from .pip_install import INSTALL_ARGUMENTS, PipBundle

RUNTIME = lambda_.Runtime.PYTHON_3_13
RUNTIMES = [RUNTIME, lambda_.Runtime.PYTHON_3_14]
"""The runtimes that the layers support. The layers contain only pure Python."""
LEFTOVERS = [
    "**/__pycache__",
    "**/*.pyc",
    "**/*.egg-info",
    "**/.mypy_cache",
    "**/.ruff_cache",
    "**/.pytest_cache",
    "**/.DS_Store",
    "**/.venv",
]
"""Files that tools generate in a source folder. They differ between machines, so they would change
an asset's hash and update the function at every deployment."""
RESERVED_ARGUMENTS = {
    "runtime": f"The app's functions and their packages use {RUNTIME.name}.",
    "memory_size": "Pass memory_mb instead.",
    "timeout": "Pass timeout_s instead.",
    "reserved_concurrent_executions": "Pass reserved_concurrency instead.",
    "function_name": "Pass name instead.",
    "log_group": "Pass log_group_name instead.",
    "log_retention": "Pass log_retention_days instead.",
    "log_removal_policy": "Pass removal_policy instead.",
}
"""The arguments of ``aws_lambda.Function`` that ``ConsumerFunction`` sets, with advice for each."""


class DependenciesLayer(lambda_.LayerVersion):
    """A layer with the packages in ``folder/requirements.txt``, which pip installs at synthesis.

    The asset's hash covers the requirements and ``command``, so pip runs again only if a
    requirement or one of its own arguments changes.
    """

    def __init__(
        self, scope: Construct, construct_id: str, *, folder: Path, bytecode: bool = False
    ) -> None:
        interpreter = find_interpreter(RUNTIME.name) if bytecode else None
        bundling = BundlingOptions(
            image=RUNTIME.bundling_image,  # The CDK requires an image, but never pulls it.
            command=[
                "pip",
                *INSTALL_ARGUMENTS,
                *(["compileall", RUNTIME.name] if bytecode else []),
            ],
            local=PipBundle(folder / "requirements.txt", interpreter),
        )
        super().__init__(
            scope,
            construct_id,
            code=lambda_.Code.from_asset(
                str(folder), exclude=[*LEFTOVERS, "*.in"], bundling=bundling
            ),
            compatible_runtimes=RUNTIMES,
            description="shardlane: Powertools for AWS Lambda and its dependencies",
        )


class ConsumerFunction(Construct):
    """A function with its role and log group. ``KeyedConsumer`` connects it to a stream.

    ``options`` are passed to ``aws_lambda.Function``. Those in ``RESERVED_ARGUMENTS`` raise a
    ``TypeError``.
    """

    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        *,
        code: Path,
        handler: str,
        memory_mb: int,
        timeout_s: int,
        layers: Sequence[lambda_.ILayerVersion],
        environment: Mapping[str, str],
        architecture: str,
        log_retention_days: int,
        removal_policy: RemovalPolicy,
        name: str | None = None,
        log_group_name: str | None = None,
        reserved_concurrency: int | None = None,
        role: iam.IRole | None = None,
        **options: Any,
    ) -> None:
        reject_reserved(options, RESERVED_ARGUMENTS)
        super().__init__(scope, construct_id)
        # A log group that Lambda creates never expires. By default this one has a generated name,
        # because a retained group with a fixed name would block the next deployment.
        self.log_group = logs.LogGroup(
            self, "Logs", log_group_name=log_group_name, removal_policy=removal_policy
        )
        retain_days(self.log_group, log_retention_days)
        self.function = lambda_.Function(
            self,
            "Function",
            function_name=name,
            runtime=RUNTIME,
            architecture=(
                lambda_.Architecture.ARM_64
                if architecture == "arm64"
                else lambda_.Architecture.X86_64
            ),
            code=lambda_.Code.from_asset(str(code), exclude=LEFTOVERS),
            handler=handler,
            memory_size=memory_mb,
            timeout=Duration.seconds(timeout_s),
            layers=list(layers),
            environment=dict(environment),
            log_group=self.log_group,
            role=self._prepare_role(role, in_vpc=options.get("vpc") is not None),
            reserved_concurrent_executions=reserved_concurrency,
            **options,
        )
        add_package_check(self.function)
        # The CDK declares the dependency on the role twice, as a reference and as DependsOn, so
        # cfn-lint's warning about the redundancy is suppressed.
        cast(lambda_.CfnFunction, self.function.node.default_child).add_metadata(
            "cfn-lint", {"config": {"ignore_checks": ["W3005"]}}
        )

    def _prepare_role(self, role: iam.IRole | None, *, in_vpc: bool) -> iam.IRole:
        """Returns ``role`` or a new role, with access to the function's log group and network.

        The managed policy AWSLambdaBasicExecutionRole is not used, because it would allow every
        log group of the account.
        """
        if role is None:
            role = iam.Role(self, "Role", assumed_by=iam.ServicePrincipal("lambda.amazonaws.com"))
        # CloudFormation cannot attach an AWS managed policy to an imported role.
        if in_vpc and iam.Role.is_role(role):
            policy_name = "service-role/AWSLambdaVPCAccessExecutionRole"
            role.add_managed_policy(iam.ManagedPolicy.from_aws_managed_policy_name(policy_name))
        role.add_to_principal_policy(
            iam.PolicyStatement(
                actions=["logs:CreateLogStream", "logs:PutLogEvents"],
                resources=[self.log_group.log_group_arn],
            )
        )
        return role


def reject_reserved(options: Mapping[str, Any], advice: Mapping[str, str]) -> None:
    """Raises a ``TypeError`` for the first option that has an entry in ``advice``."""
    for name in options:
        if name in advice:
            raise TypeError(f"{name} cannot be passed, because the app sets it. {advice[name]}")


def retain_days(group: logs.LogGroup, days: int) -> None:
    """Sets the log group's retention in days.

    The value is set on the CloudFormation resource, because ``LogGroup`` accepts only an enum.
    """
    cast(logs.CfnLogGroup, group.node.default_child).retention_in_days = days
