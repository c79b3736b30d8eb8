"""Each ``Undocumented`` switch changes what the mapping delivers."""

import pytest

from shardlane_lab.aws.mapping_config import Undocumented

ONE_RETRY = {
    "maximum_retry_attempts": 1,
    "report_batch_item_failures": True,
    "bisect_batch_on_function_error": True,
}


def failing(identifier):
    return {"batchItemFailures": [{"itemIdentifier": identifier}]}


@pytest.mark.parametrize(("choice", "discarded"), [("fail-batch", 1), ("ignore", 0)])
def test_unknown_identifier_switch_decides_whether_the_batch_fails(
    kinesis_mapping, choice, discarded
):
    switches = Undocumented(unknown_identifier=choice)
    trial = kinesis_mapping(lambda *_: failing("1"), undocumented=switches, **ONE_RETRY)
    trial.put("a", "key")
    trial.settle()
    assert len(trial.on_failure) == discarded


@pytest.mark.parametrize(
    ("switches", "invocations"),
    [
        (Undocumented(), 5),
        (Undocumented(progress_restarts_retries=False), 2),
        (Undocumented(progress_restarts_retries=False, partial_split_is_free=True), 5),
    ],
)
def test_switches_decide_whether_partial_progress_consumes_a_retry(
    kinesis_mapping, switches, invocations
):
    def one_at_a_time(event, context):
        rest = event["Records"][1:]
        return failing(rest[0]["kinesis"]["sequenceNumber"]) if rest else None

    trial = kinesis_mapping(one_at_a_time, undocumented=switches, **ONE_RETRY)
    trial.put_all([(number, "key") for number in range(5)])
    trial.settle()
    assert len(trial.invocations) == invocations


@pytest.mark.parametrize(("whole", "discarded"), [(False, 1), (True, 2)])
def test_age_takes_whole_batch_switch_decides_how_many_records_are_discarded(
    kinesis_mapping, whole, discarded
):
    switches = Undocumented(age_takes_whole_batch=whole)
    trial = kinesis_mapping(lambda *_: None, undocumented=switches, maximum_record_age_s=60)
    trial.stop()
    trial.put("old", "key")
    trial.run(90)
    trial.put("new", "key")
    trial.start()
    trial.settle()
    assert [each["KinesisBatchInfo"]["batchSize"] for each in trial.on_failure] == [discarded]
