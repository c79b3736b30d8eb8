"""Produces the fields of schema 1, the original output of ``plan --json``.

Each field is also added to the current output, unless that has a field of the same name. ``--schema
1`` prints the original format, in which ``choice``, ``prices`` and ``cost`` have other types and
each option has one capacity mode.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from itertools import groupby, pairwise, takewhile
from typing import Any

from shardlane_lab.experiment.record import Kind
from shardlane_lab.predict.candidate import MACHINES, Candidate, ranked
from shardlane_lab.predict.group import (
    READ_BYTES_PER_S,
    READS_PER_S,
    Group,
    catch_up_minutes,
    group_for,
)
from shardlane_lab.predict.plan import Plan, best_mode, candidates
from shardlane_lab.predict.prices import Cost, CostItem, RegionPrices
from shardlane_lab.predict.question import MAX_CONSUMERS, PACE_MS, Question
from shardlane_lab.predict.sizing import (
    MAX_HANDLER_UTILIZATION,
    MAX_LANES,
    Sizing,
    size,
    with_shards,
    write_demand,
)

ROUND_TRIP_MS = 5.5
"""The round trip of a GetRecords call in the published measurement."""

_Offer = Callable[[Question], Sequence[Candidate]]


def add_first_plan_fields(document: dict[str, Any], found: Plan) -> None:
    """Adds the fields of schema 1 to a plan's JSON document. Fields that depend on the capacity
    mode describe each option's best mode."""
    question, sizing = found.question, found.sizing
    document |= _build_summary(
        question, sizing, lambda variant: candidates(variant, sizing, found.prices)
    )
    for option, option_json in zip(found.options, document["options"], strict=True):
        modes = [candidate for candidate in found.candidates if candidate.name == option.name]
        # The Kinesis queue has no candidates, because it has no consumers to simulate.
        if not modes:
            modes = [
                Candidate(option.name, next(iter(option.cost)), (), question, sizing, found.prices)
            ]
        option_json |= _serialize_option(best_mode(modes)) | {"objections": option.ruled_out}


def first_plan(question: Question, prices: RegionPrices) -> dict[str, Any]:
    if question.interval_ms is None:
        question = replace(question, interval_ms=200.0)
    sizing = size(question)
    options = _build_schema1_candidates(question, sizing, prices)
    return {
        "question": asdict(question),
        "prices": {
            "region": question.region,
            "as_of": str(prices.as_of or ""),
            "source": prices.source,
        },
        "choice": next((option.name for option in ranked(options)), None),
        "options": [
            _serialize_option(option) | {"cost": _serialize_cost(option)} for option in options
        ],
        **_build_summary(
            question, sizing, lambda variant: _build_schema1_candidates(variant, sizing, prices)
        ),
    }


def _build_schema1_candidates(
    question: Question, sizing: Sizing, prices: RegionPrices
) -> list[Candidate]:
    def build_group(kind: Kind, group_sizing: Sizing = sizing) -> Group:
        keys = group_sizing.busiest_keys
        return group_for(
            question, group_sizing, kind, min(keys, MAX_LANES) if "lambda" in kind else keys
        )

    lambda_standard, lambda_efo = build_group("lambda-standard"), build_group("lambda-efo")
    boto3_polling, boto3_efo = build_group("boto3-get-records"), build_group("boto3-efo")
    slow_count, paced_ms = question.consumers - 2, question.consumers * PACE_MS

    def mix_groups(fast_group: Group, slow_group: Group) -> tuple[Group, ...]:
        return (
            (replace(fast_group, count=2), replace(slow_group, count=slow_count))
            if slow_count > 0
            else ()
        )

    paced_groups = (
        (replace(boto3_polling, interval_ms=paced_ms),)
        if paced_ms > boto3_polling.interval_ms
        else ()
    )
    provisioned_options = {
        "Lambda standard": (lambda_standard,),
        "Lambda EFO": (lambda_efo,),
        "Lambda EFO, 1 s window": (replace(lambda_efo, window_ms=1000.0),),
        f"2 Lambda EFO + {slow_count} standard": mix_groups(lambda_efo, lambda_standard),
        "boto3 polling": (boto3_polling,),
        f"boto3 polling, {paced_ms:,.0f} ms": paced_groups,
        "boto3 EFO": (boto3_efo,),
        f"2 boto3 EFO + {slow_count} polling": mix_groups(boto3_efo, boto3_polling),
    }
    on_demand_options: list[tuple[str, str, Kind]] = [
        ("On-demand, Lambda standard", "on-demand", "lambda-standard"),
        ("On-demand, Lambda EFO", "on-demand", "lambda-efo"),
        ("Advantage, Lambda EFO", "Advantage", "lambda-efo"),
    ]
    # An on-demand stream starts with four shards and scales to twice its peak.
    on_demand_sizing = with_shards(question, max(4, math.ceil(2 * write_demand(question))))
    return [
        *(
            Candidate(name, "provisioned", groups, question, sizing, prices)
            for name, groups in provisioned_options.items()
            if groups
        ),
        *(
            Candidate(
                name,
                mode,
                (build_group(kind, on_demand_sizing),),
                question,
                on_demand_sizing,
                prices,
            )
            for name, mode, kind in on_demand_options
        ),
    ]


def _serialize_option(candidate: Candidate) -> dict[str, Any]:
    sizing = candidate.sizing
    groups = [
        asdict(group) | {"catch_up_minutes": catch_up_minutes(candidate.question, sizing, group)}
        for group in candidate.groups
    ]
    for group_json, figures in zip(groups, candidate.figures, strict=False):
        group_json |= asdict(figures) | {"concurrency": figures.concurrency}
    polling_groups = [group for group in candidate.groups if not group.fans_out]
    calls_per_s = sum(
        group.count * (1 if group.is_mapping else 1000 / (group.interval_ms + ROUND_TRIP_MS))
        for group in polling_groups
    )
    return {
        "name": candidate.name,
        "mode": candidate.mode.lower(),
        "shards": sizing.shards,
        "note": "; ".join(filter(None, map(_describe_group, candidate.groups))),
        "impossible": candidate.blockers,
        "objections": candidate.objections,
        "outside_measured_range": candidate.extrapolations,
        "utilisation": {
            "reads": calls_per_s / READS_PER_S,
            "read_bytes": sum(group.count for group in polling_groups)
            * sizing.bytes_per_s
            / READ_BYTES_PER_S,
            "handlers": [group.handler_utilization(sizing) for group in candidate.groups],
        },
        "groups": groups,
    }


def _describe_group(group: Group) -> str:
    if group.window_ms:
        return "trades one second of latency for fewer invocations"
    is_paced = group.kind == "boto3-get-records" and group.interval_ms == group.count * PACE_MS
    return "the shortest interval that is rarely throttled" if is_paced else ""


def _serialize_cost(candidate: Candidate) -> dict[str, Any]:
    names = {
        "data out": f"data out, {'EFO' if candidate.fan_out_consumers else 'shared'}",
        "Lambda duration": "Lambda duration, x86_64",
    }
    items = [replace(item, name=names.get(item.name, item.name)) for item in candidate.cost.items]
    if candidate.lacks_machine_price:
        items.append(CostItem(MACHINES, candidate.boto3_consumers, "consumers", None, 1, None))
    cost = Cost(tuple(items))
    return {"known_usd": cost.known_usd, "unknown": cost.unknown, **asdict(cost)}


# --- the inputs at which the recommendation changes ---------------------------------------------


def _build_summary(question: Question, sizing: Sizing, list_candidates: _Offer) -> dict[str, Any]:
    ranking = ranked(list_candidates(question))
    other_modes = (
        candidate
        for candidate in ranking
        if candidate.mode != ranking[0].mode and not candidate.cost.unknown
    )
    quick_question = replace(question, seeds=min(2, question.seeds))
    limit_ms = MAX_HANDLER_UTILIZATION * 1000.0 / sizing.rate_per_s
    thresholds = {
        "wanted p99": _describe_p99_thresholds(question, list_candidates),
        "consumers": _describe_consumer_ranges(quick_question, list_candidates),
        "shared pollers": _describe_poller_limit(quick_question, list_candidates),
        "one more consumer": _describe_extra_consumer(quick_question, list_candidates),
        "handler time": [f"above {limit_ms:,.0f} ms per record: ParallelizationFactor 2 or more"],
    }
    return {
        "sizing": asdict(sizing),
        "runner_up": next((candidate.name for candidate in other_modes), None),
        "flips": [
            {"argument": name, "sentence": sentence}
            for name in thresholds
            for sentence in thresholds[name]
        ],
    }


def _describe_p99_thresholds(question: Question, list_candidates: _Offer) -> Iterator[str]:
    steps: list[Candidate] = []
    for candidate in ranked(list_candidates(replace(question, wanted_p99_ms=None))):
        # Require a 10% improvement, because a smaller one is within the variation between seeds.
        if candidate.p99_ms and (not steps or candidate.p99_ms < 0.9 * steps[-1].p99_ms):
            steps.append(candidate)
    for slow, fast in pairwise(steps):
        change = f"{fast.name} ({fast.cost}) instead of {slow.name} ({slow.cost})"
        yield f"under {slow.p99_ms / 1000:,.2f} s: {change}"
    if steps:
        yield f"under {steps[-1].p99_ms / 1000:,.2f} s: no option is fast enough"


def _describe_consumer_ranges(question: Question, list_candidates: _Offer) -> Iterator[str]:
    def choose_option(count: int) -> str:
        ranking = ranked(list_candidates(replace(question, consumers=count)))
        name = ranking[0].name if ranking else "nothing"
        return " + ".join(part.lstrip("0123456789 ") for part in name.split(" + "))

    parts = []
    for name, counts in groupby(range(1, max(20, question.consumers) + 1), choose_option):
        first, *rest = counts
        parts.append(f"{first}–{rest[-1]}: {name}" if rest else f"{first}: {name}")
    if len(parts) > 1:
        yield "; ".join(parts)


def _find_candidate(
    question: Question, list_candidates: _Offer, kind: Kind, count: int
) -> Candidate:
    variant = replace(question, consumers=count, interval_ms=question.poll_interval_ms)
    return next(
        candidate for candidate in list_candidates(variant) if candidate.groups[0].kind == kind
    )


def _describe_poller_limit(question: Question, list_candidates: _Offer) -> Iterator[str]:
    variant = replace(question, wanted_p99_ms=None, budget_usd=None)
    options = (
        _find_candidate(variant, list_candidates, "boto3-get-records", count)
        for count in range(1, 11)
    )
    count = len(list(takewhile(lambda option: not option.objections, options)))
    yield (
        f"up to {count} can poll every {variant.poll_interval_ms:,.0f} ms without throttling errors"
    )


def _describe_extra_consumer(question: Question, list_candidates: _Offer) -> Iterator[str]:
    count = question.consumers
    if count == MAX_CONSUMERS:
        return
    kinds: tuple[Kind, ...] = ("lambda-standard", "boto3-get-records")
    for kind in kinds:
        options = [
            _find_candidate(question, list_candidates, kind, consumers)
            for consumers in (count, count + 1)
        ]
        if all(option.p99_ms for option in options):
            p50 = (
                f"{option.figures[0].handled_ms['p50'].median / 1000:,.2f}" for option in options
            )
            p99 = (f"{option.p99_ms / 1000:,.2f}" for option in options)
            yield f"{options[0].name}: p50 {' → '.join(p50)} s, p99 {' → '.join(p99)} s"
    yield "EFO: no change, because each consumer has dedicated throughput"
