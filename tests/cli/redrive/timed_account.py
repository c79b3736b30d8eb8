"""A stream with its read quotas, an on-failure queue and a function, all in virtual time."""

import io
import json
from datetime import UTC, datetime
from itertools import count

import pytest
from botocore.exceptions import ClientError

from shardlane.clock import SystemClock
from shardlane_cli.common.aws import Clients
from shardlane_cli.main import main
from shardlane_lab.kinesis.errors import ServiceError
from shardlane_lab.kinesis.model import Kinesis
from tests.support.stepped_clock import SteppedClock

STREAM = {"StreamName": "orders"}
SHARDS = 8
HANG_S = 6 * 3_600


class TimedAccount:
    """Acts as the clients of Kinesis, SQS and Lambda. A throttled request is not retried."""

    def __init__(self):
        self.clock, self.kinesis = SteppedClock(), Kinesis()
        self._call("CreateStream", STREAM | {"ShardCount": SHARDS})
        summary = self._call("DescribeStreamSummary", STREAM)["StreamDescriptionSummary"]
        self._arn, self._ids = summary["StreamARN"], map(str, count())
        self.receive_s = self.invoke_s = 0.01
        self.reads = []
        """The time and the size in bytes of each GetRecords response."""
        self.handled = []
        self.bodies, self._visible_s = {}, {}

    def put(self, records, size_bytes=1_024, shard=0):
        hash_key = str(2**128 // SHARDS * shard + 1_000)
        record = {"PartitionKey": "bob", "ExplicitHashKey": hash_key, "Data": b"x" * size_bytes}
        responses = []
        for _ in range(records):
            self.clock.now_s += 0.002 + size_bytes / 500_000
            responses.append(self._call("PutRecord", STREAM | record))
        return responses

    def discard(self, batch, function="billing", after_s=0):
        info = {
            "streamArn": self._arn,
            "shardId": batch[0]["ShardId"],
            "startSequenceNumber": batch[0]["SequenceNumber"],
            "endSequenceNumber": batch[-1]["SequenceNumber"],
            "batchSize": len(batch),
        }
        arn = f"arn:aws:lambda:us-east-1:123456789012:function:{function}"
        context, id_ = {"functionArn": arn, "condition": "RetryAttemptsExhausted"}, next(self._ids)
        self.bodies[id_] = json.dumps({"requestContext": context, "KinesisBatchInfo": info})
        self._visible_s[id_] = self.clock.now_s + after_s

    def resend(self, *options):
        return main(["redrive", "--from-sqs", "failed", "--yes", *options])

    def visible(self):
        return sum(each <= self.clock.now_s for each in self._visible_s.values())

    def _call(self, operation, request):
        try:
            return self.kinesis.call(operation, request, self.clock.wall_ms())
        except ServiceError as error:
            raise ClientError({"Error": {"Code": error.code}}, operation) from error

    def get_shard_iterator(self, **request):
        return self._call("GetShardIterator", request)

    def get_records(self, **request):
        response, name = self._call("GetRecords", request), "ApproximateArrivalTimestamp"
        records = [x | {name: datetime.fromtimestamp(x[name], UTC)} for x in response["Records"]]
        self.reads.append((self.clock.now_s, sum(len(each["Data"]) for each in records)))
        return response | {"Records": records}

    def get_queue_url(self, **_):
        return {"QueueUrl": "failed"}

    def get_queue_attributes(self, **_):
        return {"Attributes": {"ApproximateNumberOfMessages": self.visible()}}

    def receive_message(self, **request):
        """Returns the oldest visible message, which is the worst order behind kept messages."""
        assert self.clock.now_s < HANG_S, "the resend does not end"
        self.clock.now_s += self.receive_s
        deadline_s = self.clock.now_s + request["WaitTimeSeconds"]
        self.clock.now_s = max(self.clock.now_s, min([deadline_s, *self._visible_s.values()]))
        for id_, visible_s in self._visible_s.items():
            if visible_s <= self.clock.now_s:
                self._visible_s[id_] = self.clock.now_s + request["VisibilityTimeout"]
                message = {"MessageId": id_, "ReceiptHandle": id_, "Body": self.bodies[id_]}
                return {"Messages": [message]}
        return {}

    def change_message_visibility(self, **request):
        if self._visible_s[request["ReceiptHandle"]] <= self.clock.now_s:
            raise ClientError({"Error": {"Code": "MessageNotInflight"}}, "ChangeMessageVisibility")
        self._visible_s[request["ReceiptHandle"]] = self.clock.now_s + request["VisibilityTimeout"]

    def delete_message(self, **request):
        del self.bodies[request["ReceiptHandle"]], self._visible_s[request["ReceiptHandle"]]

    def get_function_configuration(self, **_):
        return {"Timeout": 3}

    def invoke(self, **request):
        self.clock.now_s += self.invoke_s
        (entry,) = json.loads(request["Payload"])["Records"]
        if request["FunctionName"].endswith("billing"):
            self.handled.append(entry["kinesis"]["sequenceNumber"])
        return {"Payload": io.BytesIO(b"{}")}


def numbers(records):
    return [each["SequenceNumber"] for each in records]


@pytest.fixture
def account(monkeypatch):
    made = TimedAccount()
    monkeypatch.setattr(Clients, "__call__", lambda *_, **__: made)
    monkeypatch.setattr(SystemClock, "monotonic_s", made.clock.monotonic_s)
    monkeypatch.setattr(SystemClock, "sleep_s", made.clock.sleep_s)
    return made
