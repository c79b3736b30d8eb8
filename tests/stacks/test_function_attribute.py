"""``KeyedConsumer.function``, including in subclasses that have their own."""

import pytest
from aws_cdk import App, Stack, aws_kinesis, aws_sqs
from aws_cdk.assertions import Template

from stacks.constructs import KeyedConsumer
from tests.stacks.construct_helpers import new_function


class AssignsFirst(KeyedConsumer):
    def __init__(self, *args, **kwargs):
        self.function = "own"
        super().__init__(*args, **kwargs)


class AssignsLast(KeyedConsumer):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.function = "own"


class HasProperty(KeyedConsumer):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self._function = "own"

    @property
    def function(self):
        return self._function


class HasClassAttribute(KeyedConsumer):
    function = "own"


def connect(construct):
    stack = Stack(App(), "shop")
    function, source = new_function(stack), aws_kinesis.Stream(stack, "Orders")
    consumer = construct(stack, "B", function=function, source=source, consumer="b", alarms=None)
    return stack, function, consumer


def test_the_function_can_receive_a_grant():
    stack, function, consumer = connect(KeyedConsumer)
    assert consumer.function is function
    aws_sqs.Queue(stack, "Own").grant_purge(consumer.function)
    assert "sqs:PurgeQueue" in str(Template.from_stack(stack).find_resources("AWS::IAM::Policy"))


@pytest.mark.parametrize("subclass", [AssignsFirst, AssignsLast, HasProperty, HasClassAttribute])
def test_a_subclass_keeps_its_own_attribute(subclass):
    _, _, consumer = connect(subclass)
    assert consumer.function == "own"
