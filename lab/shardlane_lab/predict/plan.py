"""Compares the ways to consume a stream and recommends the cheapest that meets the requirements."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

from shardlane_lab.experiment.record import Kind
from shardlane_lab.predict.billing import MODES, MONTH_S, stream_usage
from shardlane_lab.predict.candidate import Candidate, over_budget, rank, ranked
from shardlane_lab.predict.group import catch_up_minutes, group_for
from shardlane_lab.predict.prices import Cost, RegionPrices
from shardlane_lab.predict.question import Question
from shardlane_lab.predict.sizing import Sizing, size


@dataclass(frozen=True, slots=True, kw_only=True)
class Option:
    """The results for one consumer type, with its cost in each capacity mode."""

    name: str
    kind: Kind | None
    """The consumer type, or None for a Kinesis queue, which is not simulated."""
    p50_ms: float | None = None
    p99_ms: tuple[float, float] | None = None
    """The p99 latency from arrival to the end of handling, in the median run and the worst run."""
    catch_up_minutes: float | None = None
    cost: Mapping[str, Cost]
    """The monthly cost in each possible mode."""
    ruled_out: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    question: Question
    sizing: Sizing
    prices: RegionPrices
    candidates: Sequence[Candidate]
    options: tuple[Option, ...]
    """One option per consumer type, followed by the Kinesis queue."""

    @property
    def choice(self) -> tuple[Option, str] | None:
        """The recommended option and capacity mode. A queue is preferred if it is suitable."""
        queue = self.options[-1]
        if not queue.ruled_out:
            modes = (
                mode for mode, cost in queue.cost.items() if not over_budget(self.question, cost)
            )
            return queue, next(modes)
        options = {option.name: option for option in self.options}
        return next(
            ((options[candidate.name], candidate.mode) for candidate in ranked(self.candidates)),
            None,
        )

    @property
    def outside(self) -> list[str]:
        """The conditions that the published measurement does not cover."""
        return list(
            dict.fromkeys(
                text for candidate in self.candidates for text in candidate.extrapolations
            )
        )


def plan(question: Question, prices: RegionPrices) -> Plan:
    """Sizes the stream and evaluates each way to consume it.

    Raises ``LabError`` for a load that no number of shards can accept.
    """
    sizing = size(question)
    all_candidates = candidates(question, sizing, prices)
    options = [
        _build_option(list(modes))
        for _, modes in groupby(all_candidates, lambda candidate: candidate.name)
    ]
    return Plan(
        question=question,
        sizing=sizing,
        prices=prices,
        candidates=all_candidates,
        options=(*options, _build_queue_option(question, prices)),
    )


def candidates(question: Question, sizing: Sizing, prices: RegionPrices) -> list[Candidate]:
    """Returns a candidate for each combination of consumer type and capacity mode."""
    kinds: dict[str, Kind] = {
        "Lambda, standard mapping": "lambda-standard",
        "Lambda, enhanced fan-out": "lambda-efo",
        f"boto3, polling every {question.poll_interval_ms:,.0f} ms": "boto3-get-records",
        "boto3, enhanced fan-out": "boto3-efo",
    }
    return [
        Candidate(name, mode, (group_for(question, sizing, kind),), question, sizing, prices)
        for name, kind in kinds.items()
        for mode in MODES
    ]


def best_mode(modes: Sequence[Candidate]) -> Candidate:
    return min(
        modes,
        key=lambda candidate: (
            bool(candidate.blockers),
            len(candidate.objections),
            rank(candidate),
        ),
    )


def _build_option(modes: Sequence[Candidate]) -> Option:
    best = best_mode(modes)
    (group,) = best.groups
    if best.blockers:
        return Option(name=best.name, kind=group.kind, cost={}, ruled_out=best.blockers)
    latency = best.figures[0].handled_ms
    return Option(
        name=best.name,
        kind=group.kind,
        p50_ms=latency["p50"].median if latency else None,
        p99_ms=(latency["p99"].median, latency["p99"].high) if latency else None,
        catch_up_minutes=catch_up_minutes(best.question, best.sizing, group),
        cost={candidate.mode: candidate.cost for candidate in modes if not candidate.blockers},
        ruled_out=best.objections,
    )


def _build_queue_option(question: Question, prices: RegionPrices) -> Option:
    """Prices a Kinesis queue as an alternative. A queue requires an on-demand mode, and two calls
    for every 10 records."""
    consumers = question.consumers
    requests = {"queue_requests_per_million": 2 * question.rate_per_s * consumers * MONTH_S / 10}
    cost = {
        mode: prices.cost(stream_usage(question, mode, 0, consumers) | requests)
        for mode, max_consumers in MODES.items()
        if mode != "provisioned" and consumers <= max_consumers
    }
    order_objections = (
        () if question.any_order else ("it does not keep the records of a key in order",)
    )
    cost_objections = over_budget(
        question, min(cost.values(), key=lambda mode_cost: mode_cost.known_usd)
    )
    return Option(
        name="Kinesis queue", kind=None, cost=cost, ruled_out=order_objections + cost_objections
    )
