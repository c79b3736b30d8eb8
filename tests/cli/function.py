"""A real consumer function behind the two Lambda API calls that the commands use."""

import io
import json

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from tests.shardlane.parking.lots import BUCKET, CONSUMER, TABLE
from tests.support.entries import Context, entry


class Function:
    def __init__(self, store):
        self.billed, self.invocations = [], 0
        self.deploy(store)

    def deploy(self, store):
        lot = ParkingLot(consumer=CONSUMER, store=store)
        processor = KeyedBatchProcessor(on_failure=FailurePolicy.park(lot, attempts=1))

        @processor.entrypoint
        def handler(event, context):
            return process_partial_response(event, self.bill, processor, context)

        self.handler = handler

    def bill(self, record):
        self.billed.append(record.json()["cents"])

    def deliver(self, key, *payloads):
        records = [entry(n, key, payload) for n, payload in enumerate(payloads, start=1)]
        assert self.handler({"Records": records}, Context(30_000))["batchItemFailures"] == []

    def get_function_configuration(self, **request):
        variables = {"PARKING_TABLE": TABLE, "PARKING_CONSUMER": CONSUMER, "PARKING_BUCKET": BUCKET}
        return {"Timeout": 900, "Environment": {"Variables": variables}}

    def invoke(self, **request):
        self.invocations += 1
        response = self.handler(json.loads(request["Payload"]), Context(900_000))
        failed = {"FunctionError": "Unhandled"} if "errorType" in response else {}
        return {"Payload": io.BytesIO(json.dumps(response).encode()), **failed}
