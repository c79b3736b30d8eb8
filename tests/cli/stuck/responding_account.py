"""An AWS account that gives ``shardlane stuck`` a fixed response for each operation."""

from datetime import UTC, datetime

from botocore.awsrequest import AWSResponse

from tests.cli.made import BUCKET_ARN, MINUTE_MS, NOW_MS, STREAM_ARN
from tests.cli.stuck.stubbed_account import MAPPING, session

ARRIVED_MS = NOW_MS - 9 * MINUTE_MS
MINUTES_MS = [NOW_MS - n * MINUTE_MS for n in range(8, 0, -1)]
COUNTS = "ApproximateNumberOfMessages"


def at(ms):
    return datetime.fromtimestamp(ms / 1000, UTC)


RESPONSES = {
    "DescribeStreamSummary": {"StreamDescriptionSummary": {"StreamARN": STREAM_ARN}},
    "ListStreamConsumers": {"Consumers": []},
    "GetFunctionConfiguration": {
        "Timeout": 30,
        "Environment": {"Variables": {"PARKING_TABLE": "parked", "PARKING_CONSUMER": "billing"}},
    },
    "GetFunctionConcurrency": {},
    "GetMetricData": {
        "MetricDataResults": [
            {
                "Id": "mIteratorAge",
                "Timestamps": [at(each) for each in MINUTES_MS],
                "Values": [each + 30_000.0 - ARRIVED_MS for each in MINUTES_MS],
            }
        ]
    },
    "FilterLogEvents": {"events": []},
    "Query": {"Count": 0, "Items": []},
    "GetQueueUrl": {"QueueUrl": "https://sqs/failed"},
    "GetQueueAttributes": {"Attributes": {COUNTS: "0", f"{COUNTS}NotVisible": "0"}},
    "ListObjectsV2": {"KeyCount": 0},
    "ListShards": {"Shards": [{"ShardId": "shardId-000000000000"}]},
    "GetShardIterator": {"ShardIterator": "i"},
    "GetRecords": {
        "Records": [
            {"SequenceNumber": "4711", "Data": b"", "ApproximateArrivalTimestamp": at(ARRIVED_MS)}
        ]
    },
}
"""An account with a blocked mapping, for which ``stuck`` makes every read that it has."""


class Account:
    """Responds to each request by its operation, unless ``denies(operation, request)``."""

    def __init__(self):
        self.responses, self.requests, self.clients = dict(RESPONSES), [], {}
        self.mappings = [
            MAPPING,
            MAPPING | {"DestinationConfig": {"OnFailure": {"Destination": BUCKET_ARN}}},
        ]
        self.denies = lambda operation, request: False

    def client(self, service):
        if service not in self.clients:
            self.clients[service] = session().client(service)
            events = self.clients[service].meta.events
            events.register("provide-client-params", self._note)
            events.register("before-call", self._respond)
        return self.clients[service]

    def _note(self, model, params, **_):
        self.requests.append((model.name, dict(params)))

    def _respond(self, model, **_):
        if self.denies(*self.requests[-1]):
            error = {"Error": {"Code": "AccessDeniedException", "Message": "not authorized"}}
            return AWSResponse(None, 403, {}, None), error
        responses = {"ListEventSourceMappings": {"EventSourceMappings": self.mappings}}
        return AWSResponse(None, 200, {}, None), dict((self.responses | responses)[model.name])
