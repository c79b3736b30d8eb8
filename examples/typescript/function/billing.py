"""Bills each customer's orders in sequence. `app.ts` sets the failure policy and the table."""

# ruff: noqa: T201
import os
from typing import Any

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import KeyedBatchProcessor, Record, failure_policy

processor = KeyedBatchProcessor(on_failure=failure_policy(os.environ))


def bill(record: Record) -> None:
    order = record.json()
    print("billed order", order["id"], order["cents"] / 100)


@processor.entrypoint
def lambda_handler(event: dict[str, Any], context: Any) -> Any:
    return process_partial_response(event, bill, processor, context)
