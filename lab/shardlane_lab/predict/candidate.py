"""Evaluates the latency, cost and suitability of one way to consume a stream."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property

from shardlane_lab.experiment.published import extrapolations
from shardlane_lab.predict.billing import MODES, lambda_usage, stream_usage
from shardlane_lab.predict.group import Group, exceeded_limits
from shardlane_lab.predict.measure import GroupFigures, measure
from shardlane_lab.predict.prices import Cost, CostItem, Price, RegionPrices
from shardlane_lab.predict.question import Question
from shardlane_lab.predict.sizing import Sizing

MACHINES = "machines of boto3 consumers"


@dataclass(frozen=True)
class Candidate:
    """One way to consume a stream in one capacity mode. It is simulated when a property first needs
    the results."""

    name: str
    mode: str
    groups: tuple[Group, ...]
    """The groups of consumers. At most one group polls, so they do not affect each other."""
    question: Question
    sizing: Sizing
    prices: RegionPrices

    @property
    def fan_out_consumers(self) -> int:
        return sum(group.count for group in self.groups if group.fans_out)

    @property
    def boto3_consumers(self) -> int:
        return sum(group.count for group in self.groups if not group.is_mapping)

    @property
    def lacks_machine_price(self) -> bool:
        return self.boto3_consumers > 0 and self.question.machine_usd is None

    @cached_property
    def blockers(self) -> tuple[str, ...]:
        """The limits that make this candidate impossible."""
        limits = [
            limit
            for group in self.groups
            for limit in exceeded_limits(self.question, self.sizing, group)
        ]
        if self.fan_out_consumers > MODES[self.mode]:
            limits.append(
                f"{self.mode} mode allows {MODES[self.mode]} fan-out consumers per stream"
            )
        return tuple(dict.fromkeys(limits))

    @cached_property
    def figures(self) -> tuple[GroupFigures, ...]:
        """The figures of each group, or none if the candidate is impossible."""
        groups = () if self.blockers else self.groups
        return tuple(measure(self.question, self.sizing, group) for group in groups)

    @property
    def p99_ms(self) -> float:
        """The highest p99 latency of any group in any simulated run, or 0 if no record was
        handled."""
        p99s_ms = (figures.handled_ms["p99"].high for figures in self.figures if figures.handled_ms)
        return max(p99s_ms, default=0.0)

    @cached_property
    def cost(self) -> Cost:
        invocations_per_s = sum(figures.invocations_per_s for figures in self.figures)
        return self.cost_at(invocations_per_s, sum(figures.concurrency for figures in self.figures))

    def cost_at(self, invocations_per_s: float, concurrency: float) -> Cost:
        """The monthly cost with the given Lambda usage."""
        usage = stream_usage(self.question, self.mode, self.sizing.shards, self.fan_out_consumers)
        cost = self.prices.cost(usage | lambda_usage(self.question, invocations_per_s, concurrency))
        usd, count = self.question.machine_usd, self.boto3_consumers
        if usd is None or not count:
            return cost
        machines = CostItem(MACHINES, count, "consumers", count * usd, 1, Price(usd, "", "given"))
        return Cost((*cost.items, machines))

    @cached_property
    def objections(self) -> tuple[str, ...]:
        """The reasons not to recommend this candidate, most serious first."""
        return self.blockers or (*self._check_performance(), *over_budget(self.question, self.cost))

    def _check_performance(self) -> Iterator[str]:
        for group, figures in zip(self.groups, self.figures, strict=True):
            errors = figures.surfaced_per_hour * group.count
            if errors >= 1:
                yield f"{errors:,.0f} throttling errors per hour remain after the SDK's retries"
            if figures.missing:
                yield "it falls behind and never catches up"
        target_ms = self.question.wanted_p99_ms
        if target_ms and self.p99_ms > target_ms:
            yield f"p99 reaches {self.p99_ms:,.0f} ms, above the target of {target_ms:,.0f} ms"

    @property
    def extrapolations(self) -> list[str]:
        groups = self.groups
        return extrapolations(
            [group.kind for group in groups for _ in range(group.count)],
            paces_ms=[group.interval_ms for group in groups if group.kind == "boto3-get-records"],
            rate_per_s=self.sizing.rate_per_s,
            record_bytes=self.question.record_bytes,
            handles=self.question.handler_ms > 0,
            parallel=any(group.is_mapping and group.lanes > 1 for group in groups),
            waits=any(group.window_ms for group in groups),
            shards=self.sizing.shards,
            region=self.question.region,
        )


def over_budget(question: Question, cost: Cost) -> tuple[str, ...]:
    budget = question.budget_usd
    if budget is None or cost.known_usd <= budget:
        return ()
    return (f"${cost.known_usd:,.2f} per month exceeds the budget of ${budget:,.2f}",)


def ranked(candidates: Iterable[Candidate]) -> list[Candidate]:
    """Returns the candidates that meet the requirements, cheapest first."""
    suitable_candidates = (
        candidate
        for candidate in candidates
        if not (candidate.lacks_machine_price or candidate.objections)
    )
    return sorted(suitable_candidates, key=rank)


def rank(candidate: Candidate) -> tuple[int, float]:
    """Returns the sort key that orders candidates by monthly cost.

    Candidates with unpriced items come last. They are grouped by capacity mode, because incomplete
    totals are comparable only within one mode.
    """
    cost = candidate.cost
    return 1 + list(MODES).index(candidate.mode) if cost.unknown else 0, cost.known_usd
