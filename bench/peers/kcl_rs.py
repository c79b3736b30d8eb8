"""Reads a stream with kcl-rs, the Kinesis Client Library in Rust, and a plain record processor."""

from __future__ import annotations

import os

from kcl_rs import RecordProcessorBase, Scheduler  # type: ignore[import-not-found]

from bench.peers.asked import parser
from bench.peers.printed import Printed

given = parser(__doc__).parse_args()
printed = Printed(given.count, timed=given.timed)
# Set each service's endpoint, because the scheduler's endpoint_url would apply to all services.
os.environ["AWS_ENDPOINT_URL_KINESIS"] = given.kinesis
os.environ["AWS_ENDPOINT_URL_DYNAMODB"] = os.environ["AWS_ENDPOINT_URL_CLOUDWATCH"] = given.dynamodb


class Printer(RecordProcessorBase):  # type: ignore[misc]
    def initialize(self, initialize_input: object) -> None:
        """Does nothing, because this processor needs no setup."""

    def process_records(self, process_records_input: object) -> None:
        batch = process_records_input
        for record in batch.records:  # type: ignore[attr-defined]
            if printed.record(record.sequence_number, record.partition_key):
                printed.flush()
                # Exit immediately, because a graceful shutdown takes half a minute.
                os._exit(0)
        batch.checkpointer.checkpoint()  # type: ignore[attr-defined]

    def lease_lost(self, lease_lost_input: object) -> None:
        """Does nothing, because another worker continues with the shard."""

    def shard_ended(self, shard_ended_input: object) -> None:
        shard_ended_input.checkpointer.checkpoint()  # type: ignore[attr-defined]

    def shutdown_requested(self, shutdown_requested_input: object) -> None:
        shutdown_requested_input.checkpointer.checkpoint()  # type: ignore[attr-defined]


POLLING = {
    "retrieval_mode": "POLLING",
    "max_records": 10_000,
    "idle_time_between_reads_millis": 200,
}

Scheduler(
    stream_name=given.stream,
    application_name=given.application,
    record_processor_factory=Printer,
    region="us-east-1",
    initial_position="TRIM_HORIZON",
    # Sync shards often, because the default interval delays startup by up to a minute.
    shard_sync_interval_millis=5_000,
    **(POLLING if given.mode == "polling" else {"retrieval_mode": "FANOUT"}),
).run()
