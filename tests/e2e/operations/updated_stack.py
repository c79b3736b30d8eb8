"""A local stack that applies one synthesized template after another, as CloudFormation does.

Streams, tables and queues keep their data, and an updated mapping keeps its position. New resources
are created before old ones are deleted.
"""

import asyncio
import threading
import uuid
from contextlib import contextmanager
from dataclasses import replace

from shardlane_lab.aws.mapping import register_consumer
from shardlane_lab.aws.sandbox import system_wall_ms
from shardlane_lab.aws.services import create_resources
from shardlane_lab.aws.stack import LocalStack
from shardlane_lab.aws.template import Template, read_assembly
from shardlane_lab.kinesis.client import InProcessKinesis
from tests.stacks.cloud_assembly import CloudAssembly
from tests.stacks.deployment import conflicts, replaced

HANG_S = 300
MAPPING = "AWS::Lambda::EventSourceMapping"
STORES = ("AWS::DynamoDB::Table", "AWS::Kinesis::Stream", "AWS::SQS::Queue")


class AlreadyExistsError(Exception):
    """CloudFormation would reject the deployment."""


class UpdatedStack(LocalStack):
    def __init__(self, streams):
        super().__init__(Template(streams=streams, consumers=(), functions=(), mappings=()))
        self.assembly = None
        self.uuids = {}
        """The UUID of each mapping that the deployed template created, by logical ID."""
        self._schedules = ()
        self._created = set()
        self._last_put = {}

    async def deploy(self, folder):
        assembly, template = CloudAssembly(folder), read_assembly(folder)
        removed = self._check_update(assembly)
        await self._create_resources(template)
        await self._stop_mappings()
        await self._replace_functions(template)
        kept = {spec.logical_id for spec in template.mappings} - removed
        for logical_id in self.uuids.keys() - kept:
            self._lambda.mappings.pop(self.uuids.pop(logical_id), None)
        for spec in template.mappings:
            is_new = spec.logical_id not in self.uuids
            mapping_id = self.uuids.setdefault(spec.logical_id, str(uuid.uuid4()))
            if is_new or mapping_id in self._lambda.mappings:
                await self.run_mapping(replace(spec, uuid=mapping_id))
        await asyncio.to_thread(self._put_mapping_alarms, assembly)

        await self.run_schedules()  # The old rules can still invoke the updated function.
        self.assembly, self._schedules = assembly, template.schedules
        await self.run_schedules()

    async def deploy_functions(self, folder):
        """Applies the first part of a deployment. The mappings keep their settings and state."""
        template = read_assembly(folder)
        await self._create_resources(template)
        await self._stop_mappings()
        await self._replace_functions(template)
        for mapped in list(self._lambda.mappings.values()):
            await self.run_mapping(mapped.spec)

    async def is_drained(self, stream):
        """Returns whether each running mapping has settled the last record from ``put``."""
        last = self._last_put[stream]
        positions = (self._checkpoints[x].shards.get(last["ShardId"], {}) for x in self._mappings)
        return all(each.get("SequenceNumber") == last["SequenceNumber"] for each in positions)

    async def destroy(self):
        _require_retained(self.assembly.resources)
        await self._stop_mappings()
        self._lambda.mappings.clear()
        while self.functions:
            await self.functions.popitem()[1].stop()
        self.assembly, self.uuids, self._schedules = None, {}, ()

    async def run_schedules(self):
        """Runs each enabled schedule once. They do not run by themselves."""
        for schedule in self._schedules:
            event = schedule.event_at(system_wall_ms())
            await self.functions[schedule.function].invoke(event)

    async def put(self, stream, key, data, age_s):
        kinesis = InProcessKinesis(self.model, lambda: system_wall_ms() - age_s * 1000)
        request = {"StreamName": stream, "PartitionKey": key, "Data": data}
        self._last_put[stream] = await kinesis.call("PutRecord", request)

    async def _create_resources(self, template):
        new = [each for each in template.others if (each.type, each.name) not in self._created]
        await asyncio.to_thread(create_resources, new, self.aws_client)
        self._created |= {(each.type, each.name) for each in new}

        kinesis = InProcessKinesis(self.model, system_wall_ms)
        for consumer in template.consumers:
            if consumer.name not in self.arns:
                name, stream_arn = consumer.name, self.arns[consumer.stream]
                self.arns[name] = await register_consumer(kinesis, stream_arn, name)

    async def _replace_functions(self, template):
        for config in template.functions:
            if config.name in self.functions:
                await self.functions[config.name].stop()
            places = dict(self._places)  # The feed creates one log stream for each name.
            self._add_function(config)
            self._places |= places

    def _check_update(self, assembly):
        """Returns the logical IDs of the resources that the update replaces or deletes."""
        if self.assembly is None:
            return set()
        deleted = [name for name, each in self.uuids.items() if each not in self._lambda.mappings]
        found = conflicts(self.assembly, assembly)
        if found := [text for text in found if not any(name in text for name in deleted)]:
            raise AlreadyExistsError("\n".join(found))
        removed = replaced(self.assembly, assembly)
        _require_retained(removed)
        return {each.logical_id for each in removed}

    async def _stop_mappings(self):
        """Stop the mappings after the running invocations have finished, as Lambda does."""
        while any(each._busy for each in self.functions.values()):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for mapping_id in list(self._mappings):
            await self.end_mapping(mapping_id)

    def _put_mapping_alarms(self, assembly):
        cloudwatch = self.aws_client("cloudwatch")
        names = ("AlarmName", "Namespace", "MetricName", "EvaluationPeriods", "ComparisonOperator")
        for alarm in assembly.of_type("AWS::CloudWatch::Alarm"):
            if not isinstance(alarm.properties.get("AlarmName"), str):
                continue  # The name depends on the parameters of a template.
            match alarm.properties.get("Dimensions"):
                case [{"Name": "EventSourceMappingUUID", "Value": {"Ref": mapping}} as dimension]:
                    cloudwatch.put_metric_alarm(
                        **{name: alarm.properties[name] for name in names},
                        Dimensions=[dimension | {"Value": self.uuids[mapping]}],
                    )


def _require_retained(resources):
    for each in resources:
        if each.type in STORES:
            assert each.body["DeletionPolicy"].startswith("Retain"), each.logical_id


@contextmanager
def running(streams):
    """Yields the stack and a function that runs one of its coroutines, in the stack's thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    def run(coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result(HANG_S)

    try:
        stack = run(UpdatedStack(streams).__aenter__())
        try:
            yield stack, run
        finally:
            run(stack.__aexit__())
    finally:
        run(loop.shutdown_default_executor())
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
