"""Warns at synthesis about uses of the ``dead`` alarm, which a pause replaces."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import cast

import jsii
from aws_cdk import Annotations, CfnOutput, Stack, Stage
from aws_cdk import aws_cloudwatch as cloudwatch
from constructs import IConstruct, IValidation


@jsii.implements(IValidation)
class DeadAlarmCheck:
    """Warns if another stack, an export or a composite alarm refers to the ``dead`` alarm.

    An export cannot change while a stack imports it, and CloudWatch does not delete an alarm that a
    composite alarm uses. A validation runs after the CDK has resolved such references.
    """

    def __init__(self, alarm: cloudwatch.Alarm) -> None:
        self._alarm = alarm
        self._resource = cast(cloudwatch.CfnAlarm, alarm.node.default_child)
        self._references = (self._resource.ref, self._resource.attr_arn)

    def validate(self) -> list[str]:
        if users := list(self._describe_users()):
            Annotations.of(self._alarm).add_warning_v2(
                "shardlane:dead-alarm-in-use",
                f"The dead alarm is used by {' and '.join(users)}. A pause or a resume replaces "
                "this alarm, so that deployment can fail. Use an alarm of your own on the same "
                "metric instead. To pause without a deployment, run `aws lambda "
                "update-event-source-mapping --uuid UUID --no-enabled` and `aws events "
                "disable-rule --name RULE`.",
            )
        return []

    def _describe_users(self) -> Iterator[str]:
        for child in cast(Stage, Stage.of(self._alarm)).node.find_all():
            if isinstance(child, Stack) and self._is_imported_by(child):
                yield f"the stack {child.node.path}"
            elif isinstance(child, cloudwatch.CfnCompositeAlarm) and self._is_in_rule(child):
                yield f"the composite alarm {child.node.path.removesuffix('/Resource')}"
            elif isinstance(child, CfnOutput) and self._is_exported_by(child):
                yield f"the export {child.node.path}"

    def _is_imported_by(self, stack: Stack) -> bool:
        """Returns whether ``stack`` imports the alarm's name or ARN from another stack.

        A weak reference (``Fn::GetStackOutput``) is not an import, so it does not prevent the
        alarm's replacement.
        """
        top_stack = top_level_stack(stack)
        return top_stack is not top_level_stack(self._alarm) and any(
            "Fn::GetStackOutput" not in _resolve_to_json(top_stack, reference)
            for reference in self._references_in(stack)
        )

    def _references_in(self, stack: Stack) -> list[str]:
        """Returns the references to the alarm that ``stack`` uses.

        For the alarm's own stack, all references are returned. The CDK rewrites a reference that
        another stack uses, so a reference that resolves to the same value in both stacks is unused.
        """
        alarm_stack = Stack.of(self._alarm)
        return [
            reference
            for reference in self._references
            if stack is alarm_stack or stack.resolve(reference) != alarm_stack.resolve(reference)
        ]

    def _is_in_rule(self, composite: cloudwatch.CfnCompositeAlarm) -> bool:
        if self._is_referenced_in(composite, composite.alarm_rule):
            return True
        name = re.sub("paused$", "dead", str(self._resource.alarm_name))
        rule = _resolve_to_json(composite, composite.alarm_rule)
        return bool(re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w.-])", rule))

    def _is_exported_by(self, output: CfnOutput) -> bool:
        """Returns whether ``output`` is an export of the alarm that the app itself defines.

        The CDK's own exports matter only if a stack imports them.
        """
        is_generated = cast(IConstruct, output.node.scope).node.id == "Exports"
        return (
            bool(output.export_name)
            and not is_generated
            and self._is_referenced_in(output, output.value)
        )

    def _is_referenced_in(self, user: IConstruct, value: object) -> bool:
        references = self._references_in(Stack.of(user))
        return any(
            _resolve_to_json(user, reference) in _resolve_to_json(user, value)
            for reference in references
        )


def _resolve_to_json(scope: IConstruct, value: object) -> str:
    return json.dumps(Stack.of(scope).resolve(value))


def top_level_stack(construct: IConstruct) -> Stack:
    stack = Stack.of(construct)
    return top_level_stack(stack.nested_stack_parent) if stack.nested_stack_parent else stack
