"""The conditions under which pika's closed channel counts as a bad record."""

import pytest

from shardlane import FailurePolicy, HandlerTimeout, Outage, ParkingLot, PartialFailure
from shardlane.parking.stores import MemoryParkingStore
from shardlane.policy import Action, Policies
from tests.shardlane.client_failures import stop_in_outages
from tests.shardlane.sink_errors import closed_channel, error_of, pika_error, rejected_message
from tests.support.entries import Countdown, event_of, reported
from tests.support.parking_function import Deployment

LOT = ParkingLot(consumer="test", store=MemoryParkingStore())
STOP, PARK, DROP = FailurePolicy.stop(), FailurePolicy.park(LOT), FailurePolicy.drop()
BAD_RECORD, OUTAGE = (Action.PARK, False), (Action.STOP, True)


def judge(on_failure, error, first):
    """Return the last attempt's action, and whether its error counts as an outage."""
    policies = Policies(on_failure)
    verdict = policies.judge(error, 3, 0, first=first)
    assert policies.judge(error, 3, 0, first=policies.to_text(first)) == verdict
    assert policies.get_policy(error, first).action is verdict.action
    return verdict.action, verdict.outage


def caused_by(error, cause):
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (closed_channel(), BAD_RECORD),
        (pika_error("ConnectionWrongStateError"), BAD_RECORD),
        (caused_by(RuntimeError(), closed_channel()), BAD_RECORD),
        (caused_by(closed_channel(), pika_error("StreamLostError")), OUTAGE),
        (caused_by(Outage(), closed_channel()), OUTAGE),
        (ExceptionGroup("", [closed_channel(), ConnectionError()]), OUTAGE),
        (error_of("client", "ConnectionError", "ChannelWrongStateError"), OUTAGE),
        (pika_error("StreamLostError"), OUTAGE),
        (HandlerTimeout(is_outage=True), OUTAGE),
    ],
)
def test_only_a_closed_channel_or_connection_becomes_a_bad_record(error, expected):
    assert judge(stop_in_outages(LOT), error, rejected_message()) == expected


@pytest.mark.parametrize("first", [closed_channel(), pika_error("StreamLostError")])
def test_a_closed_channel_stays_an_outage_after_an_outage(first):
    assert judge(stop_in_outages(LOT), closed_channel(), first) == OUTAGE


@pytest.mark.parametrize(
    ("on_failure", "expected"),
    [
        (STOP, OUTAGE),
        (DROP, OUTAGE),
        (PARK, (Action.PARK, True)),
        ({Outage: PARK, Exception: DROP}, (Action.PARK, True)),
        ({Outage: PARK, Exception: STOP}, (Action.PARK, True)),
        ({Outage: DROP, Exception: PARK}, BAD_RECORD),
    ],
)
def test_the_rule_needs_a_policy_for_outages_and_a_default_that_parks(on_failure, expected):
    assert judge(on_failure, closed_channel(), rejected_message()) == expected


@pytest.mark.parametrize("name", ["ChannelWrongStateError", "ChannelClosedByBroker"])
def test_a_predicate_decides_first_for_either_error(name):
    on_failure = stop_in_outages(LOT, is_outage=lambda error: type(error).__name__ == name or None)
    assert judge(on_failure, closed_channel(), rejected_message()) == OUTAGE


def test_a_large_partial_failure_parks_only_until_the_deadline():
    class SlowStore(MemoryParkingStore):
        def park_first(self, *arguments, **options):
            app.clock.now_s += 1
            return super().park_first(*arguments, **options)

    def publish(records):
        error = next(errors, closed_channel)
        raise PartialFailure({index: error() for index in range(len(records))})

    app, errors = Deployment(SlowStore(), stop_in_outages, bulk_size=20), iter([rejected_message])
    context = Countdown(app.clock, 10)
    response = app.function(publish)(event_of(map(str, range(20))), context)
    assert context.get_remaining_time_in_millis() > 0
    assert 1 < reported(response) < 10
    assert set(app.parked()) == set(map(str, range(reported(response))))
