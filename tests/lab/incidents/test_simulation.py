from dataclasses import replace

import pytest

from shardlane_lab.incidents import scenarios
from shardlane_lab.incidents.large import LARGE_INCIDENTS
from shardlane_lab.incidents.play import CONSUMERS, play, play_large
from shardlane_lab.incidents.simulation import Consumer, Simulation

pytestmark = pytest.mark.long("it simulates whole incidents")

POWERTOOLS = CONSUMERS["Powertools"]


def environments_used(seconds, *, replace_at_s=None, **options):
    used = []
    with Simulation(Consumer(), lambda _, each: used.append(each), **options) as simulation:
        for second in range(seconds):
            if second == replace_at_s:
                simulation.replace_environments()
            simulation.put(["key"])
            simulation.run(1)
        simulation.run(2)
    return [used.index(each) for each in used]


def test_environments_are_used_in_round_robin_order():
    assert environments_used(7, environments=3) == [0, 1, 2, 0, 1, 2, 0]


def test_a_deployment_replaces_the_environments():
    assert len(set(environments_used(6))) == 1
    assert len(set(environments_used(6, replace_at_s=3))) == 2


def test_lag_is_that_of_the_slowest_shard():
    def fault(record, environment):
        if record.key == "bad" and environment.monotonic_s() < 10:
            raise ValueError

    with Simulation(POWERTOOLS, fault, shards=2) as simulation:
        simulation.put(["good"], shard=0)
        simulation.put(["good-too", "bad"], shard=1)
        simulation.run(9)
        assert simulation.lag_s == 9
        simulation.run(9)
        assert (simulation.lag_s, simulation.max_retries_used) == (0, 5)


def test_records_that_the_mapping_discards_are_reported_as_lost():
    incident = replace(LARGE_INCIDENTS["large-tenant"], shards=1, fault_s=4)
    impatient = replace(POWERTOOLS.mapping, maximum_retry_attempts=0)
    result = play_large(incident, replace(POWERTOOLS, mapping=impatient))
    assert 15 <= result.lost <= 25  # Five records fail in each second.
    assert result.out_of_order == result.lost  # Each key recurs once before the run ends.


def test_the_delayed_share_counts_healthy_records_that_wait_for_over_three_seconds():
    incident = replace(scenarios.tenant_down(30), traffic_s=30)
    assert play(incident).delayed_share == 0
    assert 0.9 < play(incident, POWERTOOLS).delayed_share < 1
