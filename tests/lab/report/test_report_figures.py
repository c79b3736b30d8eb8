"""Tests of a report's figures, with samples simple enough to calculate the results by hand."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from shardlane_lab.experiment.record import ConsumerRecord, Gauge, Run, Sample
from shardlane_lab.metric import Datum, dimensions, per_minute
from shardlane_lab.report.figures import ConsumerFigures, RunFigures, basis_of, figures
from shardlane_lab.report.words import delivery, duration_text, finding, ms_text, notes, short_names
from tests.lab.report.samples_by_hand import (
    FAN_OUT,
    POLLER,
    STANDARD,
    START_MS,
    record,
    run,
    sample,
)

STREAM = dimensions(StreamName="order-events")
THROTTLES = "ReadProvisionedThroughputExceeded"


def one(
    samples: list[Sample], consumer: ConsumerRecord = POLLER, **changes: Any
) -> ConsumerFigures:
    """Returns the consumer's figures, compared with the first published round."""
    return figures(run(samples, consumer, **({"published_round": "1"} | changes))).consumers[0]


def many(
    count: int = 200, consumer: ConsumerRecord = POLLER, latency_ms: float = 100
) -> list[Sample]:
    return [sample(seq, latency_ms, label=consumer.label) for seq in range(count)]


def with_metrics(*data: tuple[str, float, float, dict[str, str]], **changes: Any) -> RunFigures:
    """Returns the figures of a run with these metrics, given as (name, second, value,
    dimensions).
    """
    rows = [
        Datum("AWS", name, dimensions(**where) if where else STREAM, value, START_MS + at_s * 1000)
        for name, at_s, value, where in data
    ]
    consumers = record(STANDARD, FAN_OUT, POLLER, **({"published_round": "1"} | changes))
    return figures(Run(consumers, [], per_minute(rows, START_MS)))


def test_percentiles_count_each_record_once_and_include_the_published_values() -> None:
    samples = [sample(seq, latency_ms=10.0 * (seq + 1)) for seq in range(10)]
    found = one([*samples, sample(9, latency_ms=9999)])
    values = {name: each.value for name, each in found.latency.items()}
    assert values == {"p50": 50, "p90": 90, "p99": 100, "max": 100, "min": 10}
    assert (found.received.value, found.duplicates.value) == (10, 1)
    assert (found.latency["p50"].published, found.latency["p50"].ratio) == (161.4, 50 / 161.4)
    assert found.latency["min"].published is None


@pytest.mark.parametrize(
    ("again", "duplicates", "second_copies"),
    [
        ({"recv_ms": START_MS + 9000}, 1, 0),
        ({"sequence_number": "2000"}, 0, 1),
        ({"shard_id": "another"}, 0, 1),
        ({"sequence_number": None}, 0, 1),
    ],
)
def test_duplicate_delivery_is_distinguished_from_a_record_sent_twice(
    again: dict[str, Any], duplicates: int, second_copies: int
) -> None:
    found = one([sample(0), sample(1), sample(1, **again)], sent=4)
    assert (found.duplicates.value, found.sent_twice) == (duplicates, second_copies)
    assert found.missing.value == 2


def test_counts_are_compared_only_for_a_complete_run_of_the_published_length() -> None:
    assert one([sample(0)]).received.ratio == 1 / 3000
    assert one([sample(0)], seconds=30.0).received.ratio is None
    assert one([sample(0)], complete=False).received.ratio is None
    assert one([sample(0)], seconds=30.0).latency["p50"].ratio is not None
    assert one([sample(0), sample(1)], sent=1).missing.value == 0


def test_first_record_is_reported_separately_from_the_send_latencies() -> None:
    slow = sample(0, sent_ms=sample(0).sent_ms - 8000)
    found = figures(run([slow, sample(1), sample(2, latency_ms=200)], published_round="1"))
    assert found.first_send_to_arrival.value == 8050
    # Connection setup time depends on the machine, so it is not compared with the published value.
    assert found.first_send_to_arrival.ratio is None
    assert (found.send_to_arrival["max"].value, found.send_to_arrival["p50"].published) == (
        50,
        71.1,
    )
    (consumer,) = found.consumers
    assert consumer.first_send_to_receive_ms == 8150
    assert (consumer.send_to_receive["max"].value, consumer.send_to_receive["p50"].published) == (
        250,
        224.2,
    )


def test_batch_sizes_are_reported_as_shares_of_the_records() -> None:
    samples = [sample(seq, batch=5, label="lambda-standard") for seq in range(5)]
    found = one([*samples, sample(5, batch=1, label="lambda-standard")], STANDARD)
    assert {size: each.value for size, each in found.batches.items()} == {1: 1 / 6, 5: 5 / 6}
    assert found.batches[5].published == 2050 / 3000
    assert (found.largest_batch.value, found.largest_batch.published) == (5, 17)


def test_consumer_without_records_has_no_latency_figures() -> None:
    found = one([])
    assert (found.received.value, found.missing.value) == (0, 10)
    assert {each.value for each in found.latency.values()} == {None}


@pytest.mark.parametrize(
    ("target", "delays", "drawn", "expected"),
    [
        ("aws", "none", True, "measured"),
        ("local", "measured", True, "calibrated"),
        ("simulated", "measured", False, "predicted"),
        ("local", "none", True, "local"),
        ("simulated", None, False, "local"),
    ],
)
def test_basis_of_a_figure_depends_on_the_target_and_the_delays(
    target: Any, delays: str | None, drawn: bool, expected: str
) -> None:
    assert basis_of(record(target=target, environment={"delays": delays}), drawn=drawn) == expected


def test_only_figures_from_sampled_delays_are_marked_as_calibrated() -> None:
    bases = {
        each.kind: {
            name
            for name, figure in one(many(9, each), each).latency.items()
            if figure.basis == "calibrated"
        }
        for each in (FAN_OUT, STANDARD, POLLER)
    }
    assert bases == {
        "lambda-efo": {"p50", "p90", "p99", "max", "min"},
        "lambda-standard": {"p99", "max"},
        "boto3-get-records": set(),
    }


# --- metrics ----------------------------------------------------------------------------------


def test_mean_of_complete_minutes_is_compared_with_the_published_range() -> None:
    found = with_metrics(
        *((THROTTLES, 60 * minute, count, {}) for minute, count in enumerate([10, 20, 99])),
        ("GetRecords.Success", 1, 50, {"StreamName": "another"}),
        ("IteratorAge", 1, 900, {"FunctionName": "standard"}),
        ("IteratorAge", 2, 1000, {"FunctionName": "standard"}),
        seconds=150.0,
    )
    throttled, successful, age, other_age = found.minutes
    assert (throttled.values, found.whole_minutes) == ((10, 20, 99), 2)
    assert (throttled.mean.value, throttled.published) == (15, (12, 24))
    assert throttled.mean.ratio == 15 / 18
    assert successful.values == (0, 0, 0)
    assert age.values == (950, None, None)
    assert other_age.mean.value is None


def test_the_counts_of_a_run_under_a_minute_are_scaled_up() -> None:
    found = with_metrics(("GetRecords.Success", 1, 150, {}), seconds=30.0)
    assert found.minutes[1].mean.value == 300
    assert figures(run([])).minutes == ()


def test_subscription_metrics_are_summarized_by_minute() -> None:
    where = {"StreamName": "order-events", "ConsumerName": "registered-efo"}
    found = with_metrics(
        ("SubscribeToShard.Success", 0, 1, where),
        ("SubscribeToShard.Success", 300, 1, where),
        ("SubscribeToShard.RateExceeded", 300, 2, where),
        ("SubscribeToShardEvent.MillisBehindLatest", 61, 340, where),
    )
    (only,) = found.subscriptions
    assert (only.label, dict(only.successes)) == ("lambda-efo", {0: 1, 5: 1})
    assert (only.refused.value, only.refused.published, only.behind_ms.value) == (2, 0, 340)


def test_worker_gauges_are_sorted_by_time_and_summarized() -> None:
    looks = [
        Gauge(label=label, at_ms=at_ms, channel_depth=depth, lag_ms=lag_ms, unsettled=depth + 1)
        for label, at_ms, depth, lag_ms in (
            ("library", 2000, 64, 900.0),
            ("library", 1000, 0, 100.0),
            ("library", 3000, 2, 200.0),
            ("a stranger", 1000, 99, 9.0),
        )
    ]
    library = ConsumerRecord(label="library", kind="shardlane-polling")
    found = figures(replace(run([], library), gauges=looks))
    assert [each.at_ms for each in found.looks["library"]] == [1000, 2000, 3000]
    (only,) = found.gauges
    assert (only.channel_depth_max, only.unsettled_max) == (64, 65)
    assert (only.lag_ms.p50, only.lag_ms.maximum) == (200, 900)


# --- words ------------------------------------------------------------------------------------


def test_finding_compares_the_fastest_consumer_with_the_slowest() -> None:
    samples = [*many(10, FAN_OUT, 68.3), *many(10, STANDARD, 525), *many(10, POLLER, 161)]
    assert finding([figures(run(samples, STANDARD, FAN_OUT, POLLER))]) == (
        "Median latency: 68 ms with Lambda fan-out, 0.53 s with Lambda polling (simulated)"
    )
    assert finding([figures(run(many(10)))]) == (
        "Median latency: 0.10 s with 1 boto3 poller (simulated)"
    )
    assert finding([figures(run([]))]) == "No consumer received a record."


def test_the_finding_compares_the_lambda_mappings_of_the_first_round():
    def round_of(standard_ms, poller_ms):
        samples = [*many(10, FAN_OUT, 68.3), *many(10, STANDARD, standard_ms)]
        return figures(run([*samples, *many(10, POLLER, poller_ms)], STANDARD, FAN_OUT, POLLER))

    assert finding([round_of(525, 20), round_of(900, 3_000)]) == (
        "Median latency: 68 ms with Lambda fan-out, 0.53 s with Lambda polling (simulated)"
    )


def test_the_finding_is_marked_as_simulated_unless_every_quoted_run_is_from_aws():
    def measured(target, latency_ms, *consumers):
        samples = [each for consumer in consumers for each in many(1, consumer, latency_ms)]
        return figures(run(samples, *consumers, target=target))

    def headline(*runs):
        return finding(runs).removeprefix("Median latency: ")

    aws, local, simulated = (
        measured(target, 70, FAN_OUT, STANDARD) for target in ("aws", "local", "simulated")
    )
    both = "70 ms with Lambda fan-out, 70 ms with Lambda polling"
    assert headline(aws) == headline(aws, local) == both
    assert headline(measured("local", 10, POLLER), aws) == both
    assert headline(local) == headline(simulated) == headline(local, aws) == f"{both} (simulated)"

    # Without both mappings in one run, the headline quotes the fastest and the slowest consumer.
    for slowest, text in (
        (POLLER, "20 ms with Lambda fan-out, 90 ms with 1 boto3 poller"),
        (FAN_OUT, "20 ms to 90 ms with Lambda fan-out"),
    ):
        for first, last in product(("aws", "local"), repeat=2):
            runs = measured(first, 20, FAN_OUT), measured(last, 90, slowest)
            expected = text if first == last == "aws" else f"{text} (simulated)"
            assert headline(*runs) == headline(measured("local", 50, STANDARD), *runs) == expected


@pytest.mark.parametrize(
    ("consumer", "received", "changes", "is_named"),
    [
        (STANDARD, 0, {}, True),
        (FAN_OUT, 4, {"target": "aws"}, True),
        (STANDARD, 10, {}, False),
        (POLLER, 0, {}, False),
        (STANDARD, 0, {"target": "simulated"}, False),
        (STANDARD, 0, {"published_round": None}, False),
    ],
)
def test_an_edited_handler_is_named_only_if_it_can_explain_missing_records(
    consumer, received, changes, is_named
):
    found = figures(run(many(received, consumer), consumer, **{"published_round": "1"} | changes))
    assert any("functions/order_latency/handler.py" in note for note in notes(found)) == is_named


def test_delivery_summary_reports_missing_and_duplicate_records() -> None:
    assert (
        delivery([figures(run(many(10)))])
        == "In the latency run, every consumer received every record exactly once."
    )
    assert delivery([figures(run([*many(9), sample(3, 700)]))]) == (
        "Missing records: 1 (boto3-get-records). Duplicate deliveries: 1 (boto3-get-records)."
    )


@pytest.mark.parametrize(
    ("samples", "changes", "says"),
    [
        (many(), {"complete": False}, "is incomplete"),
        ([], {}, "No samples were recorded for boto3-get-records"),
        (many(), {}, "No metrics"),
        ([*many(), sample(3, label="someone")], {}, "1 sample from the unknown consumer 'someone'"),
        (many(99), {}, "fewer than 100 records, p99 equals the maximum"),
        (many(), {"resends": 2}, "resent 2 records, which added 0 extra copies"),
        (many(), {"producer_failures": 3}, "3 records that the producer could not send"),
        (many(), {"published_round": "1", "seconds": 60.0}, "More throttling than"),
        ([*many(), sample(300, -7.5)], {}, "at least 7.5 ms"),
        (many(), {"target": "aws"}, "any clock skew"),
        (
            many(),
            {"environment": {"outside_measured_range": ["a hot key"]}},
            "measurement: a hot key",
        ),
    ],
)
def test_notes_report_the_caveats_of_a_run(
    samples: list[Sample], changes: dict[str, Any], says: str
) -> None:
    throttled = Datum("AWS", THROTTLES, STREAM, 90.0, START_MS)
    metrics = per_minute([throttled], START_MS) if says != "No metrics" else []
    found = notes(figures(Run(record(**changes), samples, metrics)))
    assert says in "\n".join(found)
    assert notes(figures(Run(record(), many(), per_minute([throttled], START_MS)))) == ()


def test_numbers_and_durations_are_formatted_for_display() -> None:
    assert [ms_text(value) for value in (1364.72, -0.04, -7.5, None)] == [
        "1,364.7",
        "0.0",
        "−7.5",
        "–",
    ]
    assert [duration_text(value) for value in (3.44, 68.3, 99.6, 998, 7427, 12041)] == [
        "3.4 ms",
        "68 ms",
        "0.10 s",
        "1.0 s",
        "7.4 s",
        "12 s",
    ]
    assert short_names([record(), record()]) == ["by-hand #1", "by-hand #2"]
