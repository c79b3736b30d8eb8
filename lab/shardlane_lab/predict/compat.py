"""The JSON fields that ``plan --json`` had in its first layout.

They are added to the current layout wherever the name is free. ``--schema 1`` prints the first
layout itself, in which ``choice``, ``prices`` and ``cost`` have other types and each option has one
capacity mode.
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
    """Fields that depend on the capacity mode describe each option's best mode."""
    question, sizing = found.question, found.sizing
    document |= _summary(question, sizing, lambda asked: candidates(asked, sizing, found.prices))
    for option, shown in zip(found.options, document["options"], strict=True):
        modes = [each for each in found.candidates if each.name == option.name]
        if not modes:  # the queue, which has no consumers to simulate
            modes = [
                Candidate(option.name, next(iter(option.cost)), (), question, sizing, found.prices)
            ]
        shown |= _option(best_mode(modes)) | {"objections": option.ruled_out}


def first_plan(question: Question, prices: RegionPrices) -> dict[str, Any]:
    if question.interval_ms is None:
        question = replace(question, interval_ms=200.0)
    sizing = size(question)
    offered = _first_candidates(question, sizing, prices)
    return {
        "question": asdict(question),
        "prices": {
            "region": question.region,
            "as_of": str(prices.as_of or ""),
            "source": prices.source,
        },
        "choice": next((each.name for each in ranked(offered)), None),
        "options": [_option(each) | {"cost": _cost(each)} for each in offered],
        **_summary(question, sizing, lambda asked: _first_candidates(asked, sizing, prices)),
    }


def _first_candidates(question: Question, sizing: Sizing, prices: RegionPrices) -> list[Candidate]:
    def group(kind: Kind, sized: Sizing = sizing) -> Group:
        keys = sized.busiest_keys
        return group_for(question, sized, kind, min(keys, MAX_LANES) if "lambda" in kind else keys)

    standard, efo = group("lambda-standard"), group("lambda-efo")
    polling, push = group("boto3-get-records"), group("boto3-efo")
    rest, paced_ms = question.consumers - 2, question.consumers * PACE_MS

    def mixed(fast: Group, slow: Group) -> tuple[Group, ...]:
        return (replace(fast, count=2), replace(slow, count=rest)) if rest > 0 else ()

    paced = (replace(polling, interval_ms=paced_ms),) if paced_ms > polling.interval_ms else ()
    provisioned = {
        "Lambda standard": (standard,),
        "Lambda EFO": (efo,),
        "Lambda EFO, 1 s window": (replace(efo, window_ms=1000.0),),
        f"2 Lambda EFO + {rest} standard": mixed(efo, standard),
        "boto3 polling": (polling,),
        f"boto3 polling, {paced_ms:,.0f} ms": paced,
        "boto3 EFO": (push,),
        f"2 boto3 EFO + {rest} polling": mixed(push, polling),
    }
    on_demand: list[tuple[str, str, Kind]] = [
        ("On-demand, Lambda standard", "on-demand", "lambda-standard"),
        ("On-demand, Lambda EFO", "on-demand", "lambda-efo"),
        ("Advantage, Lambda EFO", "Advantage", "lambda-efo"),
    ]
    # An on-demand stream starts with four shards and scales to twice its peak.
    scaled = with_shards(question, max(4, math.ceil(2 * write_demand(question))))
    return [
        *(
            Candidate(name, "provisioned", groups, question, sizing, prices)
            for name, groups in provisioned.items()
            if groups
        ),
        *(
            Candidate(name, mode, (group(kind, scaled),), question, scaled, prices)
            for name, mode, kind in on_demand
        ),
    ]


def _option(candidate: Candidate) -> dict[str, Any]:
    sizing = candidate.sizing
    groups = [
        asdict(group) | {"catch_up_minutes": catch_up_minutes(candidate.question, sizing, group)}
        for group in candidate.groups
    ]
    for shown, figures in zip(groups, candidate.figures, strict=False):
        shown |= asdict(figures) | {"concurrency": figures.concurrency}
    polling = [group for group in candidate.groups if not group.fans_out]
    calls_per_s = sum(
        group.count * (1 if group.is_mapping else 1000 / (group.interval_ms + ROUND_TRIP_MS))
        for group in polling
    )
    return {
        "name": candidate.name,
        "mode": candidate.mode.lower(),
        "shards": sizing.shards,
        "note": "; ".join(filter(None, map(_note, candidate.groups))),
        "impossible": candidate.blockers,
        "objections": candidate.objections,
        "outside_measured_range": candidate.extrapolations,
        "utilisation": {
            "reads": calls_per_s / READS_PER_S,
            "read_bytes": sum(each.count for each in polling)
            * sizing.bytes_per_s
            / READ_BYTES_PER_S,
            "handlers": [group.handler_utilization(sizing) for group in candidate.groups],
        },
        "groups": groups,
    }


def _note(group: Group) -> str:
    if group.window_ms:
        return "trades one second of latency for fewer invocations"
    paced = group.kind == "boto3-get-records" and group.interval_ms == group.count * PACE_MS
    return "the shortest interval that is rarely throttled" if paced else ""


def _cost(candidate: Candidate) -> dict[str, Any]:
    names = {
        "data out": f"data out, {'EFO' if candidate.fan_out_consumers else 'shared'}",
        "Lambda duration": "Lambda duration, x86_64",
    }
    items = [replace(each, name=names.get(each.name, each.name)) for each in candidate.cost.items]
    if candidate.lacks_machine_price:
        items.append(CostItem(MACHINES, candidate.boto3_consumers, "consumers", None, 1, None))
    cost = Cost(tuple(items))
    return {"known_usd": cost.known_usd, "unknown": cost.unknown, **asdict(cost)}


# --- flips: the inputs at which the recommendation changes --------------------------------------


def _summary(question: Question, sizing: Sizing, offer: _Offer) -> dict[str, Any]:
    best = ranked(offer(question))
    other_modes = (each for each in best if each.mode != best[0].mode and not each.cost.unknown)
    quick = replace(question, seeds=min(2, question.seeds))
    limit_ms = MAX_HANDLER_UTILIZATION * 1000.0 / sizing.rate_per_s
    flips = {
        "wanted p99": _by_p99(question, offer),
        "consumers": _by_consumers(quick, offer),
        "shared pollers": _by_pollers(quick, offer),
        "one more consumer": _one_more(quick, offer),
        "handler time": [f"above {limit_ms:,.0f} ms per record: ParallelizationFactor 2 or more"],
    }
    return {
        "sizing": asdict(sizing),
        "runner_up": next((each.name for each in other_modes), None),
        "flips": [{"argument": name, "sentence": each} for name in flips for each in flips[name]],
    }


def _by_p99(question: Question, offer: _Offer) -> Iterator[str]:
    steps: list[Candidate] = []
    for each in ranked(offer(replace(question, wanted_p99_ms=None))):
        # A difference below 10 % is within the variation between seeds.
        if each.p99_ms and (not steps or each.p99_ms < 0.9 * steps[-1].p99_ms):
            steps.append(each)
    for slow, fast in pairwise(steps):
        change = f"{fast.name} ({fast.cost}) instead of {slow.name} ({slow.cost})"
        yield f"under {slow.p99_ms / 1000:,.2f} s: {change}"
    if steps:
        yield f"under {steps[-1].p99_ms / 1000:,.2f} s: no option is fast enough"


def _by_consumers(question: Question, offer: _Offer) -> Iterator[str]:
    def choice(count: int) -> str:
        best = ranked(offer(replace(question, consumers=count)))
        name = best[0].name if best else "nothing"
        return " + ".join(part.lstrip("0123456789 ") for part in name.split(" + "))

    parts = []
    for name, counts in groupby(range(1, max(20, question.consumers) + 1), choice):
        first, *rest = counts
        parts.append(f"{first}–{rest[-1]}: {name}" if rest else f"{first}: {name}")
    if len(parts) > 1:
        yield "; ".join(parts)


def _with_consumers(question: Question, offer: _Offer, kind: Kind, count: int) -> Candidate:
    asked = replace(question, consumers=count, interval_ms=question.poll_interval_ms)
    return next(each for each in offer(asked) if each.groups[0].kind == kind)


def _by_pollers(question: Question, offer: _Offer) -> Iterator[str]:
    asked = replace(question, wanted_p99_ms=None, budget_usd=None)
    tried = (_with_consumers(asked, offer, "boto3-get-records", count) for count in range(1, 11))
    count = len(list(takewhile(lambda each: not each.objections, tried)))
    yield f"up to {count} can poll every {asked.poll_interval_ms:,.0f} ms without throttling errors"


def _one_more(question: Question, offer: _Offer) -> Iterator[str]:
    count = question.consumers
    if count == MAX_CONSUMERS:
        return
    kinds: tuple[Kind, ...] = ("lambda-standard", "boto3-get-records")
    for kind in kinds:
        both = [_with_consumers(question, offer, kind, each) for each in (count, count + 1)]
        if all(each.p99_ms for each in both):
            p50 = (f"{each.figures[0].handled_ms['p50'].median / 1000:,.2f}" for each in both)
            p99 = (f"{each.p99_ms / 1000:,.2f}" for each in both)
            yield f"{both[0].name}: p50 {' → '.join(p50)} s, p99 {' → '.join(p99)} s"
    yield "EFO: no change, because each consumer has dedicated throughput"
