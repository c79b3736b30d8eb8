"""Creates functions for the tests of the constructs, and reads the constructs' warnings."""

import json

from aws_cdk import Duration, aws_iam, aws_lambda

from tools.template.reference_app import FUNCTION_ARN, ROLE_ARN

ALARM = "AWS::CloudWatch::Alarm"


def new_function(stack, name="Function", **arguments):
    return aws_lambda.Function(
        stack,
        name,
        runtime=aws_lambda.Runtime.PYTHON_3_13,
        code=aws_lambda.Code.from_inline("handler = print"),
        handler="index.handler",
        **{"timeout": Duration.seconds(30)} | arguments,
    )


def imported(stack, arn=FUNCTION_ARN, **arguments):
    """Return a function that is defined outside the app, with its role."""
    role = aws_iam.Role.from_role_arn(stack, "Role", ROLE_ARN)
    return aws_lambda.Function.from_function_attributes(
        stack, "Function", function_arn=arn, role=role, **arguments
    )


def warnings_of(made, stack):
    """Return shardlane's warnings for one stack of a synthesized assembly."""
    metadata = json.loads((made.folder / f"{stack}.metadata.json").read_text("utf-8"))
    return [
        each["data"]
        for _, entries in sorted(metadata.items())
        for each in entries
        if each["type"] == "aws:cdk:warning" and "shardlane:" in each["data"]
    ]
