"""The logs and metrics of an account whose clock differs from the producer's."""

import asyncio
import json
from collections import Counter
from datetime import UTC, datetime

from shardlane.measurement.latency import MESSAGE, log_fields_of
from shardlane_lab.experiment.aws import OUTPUTS, AwsRun
from shardlane_lab.experiment.file import Experiment
from shardlane_lab.experiment.progress import Progress

MINUTE_MS = 1_780_000_020_000
"""A full minute on the account's clock. All ``start_s`` arguments count from it."""
PUT_MS = 50


class Account:
    """Stands in for the clients. During a load, it has five reads in each second."""

    region = "us-east-1"

    def __init__(self):
        self.events, self.arrivals_ms = [], []

    def __call__(self, service):
        return self

    def get_paginator(self, operation):
        return self

    def paginate(self, **query):
        return [{"events": [x for x in self.events if x["timestamp"] >= query["startTime"]]}]

    def get_metric_statistics(self, **query):
        values = {"IncomingRecords": (1, 1), "GetRecords.Success": (1, 5), "IteratorAge": (60, 1)}
        values |= {"Errors": (0, 1), "Duration": (20, 1)}
        if query["Dimensions"] == [{"Name": "EventSourceMappingUUID", "Value": "EfoMappingId"}]:
            values = {"InvokedEventCount": (1, 1)}
        if query["MetricName"] not in values:
            return {"Datapoints": []}
        value, per_record = values[query["MetricName"]]
        minutes = Counter(datetime.fromtimestamp(x // 60_000 * 60, UTC) for x in self.arrivals_ms)
        points = [
            {"Timestamp": minute, "Sum": records * per_record * value, "Unit": "None"}
            | {"SampleCount": records * per_record, "Minimum": value, "Maximum": value}
            for minute, records in minutes.items()
            if query["StartTime"] <= minute < query["EndTime"]
        ]
        return {"Datapoints": points}

    def deliver(self, *, start_s, seconds, skew_s):
        """Logs one record per second from a producer whose clock is ``skew_s`` ahead."""
        for seq in range(seconds):
            at_ms = MINUTE_MS + (start_s + seq) * 1000
            sent_ms, recv_ms = at_ms + skew_s * 1000, at_ms + 100
            sample = {"label": "lambda-efo", "shard_id": "0", "seq": seq, "batch": 1}
            sample |= {"sent_ms": sent_ms, "scheduled_ms": sent_ms}
            sample |= {"arrival_ms": at_ms + PUT_MS, "recv_ms": recv_ms}
            (fields,) = log_fields_of([sample])
            message = json.dumps({"message": MESSAGE, MESSAGE: fields})
            self.events.append({"eventId": str(at_ms), "timestamp": recv_ms, "message": message})
            self.arrivals_ms.append(at_ms + PUT_MS)


def finished_run(*, start_s, seconds, skew_s=0, account=None, stopped_after_s=None):
    """Returns what a run on AWS collects after its load has been delivered."""
    account = account or Account()
    account.deliver(start_s=start_s, seconds=stopped_after_s or seconds, skew_s=skew_s)
    values = {"name": "skewed", "title": "Skewed", "seconds": seconds, "published_round": "1"}
    values |= {"load": {"rate_per_s": 1}, "consumers": [{"kind": "lambda-efo"}]}
    run = AwsRun(
        Experiment.model_validate(values),
        Progress("skewed"),
        clients=account,
        outputs={name: name for name in OUTPUTS},
        environment={},
        in_region=False,
    )
    run.metrics_s, run.complete = 0, not stopped_after_s
    start_ms = MINUTE_MS + (start_s + skew_s) * 1000
    run.collector.tell("started", start_ms=start_ms)
    for seq in range(stopped_after_s or seconds):
        run.collector.tell("sent", seq=seq, put_ms=PUT_MS)
    for sample in run._read_new_samples(run.named[0], start_ms):
        run.collector.sample(sample)
    asyncio.run(run.record())
    return run.result()
