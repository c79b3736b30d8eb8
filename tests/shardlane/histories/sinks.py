"""Seeded histories in which the sink throttles, flaps or fails at random, and their targets.

``python -m tests.shardlane.histories.sinks --seeds 100`` plays many of them.
"""

import argparse
import logging
import sys
from dataclasses import replace
from functools import partial
from random import Random
from typing import NamedTuple

from shardlane_lab.incidents import sinks
from shardlane_lab.incidents.play import CONSUMERS, play_sink
from shardlane_lab.incidents.simulation import Consumer
from shardlane_lab.incidents.struggling import OVERDUE_S, SinkIncident
from tests.shardlane.histories.sink_consumers import play_kcl, play_worker

KINDS = ("token_bucket", "fixed_windows", "random_errors", "slow_responses", "flapping", "healthy")
MAX_EXTRA_WAIT_S = dict.fromkeys(KINDS, 180) | {"flapping": 300, "healthy": 10}
"""The allowed wait beyond Powertools' wait.

A ``healthy`` history contains a tenant whose records always fail, but Powertools' run omits it.
"""
MAX_SHARED_WAIT_S = 480
"""The allowed wait if several shards share a rate limit."""


class SinkHistory(NamedTuple):
    seed: int
    kind: str
    incident: SinkIncident
    consumer: Consumer


def drawn(seed, *, max_per_s=20, traffic_s=900):
    """Return a history whose traffic uses 30% to 70% of the sink's capacity."""
    random, kind = Random(seed), KINDS[seed % len(KINDS)]
    capacity = random.randint(5, max_per_s)
    slow_s, period_s = random.uniform(0.2, 3), random.uniform(20, 120)
    parameters = {
        "token_bucket": (capacity,),
        "fixed_windows": (capacity,),
        "random_errors": (random.uniform(0.005, 0.2),),
        "slow_responses": (1 / capacity / slow_s, slow_s),
        "flapping": (random.uniform(0.02, 0.25) * period_s, period_s),
        "healthy": (),
    }[kind]
    has_dead_tenant = kind == "healthy"
    incident = SinkIncident(
        title=f"{kind}({', '.join(f'{each:.3g}' for each in parameters)})",
        sink=getattr(sinks, kind)(*parameters),
        records_per_s=int(capacity * random.uniform(0.3, 0.7)),
        keys=random.choice([20, None] if has_dead_tenant else [1, 5, 20, None]),
        traffic_s=traffic_s,
        burst=random.choice([0, capacity * random.randint(10, 60)]),
        broken_s=0 if has_dead_tenant else random.choice([0, 120]),
        dead_one_in=random.choice([5, 20]) if has_dead_tenant else 0,
    )
    consumer = random.choice([Consumer(), Consumer(workers=16), Consumer(bulk_size=100)])
    return SinkHistory(seed, kind, incident, consumer)


def shared(seed, **sizes):
    """Return the history of ``drawn``, but with several shards that share the sink."""
    history, random = drawn(seed, **sizes), Random(f"{seed}/shards")
    keys = random.choice([20, 200, None])
    incident = replace(history.incident, shards=random.choice([2, 4, 8, 16]), keys=keys)
    return history._replace(incident=incident)


def in_lambda(history):
    """Return whether each target is met, and the figures."""
    seed, kind, incident, consumer = history
    ours = play_sink(incident, consumer, seed=seed)
    theirs = play_sink(replace(incident, dead_one_in=0), CONSUMERS["Powertools"], seed=seed)
    allowed_s = theirs.longest_wait_s + MAX_EXTRA_WAIT_S[kind]
    is_shared = incident.shards > 1 and kind in ("token_bucket", "fixed_windows")
    targets = {
        "order": ours.out_of_order == 0,
        "no loss": ours.discarded == 0,
        "the backlog ends": ours.overdue == 0,
        "wait": ours.longest_wait_s <= max(allowed_s, MAX_SHARED_WAIT_S * is_shared),
    }
    # A dead tenant's keys are redriven throughout the run, so the load is not compared.
    if incident.dead_one_in:
        targets["dead keys are parked"] = ours.max_parked_keys > 0
    else:
        targets["load on the sink"] = ours.sent <= (4 if consumer.bulk_size else 1.5) * theirs.sent
    return targets, (
        f"waits {ours.longest_wait_s:.0f} s against {theirs.longest_wait_s:.0f} s, "
        f"sends {ours.sent / theirs.sent:.2f} x, parks {ours.max_parked_keys}"
    )


def _catches_up(play, history):
    ledger, longest_s, oldest_s = play(history.incident, history.consumer, history.seed)
    targets = {"order": not ledger.breaches, "the backlog ends": oldest_s <= OVERDUE_S}
    return targets, f"waits {longest_s:.0f} s, and {oldest_s:.0f} s at the end"


RUNTIMES = {
    "lambda": in_lambda,
    "worker": partial(_catches_up, play_worker),
    "kcl": partial(_catches_up, play_kcl),
}


def misses(history, runtime):
    """Play a history. Return the targets that it misses, and a summary."""
    seed, _, incident, consumer = history
    targets, figures = RUNTIMES[runtime](history)
    summary = (
        f"{runtime}, seed {seed}: {incident.title}, {incident.records_per_s}/s, "
        f"shards={incident.shards}, "
        f"keys={incident.keys}, burst={incident.burst}, broken_s={incident.broken_s}, "
        f"dead={incident.dead_one_in}, workers={consumer.workers}, bulk={consumer.bulk_size}: "
    )
    return [name for name, is_met in targets.items() if not is_met], summary + figures


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=24)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--runtime", choices=RUNTIMES, action="append")
    parser.add_argument("--shared", action="store_true", help="use 2 to 16 shards")
    given, failed = parser.parse_args(), 0
    logging.disable(logging.CRITICAL)
    for seed in range(given.first, given.first + given.seeds):
        for runtime in given.runtime or RUNTIMES:
            missed, summary = misses(shared(seed) if given.shared else drawn(seed), runtime)
            print(summary, *(f"MISSED: {each}" for each in missed), flush=True)
            failed += bool(missed)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
