"""A redrive deletes a parked record only after the whole function has finished with it."""

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import Drop
from shardlane.parking.keys import key_hash
from shardlane.parking.redrive import redrive_event
from tests.support.entries import Context, Countdown, entry
from tests.support.packed import packed
from tests.support.parking_function import Deployment, event_from


def reject(record):
    raise LookupError("unknown customer")


def split_in_two(event):
    parts = [entry(0, "a", data)["kinesis"]["data"] for data in (b"1", b"2")]
    (whole,) = event["Records"]
    return {"Records": [whole | {"kinesis": whole["kinesis"] | {"data": x}} for x in parts]}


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
    event = event_from([("a", [1, 2])])
    del event["Records"][0]["eventID"]
    app.function(reject, split_in_two)(event, Context())
    app.redrive(app.function(lambda record: written.append(record.json()), split_in_two))
    assert (written, app.parked()) == ([1, 2], {})


def test_the_second_handler_gets_no_record_of_a_key_that_failed_in_the_first():
    app, audited = Deployment(), []
    app.function(reject)(event_from([("a", 1), ("a", 2)]), Context())

    @app.processor.entrypoint
    def function(event, context):
        process_partial_response(event, reject, app.processor, context)
        return process_partial_response(event, audited.append, app.processor, context)

    app.redrive(function)
    assert (audited, app.parked()) == ([], {"a": 2})


def test_a_part_that_looks_like_an_aggregate_is_redriven_whole():
    app, written, inner = Deployment(), [], packed([("x", b"1"), ("y", b"2")])
    app.function(reject)(event_from([("outer", packed([("a", inner)]))]), Context())
    app.redrive(app.function(lambda record: written.append(record.data)))
    assert (written, app.parked()) == ([inner], {})


def test_a_skip_deletes_one_record_although_the_backlog_takes_several_calls():
    app, written = Deployment(), []
    app.function(reject)(event_from([("a", number) for number in range(120)]), Context())
    function = app.function(lambda record: written.append(record.json()))
    function(redrive_event([key_hash("a")], skip_first="a test order"), Context())
    assert (written, app.parked()) == (list(range(1, 120)), {})


def test_every_part_is_written_if_a_fix_splits_a_parked_part_of_an_aggregate():
    app, written = Deployment(), []
    event = event_from([("outer", packed([("b", b"0"), ("a", b"[1, 2]")]))])
    app.function(lambda record: int(record.data))(event, Context())

    def rebuild(event):
        return split_in_two({"Records": [{"kinesis": x["kinesis"]} for x in event["Records"]]})

    app.redrive(app.function(lambda record: written.append(record.json()), rebuild))
    assert (written, app.parked()) == ([1, 2], {})


def test_a_split_record_stays_parked_if_one_part_is_dropped_and_the_next_fails():
    def handle(record):
        raise Drop("a test order") if record.json() == 1 else LookupError("unknown customer")

    app = Deployment()
    app.function(reject)(event_from([("a", [1, 2])]), Context())
    app.redrive(app.function(handle, split_in_two))
    assert app.parked() == {"a": 1}


def test_a_second_handler_that_takes_only_a_later_record_still_gets_it():
    app, billed, audited = Deployment(), [], []
    app.function(reject)(event_from([("a", 1), ("a", 2)]), Context())

    @app.processor.entrypoint
    def function(event, context):
        process_partial_response(event, lambda r: billed.append(r.json()), app.processor, context)
        last = {"Records": event["Records"][-1:]}
        return process_partial_response(
            last, lambda r: audited.append(r.json()), app.processor, context
        )

    app.redrive(function)
    assert (billed, audited, app.parked()) == ([1, 2], [2], {})


def test_one_redrive_writes_both_halves_of_a_call_that_is_too_large_for_the_sink():
    app, written = Deployment(), []
    app.function(reject)(event_from([("a", number) for number in range(8)]), Context())

    @app.processor.entrypoint
    def function(event, context):
        rows = []
        response = process_partial_response(event, rows.append, app.processor, context)
        if len(rows) > 2:
            # Halving takes three failed calls, and the redrive has no time for a fourth.
            app.clock.sleep_s(4)
            raise ValueError("too many rows")
        written.extend(row.json() for row in rows)
        return response

    app.redrive(function)
    assert (written, app.parked()) == (list(range(8)), {})
