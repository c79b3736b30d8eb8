"""The published measurement that runs are compared with (``data/published-latency.json``), and the
ways in which a simulation extrapolates from it."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib.resources import files
from typing import Any

from shardlane_lab.experiment.file import MAPPING_KINDS, Experiment
from shardlane_lab.experiment.record import Kind

Range = tuple[float, float]
"""The minimum and maximum of a published per-minute metric."""

FAN_OUT_NOTE = (
    "The local fan-out delay is drawn from the published figures, "
    "so it is not an independent result."
)
"""The note that accompanies every comparison of local or simulated fan-out latency with the
published one."""

_SECONDS = 600.0
"""The duration of a published round. Both sent 5 records per second for 10 minutes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishedRound:
    """One round of the measurement. Latencies are in milliseconds, and unpublished values are
    absent. The default instance is used for a run that reproduces no round."""

    name: str = ""
    """The round's number, ``1`` or ``2``."""
    pollers: int = 0
    """How many boto3 ``get_records`` pollers read the shard."""
    records: int | None = None
    """The number of records that each consumer received."""
    missing: int | None = None
    duplicates: int | None = None
    arrival_to_receive: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    """Latencies by consumer label, and then by ``min``, ``p50``, ``p90``, ``p99`` or ``max``."""
    send_to_arrival: Mapping[str, float] = field(default_factory=dict)
    """Latencies by ``p50``, ``p90`` and ``p99``, and separately for the ``first_record``."""
    send_to_receive_p50: Mapping[str, float] = field(default_factory=dict)
    records_in_batches_of: Mapping[str, Mapping[int, int]] = field(default_factory=dict)
    """Record counts by label and batch size. Only the most frequent sizes were published."""
    largest_batch: Mapping[str, int] = field(default_factory=dict)
    surfaced_throttles: Mapping[str, int] = field(default_factory=dict)
    per_minute: Mapping[str, Range] = field(default_factory=dict)
    """CloudWatch metrics by their names in the data file, such as ``GetRecords.Success_sum``."""
    seconds: float = 0.0
    """The round's duration. Counts are not comparable with those of a run of another duration."""
    subscribe_successes: str = ""
    """A description of how often an enhanced fan-out consumer subscribed."""
    subscribe_refusals: float | None = None
    behind_latest_max_ms: float | None = None


@cache
def published_rounds() -> Mapping[str, PublishedRound]:
    """Returns the rounds by name."""
    text = files("shardlane_lab.data").joinpath("published-latency.json").read_text("utf-8")
    document = json.loads(text)
    fan_out = document["efo_observations"]
    return {
        name: _parse_round(name, values, fan_out) for name, values in document["rounds"].items()
    }


def published_round(name: str) -> PublishedRound:
    """Returns a round by name. Raises ``ValueError`` with the valid names if it does not exist."""
    rounds = published_rounds()
    if name not in rounds:
        raise ValueError(
            f"published_round must be one of {', '.join(sorted(rounds))}, got {name!r}"
        )
    return rounds[name]


def _parse_round(name: str, values: dict[str, Any], fan_out: dict[str, Any]) -> PublishedRound:
    batches: dict[str, dict[str, Any]] = values.get("batch_sizes", {})
    copied_fields = ("records", "missing", "duplicates", "send_to_arrival", "send_to_receive_p50")
    return PublishedRound(
        name=name,
        pollers=values["get_records_pollers"],
        arrival_to_receive=values["arrival_to_receive"],
        records_in_batches_of={
            label: {int(size): records for size, records in sizes["records_in_batches_of"].items()}
            for label, sizes in batches.items()
        },
        largest_batch={
            label: sizes["largest"] for label, sizes in batches.items() if "largest" in sizes
        },
        per_minute={
            metric: (low, high) for metric, (low, high) in values["cloudwatch_per_minute"].items()
        },
        seconds=_SECONDS,
        subscribe_successes=fan_out["SubscribeToShard.Success"],
        subscribe_refusals=fan_out["SubscribeToShard.RateExceeded"],
        behind_latest_max_ms=fan_out["SubscribeToShardEvent.MillisBehindLatest_max"],
        **{name: values[name] for name in (*copied_fields, "surfaced_throttles") if name in values},
    )


# --- how far to trust a simulation --------------------------------------------------------------


def extrapolations(
    kinds: Sequence[Kind],
    *,
    paces_ms: Iterable[float],
    rate_per_s: float,
    record_bytes: int,
    handles: bool,
    parallel: bool,
    waits: bool,
    shards: int = 1,
    region: str = "ap-northeast-1",
) -> list[str]:
    """Lists the ways in which a simulated setup differs from the published measurement.

    The measurement used one shard in Tokyo, 5 records per second of about 100 bytes, up to three
    pollers at 200 ms, one standard mapping, one Lambda and one boto3 consumer with enhanced
    fan-out, and a handler that takes no time.

    ``kinds`` has an entry for each consumer, and ``paces_ms`` has each poller's interval.
    ``handles`` is whether the handler takes time. ``parallel`` and ``waits`` are whether a mapping
    has a ParallelizationFactor or a batching window.
    """
    pollers, mappings = kinds.count("boto3-get-records"), kinds.count("lambda-standard")
    clauses = {
        "more than 3 pollers": pollers > 3,
        "more than 2 EFO consumers": kinds.count("lambda-efo") + kinds.count("boto3-efo") > 2,
        "more than 1 standard mapping": mappings > 1,
        "several pollers without a standard mapping": pollers > 1 and not mappings,
        "a polling interval other than 200 ms": bool(set(paces_ms) - {200.0}),
        "nonzero handler time": handles,
        "ParallelizationFactor": parallel,
        "a batch window": waits,
        "a rate other than 5 records/s per shard": rate_per_s != 5,
        "more than 64 KiB/s per shard": rate_per_s * record_bytes > 64 * 1024,
        "more than one shard": shards > 1,
        "a region other than ap-northeast-1": region != "ap-northeast-1",
    }
    return [clause for clause, applies in clauses.items() if applies]


def outside_measured_range(experiment: Experiment) -> list[str]:
    """Lists the ways in which an experiment differs from the published measurement. The list is
    empty for an experiment that reproduces a published round."""
    load, mapping = experiment.load, experiment.mapping
    consumers = [consumer for _, consumer in experiment.labels()]
    kinds = [consumer.kind for consumer in consumers]
    has_functions = any(kind in MAPPING_KINDS for kind in kinds)
    clauses = {
        "a variable rate": load.steps or load.bursts,
        "a hot key": load.hot_key_share > 0,
        "concurrent producers": load.senders > 1,
        "poison records": load.poison,
        "injected faults": experiment.faults or experiment.outages,
        "a failing key": experiment.failing_key,
        "resharding": experiment.reshards,
        "the shardlane worker": any(kind.startswith("shardlane-") for kind in kinds),
    }
    differences = extrapolations(
        kinds,
        paces_ms=(
            consumer.interval_ms for consumer in consumers if consumer.kind == "boto3-get-records"
        ),
        rate_per_s=experiment.mean_rate_per_s,
        # An unpadded record has about 100 bytes, including its key.
        record_bytes=max(100, load.record_bytes),
        handles=load.handle_ms > 0,
        parallel=has_functions and (mapping.parallelization_factor or 1) > 1,
        waits=has_functions and bool(mapping.window_s),
        shards=experiment.shards,
    )
    return differences + [clause for clause, applies in clauses.items() if applies]
