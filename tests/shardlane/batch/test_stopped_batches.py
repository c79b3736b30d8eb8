"""Once a batch has stopped, the records that Lambda will deliver again are not parked."""

from shardlane import FailurePolicy, PartialFailure
from tests.support.entries import Context, event_of, reported
from tests.support.parking_function import Deployment


def test_a_record_after_the_stop_is_not_both_redriven_and_delivered_again():
    def write(records):
        numbers = [record.json()["n"] for record in records]
        if rejected := {index: errors[n] for index, n in enumerate(numbers) if n in errors}:
            raise PartialFailure(rejected)
        written.extend(numbers)

    def policy(lot):
        return {ValueError: FailurePolicy.park(lot, 1), Exception: FailurePolicy.stop(attempts=1)}

    errors, written = {0: ValueError(), 2: LookupError()}, []
    app, event = Deployment(policy=policy, bulk_size=10, unique_keys=True), event_of("aaba")
    function = app.function(write)
    assert reported(function(event, Context())) == 2
    errors.clear()
    app.redrive(function)
    assert reported(function({"Records": event["Records"][2:]}, Context())) is None
    assert written == [0, 1, 2, 3]
