"""Synthesis notes a batching window that can fire the ``iterator-age`` alarm."""

import pytest
from aws_cdk import App, Stack, aws_kinesis

from stacks.constructs import AlarmProps, KeyedConsumer, MappingProps
from tests.stacks.construct_helpers import new_function


@pytest.mark.parametrize(
    ("window_s", "alarms", "is_noted"),
    [
        (59, AlarmProps(), False),
        (60, AlarmProps(), True),
        (300, AlarmProps(late_after_s=360), False),
        (30, AlarmProps(late_after_s=20), True),
    ],
)
def test_a_window_at_the_threshold_is_noted_without_a_warning(tmp_path, window_s, alarms, is_noted):
    stack = Stack(App(outdir=str(tmp_path)), "app")
    consumer = KeyedConsumer(
        stack,
        "Billing",
        function=new_function(stack),
        source=aws_kinesis.Stream(stack, "Orders"),
        consumer="billing",
        mapping=MappingProps(batching_window_s=window_s),
        alarms=alarms,
    )
    entries = consumer.alarms.node.metadata
    levels = [entry.type for entry in entries if f"window of {window_s} seconds" in entry.data]
    assert levels == (["aws:cdk:info"] if is_noted else [])
    alarm = consumer.alarms.by_name["iterator-age"].node.default_child
    assert alarm.threshold == alarms.late_after_s * 1_000
