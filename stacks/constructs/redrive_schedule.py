"""The EventBridge rule that invokes a consumer function to redrive its parked keys."""

from __future__ import annotations

from typing import Any, cast

import jsii
from aws_cdk import AspectPriority, Aspects, Aws, Duration, IAspect
from aws_cdk import aws_events as events
from aws_cdk import aws_events_targets as targets
from aws_cdk import aws_lambda as lambda_
from constructs import Construct, IConstruct

MAX_INTERVAL_MIN = 1_440
MAX_EVENT_AGE_S = 60


class RedriveSchedule(events.Rule):
    """A rule that invokes the function at a fixed interval to redrive its parked keys.

    A failed run is not retried, because the next scheduled run does the same work.
    """

    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        *,
        function: lambda_.IFunction,
        consumer: str,
        source_arn: str,
        every_min: int,
    ) -> None:
        super().__init__(
            scope,
            construct_id,
            description=f"Redrives the parked keys of {consumer}",
            schedule=events.Schedule.rate(Duration.minutes(every_min)),
            targets=[
                targets.LambdaFunction(
                    function,
                    event=events.RuleTargetInput.from_object(_build_event(function, source_arn)),
                    retry_attempts=0,
                    max_event_age=Duration.seconds(MAX_EVENT_AGE_S),
                )
            ],
        )
        # Add the invoke permission if the CDK omitted it. That happens when it cannot tell that an
        # imported function is in the stack's account.
        if not any(isinstance(child, lambda_.CfnPermission) for child in self.node.children):
            lambda_.CfnPermission(
                self,
                "Permission",
                action="lambda:InvokeFunction",
                function_name=function.function_arn,
                principal="events.amazonaws.com",
                source_arn=self.rule_arn,
            )
        Aspects.of(self).add(_NoAsyncRetries(function), priority=AspectPriority.MUTATING)

    def disable(self) -> None:
        cast(events.CfnRule, self.node.default_child).state = "DISABLED"


@jsii.implements(IAspect)
class _NoAsyncRetries:
    """Turns off retries of asynchronous invocations, unless the app has configured them.

    It runs at synthesis, so the app can still call ``configure_async_invoke`` itself.
    """

    def __init__(self, function: lambda_.IFunction) -> None:
        self._function = function

    def visit(self, node: IConstruct) -> None:
        if self._function.node.try_find_child("EventInvokeConfig") is None:
            self._function.configure_async_invoke(
                retry_attempts=0, max_event_age=Duration.seconds(MAX_EVENT_AGE_S)
            )


def _build_event(function: lambda_.IFunction, source_arn: str) -> dict[str, Any]:
    """Builds the redrive request as a valid Kinesis event, since user code may read it first."""
    record = {
        "kinesisSchemaVersion": "1.0",
        "partitionKey": "shardlane-redrive",
        "sequenceNumber": "0",
        "data": "e30=",
        "approximateArrivalTimestamp": 0,
    }
    entry = {
        "eventSource": "aws:kinesis",
        "eventVersion": "1.0",
        "eventName": "aws:kinesis:record",
        # EventBridge inserts a unique ID, so an idempotency decorator does not skip the request as
        # a duplicate.
        "eventID": f"shardId-000000000000:{events.EventField.event_id}",
        "awsRegion": Aws.REGION,
        "invokeIdentityArn": function.role.role_arn if function.role else "",
        "eventSourceARN": source_arn,
        "kinesis": record,
        "shardlane": {"redrive": {"keys": "due"}},
    }
    return {"Records": [entry]}
