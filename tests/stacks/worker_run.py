"""Creates a template's stream and tables in local services, so that its worker can run."""

import time
from contextlib import contextmanager

from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.parking.operations import iter_keys
from tests.shardlane.consumer.processes.local_services import local_services
from tests.stacks.worker_task import container

TIMEOUT_S = 180


class LocalDeployment:
    def __init__(self, app, services):
        self.app, self.services = app, services

    @property
    def command(self):
        return self.app.resolved(container(self.app)["Command"])

    @property
    def variables(self):
        """The template's variables, and those that point the AWS SDK at the local services."""
        own = self.app.resolved(container(self.app).get("Environment", []))
        return self.services.variables | {each["Name"]: each["Value"] for each in own}

    def option(self, name):
        return self.command[self.command.index(name) + 1]

    def create(self):
        stream, source = self.command[0], self.option("--source")
        self.services.create_stream(stream, 2)
        if source != "polling":
            kinesis = self.services.kinesis
            arn = kinesis.describe_stream(StreamName=stream)["StreamDescription"]["StreamARN"]
            kinesis.register_stream_consumer(StreamARN=arn, ConsumerName=source.partition(":")[2])
        for table in self.app.resources:
            if table.type.startswith("AWS::DynamoDB::"):
                self.services.dynamodb.create_table(
                    TableName=self.app.resolved({"Ref": table.logical_id}),
                    BillingMode="PAY_PER_REQUEST",
                    AttributeDefinitions=table.properties["AttributeDefinitions"],
                    KeySchema=table.properties["KeySchema"],
                )

    def put(self, *records):
        self.services.put(self.command[0], *records)

    def stored(self):
        """Returns the body of each order in the example's table, by its ID."""
        return {item["id"]["S"]: item["body"]["S"] for item in self._scan(self.variables["TABLE"])}

    def parked_keys(self):
        store = DynamoDBParkingStore(self.option("--parking-table"), client=self.services.dynamodb)
        return [parked.key for parked in iter_keys(store, self.option("--consumer"))]

    def has_checkpoint(self):
        return any(lease["checkpoint"]["S"].isdigit() for lease in self.leases())

    def leases(self):
        return self._scan(self.option("--leases").partition(":")[2])

    def wait_until(self, condition, process):
        end_s = time.monotonic() + TIMEOUT_S
        while not condition():
            assert process.poll() is None, "the worker has exited"
            assert time.monotonic() < end_s, "the worker did not reach the expected state"
            time.sleep(0.1)

    def _scan(self, table):
        return self.services.dynamodb.scan(TableName=table, ConsistentRead=True)["Items"]


@contextmanager
def local_deployment(app):
    with local_services() as services:
        deployment = LocalDeployment(app, services)
        deployment.create()
        yield deployment
