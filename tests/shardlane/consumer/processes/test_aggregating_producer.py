"""``aws-kinesis-agg`` packs unrelated keys into one aggregate. Every user record must arrive.

``make soak`` sets ``AGGREGATED_RECORDS`` to 5,000,000.
"""

import json
import os
import subprocess
import sys
from random import Random
from uuid import UUID

import pytest
from aws_kinesis_agg.aggregator import RecordAggregator

from shardlane.consumer import Bounds
from shardlane_lab.experiment.process import local_environment
from tests.shardlane.consumer.processes.local_services import local_services

pytestmark = pytest.mark.long("it runs workers in real time")

RECORDS = int(os.environ.get("AGGREGATED_RECORDS", "6000"))
IS_SOAK = RECORDS >= 2_000_000
SETTINGS = """
[limits]
write_bytes_per_s = "off"
read_bytes_per_s = "off"
push_bytes_per_s = "off"
"""


def write(services, numbers, random):
    def put(aggregate):
        if aggregate is not None:
            key, hash_key, data = aggregate.get_contents()
            explicit = {"ExplicitHashKey": hash_key} if hash_key else {}
            services.kinesis.put_record(
                StreamName="orders", PartitionKey=key, Data=data, **explicit
            )

    aggregator = RecordAggregator(max_size=51_200 if IS_SOAK else 10_000)
    for number in numbers:
        key = str(UUID(int=random.getrandbits(128), version=4))
        put(aggregator.add_user_record(key, f"{number} {key}"))
    put(aggregator.clear_and_get())


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    settings, random = tmp_path_factory.mktemp("kinesis") / "settings.toml", Random(0)
    settings.write_text(SETTINGS)
    with local_services(tables=False, settings=settings) as services:
        services.create_stream("orders", 4)
        write(services, range(RECORDS // 2), random)
        services.split("orders", services.open_shards("orders")[0])
        write(services, range(RECORDS // 2, RECORDS), random)
        yield services


@pytest.mark.parametrize("mode", ["polling", "fan-out"])
def test_every_user_record_arrives_across_a_split(written, mode):
    # In a short run, the envelopes exceed only a small budget.
    budget = Bounds().read_ahead_bytes if IS_SOAK else 50_000
    module = "tests.shardlane.consumer.processes.aggregate_reader"
    output = subprocess.check_output(
        [sys.executable, "-m", module, mode, str(RECORDS), str(budget)],
        env=local_environment(written.variables),
    )
    result = json.loads(output)
    print(mode, result)
    assert (result["arrived"], result["shards_ended"]) == (RECORDS, 1)
    if IS_SOAK:
        peaks = result["peak_mib_by_tenth"]
        assert peaks[-1] <= peaks[2] + budget / 2**20
