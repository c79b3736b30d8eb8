"""A stack output that links to the AWS Management Console of the stack's partition."""

from __future__ import annotations

from aws_cdk import Aws, CfnCondition, CfnOutput, Fn, Stack

CONSOLE_HOSTS = {
    "aws": "console.aws.amazon.com",
    "aws-cn": "console.amazonaws.cn",
    "aws-us-gov": "console.amazonaws-us-gov.com",
    "aws-eusc": "console.amazonaws-eusc.eu",
}
"""The console's host in each partition, which cannot be derived from ``AWS::URLSuffix``. The
isolated partitions have no public host."""


def add_console_url(stack: Stack, output_id: str, path: str) -> None:
    """Adds a CloudFormation output with the URL of ``path`` in the AWS Management Console.

    CloudFormation omits the output in an AWS partition that has no public console.
    """
    is_in = {
        partition: Fn.condition_equals(Aws.PARTITION, partition) for partition in CONSOLE_HOSTS
    }
    has_console = CfnCondition(stack, "HasConsole", expression=Fn.condition_or(*is_in.values()))
    (_, host), *other_partitions = CONSOLE_HOSTS.items()
    for partition, other_host in other_partitions:
        condition = CfnCondition(stack, f"Partition-{partition}", expression=is_in[partition])
        host = Fn.condition_if(condition.logical_id, other_host, host).to_string()
    CfnOutput(stack, output_id, value=f"https://{host}/{path}", condition=has_console)
