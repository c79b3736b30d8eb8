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
    """One consumer type in all capacity modes."""

    name: str
    kind: Kind | None
    """None for a Kinesis queue, which is not simulated."""
    p50_ms: float | None = None
    p99_ms: tuple[float, float] | None = None
    """From arrival to the end of handling, in the median seed and the worst seed."""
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
    """The queue comes last."""

    @property
    def choice(self) -> tuple[Option, str] | None:
        """The recommended option and capacity mode. A queue is preferred if it is suitable."""
        queue = self.options[-1]
        if not queue.ruled_out:
            modes = (m for m, cost in queue.cost.items() if not over_budget(self.question, cost))
            return queue, next(modes)
        options = {option.name: option for option in self.options}
        return next(((options[each.name], each.mode) for each in ranked(self.candidates)), None)

    @property
    def outside(self) -> list[str]:
        """The conditions that the published measurement does not cover."""
        return list(dict.fromkeys(text for each in self.candidates for text in each.extrapolations))


def plan(question: Question, prices: RegionPrices) -> Plan:
    """Raises ``LabError`` for a load that no number of shards can accept."""
    sizing = size(question)
    found = candidates(question, sizing, prices)
    options = [_option(list(modes)) for _, modes in groupby(found, lambda each: each.name)]
    return Plan(
        question=question,
        sizing=sizing,
        prices=prices,
        candidates=found,
        options=(*options, _queue(question, prices)),
    )


def candidates(question: Question, sizing: Sizing, prices: RegionPrices) -> list[Candidate]:
    """Each consumer type in each capacity mode."""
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
    return min(modes, key=lambda each: (bool(each.blockers), len(each.objections), rank(each)))


def _option(modes: Sequence[Candidate]) -> Option:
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
        cost={each.mode: each.cost for each in modes if not each.blockers},
        ruled_out=best.objections,
    )


def _queue(question: Question, prices: RegionPrices) -> Option:
    """A queue requires an on-demand mode, and two calls for every 10 records."""
    consumers = question.consumers
    requests = {"queue_requests_per_million": 2 * question.rate_per_s * consumers * MONTH_S / 10}
    cost = {
        mode: prices.cost(stream_usage(question, mode, 0, consumers) | requests)
        for mode, max_consumers in MODES.items()
        if mode != "provisioned" and consumers <= max_consumers
    }
    unordered = () if question.any_order else ("it does not keep the records of a key in order",)
    too_expensive = over_budget(question, min(cost.values(), key=lambda each: each.known_usd))
    return Option(name="Kinesis queue", kind=None, cost=cost, ruled_out=unordered + too_expensive)
