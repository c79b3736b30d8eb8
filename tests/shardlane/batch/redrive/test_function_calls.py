"""A redrive deletes a parked record only after the whole function has finished with it."""

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane.parking.redrive import redrive_event
from tests.support.entries import Context, Countdown, entry
from tests.support.packed import packed
from tests.support.parking_function import Deployment, event_from


def reject(record):
    raise LookupError("unknown customer")


def test_a_record_stays_parked_if_the_second_handler_has_no_time_for_it():
    app, billed, audited = Deployment(), [], []
    app.function(reject)(event_from([("a", 1), ("a", 2)]), Context())

    def audit(record):
        app.clock.sleep_s(20)
        audited.append(record.json())

    @app.processor.entrypoint
    def function(event, context):
        process_partial_response(event, lambda r: billed.append(r.json()), app.processor, context)
        return process_partial_response(event, audit, app.processor, context)

    app.redrive(function)
    assert (billed, audited, app.parked()) == ([1, 2], [1], {"a": 1})
    app.redrive(function)
    assert (audited, app.parked()) == ([1, 2], {})


def test_records_that_are_sent_one_at_a_time_are_deleted_before_the_function_times_out():
    app, written = Deployment(), []
    aggregate = packed([("a", b"%d" % number) for number in range(6)])
    app.function(reject)(event_from([("outer", aggregate)]), Context())

    def rebuild(event):
        return {"Records": [{"kinesis": each["kinesis"]} for each in event["Records"]]}

    def write(record):
        app.clock.sleep_s(7)
        written.append(record.json())

    for _ in range(6):
        app.clock.now_s += 7_200
        context = Countdown(app.clock)
        app.function(write, rebuild)(redrive_event(), context)
        assert context.get_remaining_time_in_millis() > 0
    assert (written, app.parked()) == (list(range(6)), {})


def test_the_parts_of_a_record_without_an_event_id_are_redriven():
    app, written = Deployment(), []

    def split(event):
        (whole,) = event["Records"]
        parts = [entry(0, "a", data)["kinesis"] for data in (b"1", b"2")]
        return {"Records": [whole | {"kinesis": part} for part in parts]}

    event = event_from([("a", [1, 2])])
    del event["Records"][0]["eventID"]
    app.function(reject, split)(event, Context())
    app.redrive(app.function(lambda record: written.append(record.json()), split))
    assert (written, app.parked()) == ([1, 2], {})
