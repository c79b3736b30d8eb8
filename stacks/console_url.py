"""A stack output that links to the AWS Management Console of the stack's partition."""

from __future__ import annotations

from aws_cdk import Aws, CfnCondition, CfnOutput, Fn, Stack

CONSOLE_HOSTS = {
    "aws": "console.aws.amazon.com",
    "aws-cn": "console.amazonaws.cn",
    "aws-us-gov": "console.amazonaws-us-gov.com",
    "aws-eusc": "console.amazonaws-eusc.eu",
}
"""These cannot be derived from ``AWS::URLSuffix``. The isolated partitions have no public host."""


def add_console_url(stack: Stack, output_id: str, path: str) -> None:
    """Adds the output, unless the stack is deployed to a partition without a public console."""
    host = ""
    conditions: list[CfnCondition] = []
    for partition, name in CONSOLE_HOSTS.items():
        is_partition = Fn.condition_equals(Aws.PARTITION, partition)
        condition = CfnCondition(stack, f"Partition-{partition}", expression=is_partition)
        # The first host needs no test, because the output's condition excludes other partitions.
        host = Fn.condition_if(condition.logical_id, name, host).to_string() if conditions else name
        conditions.append(condition)
    has_console = CfnCondition(stack, "HasConsole", expression=Fn.condition_or(*conditions))
    CfnOutput(stack, output_id, value=f"https://{host}/{path}", condition=has_console)
