"""Runs an experiment on the planner's model and returns it like any other run."""

from __future__ import annotations

import platform
from collections.abc import Iterator
from dataclasses import replace
from importlib.metadata import version

import numpy as np

from shardlane_lab.aws.mapping import PollTiming
from shardlane_lab.aws.mapping_config import RECOMMENDED
from shardlane_lab.errors import ExperimentError
from shardlane_lab.experiment.file import Experiment
from shardlane_lab.experiment.record import ConsumerRecord, Run, RunRecord, Sample
from shardlane_lab.experiment.run import described, shipped_consumer
from shardlane_lab.experiment.volume import ROUND_TRIP_MS
from shardlane_lab.kinesis.limits import Delays
from shardlane_lab.metric import Datum, dimensions, per_minute
from shardlane_lab.predict.model import (
    Parameters,
    Reader,
    Reading,
    ShardLoad,
    ShardRun,
    Times,
    simulate_shard,
)
from shardlane_lab.virtual_time import EPOCH_MS

STREAM = "order-events"
SUBSCRIPTION_MS = 300_000.0


def model_inputs(experiment: Experiment) -> tuple[ShardLoad, list[Reader]]:
    """Converts an experiment to the model's load and readers.

    Raises ``ExperimentError`` listing the settings that the model does not support.
    """
    load, config = experiment.load, experiment.mapping.over(RECOMMENDED)
    unsupported_settings: dict[str, object] = {
        "more than one shard": experiment.shards > 1,
        **{name: getattr(experiment, name) for name in ("reshards", "faults", "outages")},
        "failing_key": experiment.failing_key,
        "load.poison": load.poison,
        "load.hot_key_share": load.hot_key_share,
        f"load.distribution {load.distribution!r}": load.distribution != "turns",
        **{
            str(consumer.kind): consumer.kind.startswith("shardlane-")
            for consumer in experiment.consumers
        },
    }
    if used_settings := ", ".join(
        name for name, is_used in unsupported_settings.items() if is_used
    ):
        raise ExperimentError(f"{experiment.name}: the fast model does not support {used_settings}")
    readers = [
        Reader(
            label=label,
            kind=consumer.kind,
            interval_ms=consumer.interval_ms,
            handler_ms=load.handle_ms,
            workers=consumer.workers,
            batch_size=config.batch_size,
            window_ms=config.maximum_batching_window_s * 1000.0,
            parallelization=config.parallelization_factor,
        )
        for label, consumer in experiment.labels()
    ]
    is_uneven = load.steps or load.bursts
    shard_load = ShardLoad(
        rate_per_s=load.rate_per_s,
        seconds=experiment.seconds,
        record_bytes=max(100, load.record_bytes),
        keys=load.keys,
        producer="one-by-one" if load.senders == 1 else "many",
        schedule_ms=tuple(send.at_ms for send in experiment.plan().planned())
        if is_uneven
        else None,
    )
    return shard_load, readers


def fast_run(experiment: Experiment, parameters: Parameters) -> Run:
    load, readers = model_inputs(experiment)
    if experiment.service.delays == "none":
        parameters = replace(parameters, delays=Delays.none(), polling=PollTiming.exact())
        # Enforce a minimum pause between polls. Otherwise, a throttled poller would keep calling
        # without ever advancing virtual time.
        readers = [
            replace(reader, interval_ms=max(reader.interval_ms, ROUND_TRIP_MS))
            for reader in readers
        ]
    run = simulate_shard(load, readers, parameters, experiment.service.seed)
    put_ms = run.arrivals.written_ms - run.arrivals.sent_ms
    settings = ("batch_size", "window_ms", "parallelization")
    record = RunRecord(
        name=experiment.name,
        title=experiment.title,
        target="simulated",
        stream=STREAM,
        started_ms=EPOCH_MS,
        seconds=experiment.seconds,
        rate_per_s=experiment.mean_rate_per_s,
        sent=len(put_ms),
        first_put_ms=float(put_ms[0]) if len(put_ms) else None,
        complete=not any(map(run.missing, run.readings)),
        published_round=experiment.published_round,
        consumers=tuple(
            replace(
                shipped_consumer(reading.reader.label, reading.reader.kind),
                surfaced_throttles=len(reading.surfaced_ms),
            )
            for reading in run.readings
        ),
        environment={
            "python": platform.python_version(),
            "shardlane-lab": version("shardlane-lab"),
            "model": "fast",
            "calibration": parameters.label,
            **described(experiment),
            "mappings": {
                reader.label: {name: getattr(reader, name) for name in settings}
                for reader in readers
                if reader.is_mapping
            },
        },
    )
    data = list(_make_points("IncomingRecords", run.arrivals.written_ms, 1, StreamName=STREAM))
    for reading, consumer in zip(run.readings, record.consumers, strict=True):
        data += _generate_metrics(reading, consumer, load.seconds)
    samples = _generate_samples(run, f"{experiment.name}-{experiment.service.seed}")
    return Run(record, list(samples), per_minute(data, EPOCH_MS))


def _generate_samples(run: ShardRun, name: str) -> Iterator[Sample]:
    arrivals = run.arrivals
    for reading in run.readings:
        for index, received_ms in enumerate(reading.received_ms.tolist()):
            yield Sample(
                label=reading.reader.label,
                seq=int(arrivals.seq[index]),
                sent_ms=EPOCH_MS + float(arrivals.sent_ms[index]),
                arrival_ms=EPOCH_MS + float(arrivals.arrival_ms[index]),
                recv_ms=EPOCH_MS + received_ms,
                batch=int(reading.batch[index]),
                run=name,
                key=f"key-{arrivals.keys[index]}",
                shard_id="shardId-000000000000",
                sequence_number=str(index + 1),
                scheduled_ms=EPOCH_MS + float(arrivals.scheduled_ms[index]),
                done_ms=EPOCH_MS + float(reading.done_ms[index]),
            )


def _generate_metrics(
    reading: Reading, consumer: ConsumerRecord, seconds: float
) -> Iterator[Datum]:
    """The CloudWatch data points that one consumer would cause."""
    resource = {"StreamName": STREAM}
    yield from _make_points("GetRecords.Success", reading.answered_ms, 1, **resource)
    yield from _make_points("GetRecords.Success", reading.refused_ms, 0, **resource)
    yield from _make_points("ReadProvisionedThroughputExceeded", reading.refused_ms, 1, **resource)
    if consumer.efo_consumer:
        resource["ConsumerName"] = consumer.efo_consumer
        renewed_ms = np.arange(0.0, seconds * 1000.0, SUBSCRIPTION_MS)
        yield from _make_points("SubscribeToShard.Success", renewed_ms, 1, **resource)
        lag_metric = "SubscribeToShardEvent.MillisBehindLatest"
        yield from _make_points(lag_metric, reading.received_ms, 0, "Milliseconds", **resource)
    if consumer.function:
        invoked_ms, resource = reading.invoked_ms, {"FunctionName": consumer.function}
        yield from _make_points("Invocations", invoked_ms, 1, **resource)
        yield from _make_points("Errors", invoked_ms, 0, **resource)
        yield from _make_points(
            "IteratorAge", invoked_ms, reading.iterator_age_ms, "Milliseconds", **resource
        )
        yield from _make_points(
            "Duration", invoked_ms, reading.duration_ms, "Milliseconds", **resource
        )
    if consumer.mapping_uuid:
        resource = {"EventSourceMappingUUID": consumer.mapping_uuid}
        yield from _make_points("InvokedEventCount", reading.received_ms, 1, **resource)


def _make_points(
    name: str, times_ms: Times, values: Times | float, unit: str = "Count", **resource: str
) -> Iterator[Datum]:
    namespace = "AWS/Kinesis" if "StreamName" in resource else "AWS/Lambda"
    pairs = dimensions(**resource)
    for time_ms, value in np.broadcast(times_ms, values):
        yield Datum(namespace, name, pairs, float(value), EPOCH_MS + float(time_ms), unit)
