"""Limits on the size of an experiment, because a run keeps its results in memory."""

from __future__ import annotations

from collections.abc import Collection

from shardlane_lab.errors import ExperimentError
from shardlane_lab.experiment.file import POLLER_KINDS, Experiment

MAX_SAMPLES = 5_000_000
MAX_POLLS = 10_000_000
MAX_PAYLOAD_MIB = 2048
ROUND_TRIP_MS = 5.0


def check_volume(source: str, runs: Collection[Experiment], *, on_aws: bool) -> None:
    """Raises ``ExperimentError`` if the runs of one experiment file exceed a limit."""

    def check(amount: float, limit: int, unit: str, remedy: str) -> None:
        if amount > limit:
            raise ExperimentError(
                f"{source} would produce {amount:,.0f} {unit}, but the limit is {limit:,}; {remedy}"
            )

    samples = sum(run.record_count * len(run.labels()) for run in runs)
    remedy = "reduce seconds, load.rate_per_s, or the number of consumers or variants"
    check(samples, MAX_SAMPLES, "samples (records × consumers)", remedy)
    if on_aws:
        # Skip the remaining limits. They protect this machine's memory, and a run on AWS keeps
        # neither the payloads nor the metrics of each call in memory.
        return
    for run in runs:
        payload_mib = run.record_count * run.load.record_bytes / 1024**2
        remedy = "reduce seconds, load.rate_per_s or load.record_bytes"
        check(payload_mib, MAX_PAYLOAD_MIB, "MiB of payloads", remedy)
        remedy = "increase interval_ms, or reduce seconds, shards or the number of pollers"
        check(_estimate_polls(run), MAX_POLLS, "GetRecords calls", remedy)


def _estimate_polls(run: Experiment) -> float:
    polls_per_s = sum(
        1000 / (consumer.interval_ms + ROUND_TRIP_MS) if consumer.kind in POLLER_KINDS else 1
        for _, consumer in run.labels()
        if consumer.kind in (*POLLER_KINDS, "lambda-standard")
    )
    return (
        polls_per_s * run.seconds * max([run.shards, *(reshard.shards for reshard in run.reshards)])
    )
