"""Follows "Stored IDs" in docs/guides/lambda.md, with six updates to one order."""

import json
import re
from contextlib import ExitStack
from functools import partial

import pytest

from tests.e2e.docs.blocks import ROOT, named
from tests.e2e.docs.idempotency_table import create_table, delete_ids, pass_minutes, stored_ids
from tests.shardlane.consumer.processes.consumer_process import ConsumerProcess
from tests.shardlane.consumer.processes.local_services import local_services
from tests.support.entries import Context, entry, reported

pytestmark = pytest.mark.long("it runs local services and workers in real time")

VERSIONS = [1, 2, 3, 4, 5, 6]
LOGGING = 'logger.info("Billed", order=record.json()["id"])'
COMMIT = """
def commit(step, record):
    with open(os.environ["STEPS_FILE"], "a") as file:
        file.write(f"{step} {record.json()['version']}\\n")
"""
TWO_STEPS = """
{decorator}
def save_charge(record):
    commit("charge", record)

{decorator}
def save(record):
    commit("save", record)

def record_handler(record):
    save_charge(record=record)
    save(record=record)
"""
"""One step's name starts with the other's, so only the full prefix tells their IDs apart."""
NOTING = """
from tests.shardlane.consumer.processes.handlers import note

def handle(record):
    record_handler(record=record)
    note(record)
"""
"""Shows a worker's progress, also through the records that Powertools skips."""


def advice():
    page = (ROOT / "docs/guides/lambda.md").read_text(encoding="utf-8")
    return " ".join(page.partition("### Stored IDs")[2].partition("\n#")[0].split())


def printed_prefix(function="billing", handler="record_handler"):
    names = {"FUNCTION": function, "MODULE": "orders", "HANDLER": handler}
    template = re.search(r"the prefix `(.+?)`", advice())[1]
    return re.sub("[A-Z]+", lambda name: names[name[0]], template)


def printed_program():
    example = named("idempotent-function").text.replace(LOGGING, 'commit("save", record)')
    return named("guide-function").text + example + COMMIT


def update(version):
    return json.dumps({"id": 7, "version": version}, separators=(",", ":"))


@pytest.fixture(scope="module")
def services():
    with local_services() as services:
        yield services


@pytest.fixture
def table(services):
    return create_table(services.dynamodb)


@pytest.fixture
def steps(tmp_path):
    (path := tmp_path / "steps").touch()
    return path


def committed(steps, step="save"):
    return [int(version) for version in re.findall(rf"{step} (\d+)\n", steps.read_text())]


@pytest.fixture(params=["stop", "park"])
def variables(request, services, table, steps):
    services.create_parking_table(f"{table}-parking")
    return services.variables | {
        "IDEMPOTENCY_TABLE": table,
        "STEPS_FILE": str(steps),
        "FAILURE_POLICY": request.param,
        "PARKING_TABLE": f"{table}-parking",
        "PARKING_CONSUMER": "billing",
    }


@pytest.fixture
def deliver(variables, steps, monkeypatch):
    """Invokes the function in a new execution environment, and returns the versions it saved."""

    def invoke(versions, function="billing", code=""):
        for name, value in (variables | {"AWS_LAMBDA_FUNCTION_NAME": function}).items():
            monkeypatch.setenv(name, value)
        exec(printed_program() + code, names := {"__name__": "orders"})
        before = len(committed(steps))
        records = [entry(version, data=update(version).encode()) for version in versions]
        assert reported(names["lambda_handler"]({"Records": records}, Context())) is None
        return committed(steps)[before:]

    return invoke


def test_a_function_stores_its_ids_with_the_printed_prefix(services, table, deliver):
    deliver([1])
    (stored_id,) = stored_ids(services.dynamodb, table)
    assert re.fullmatch(re.escape(printed_prefix()) + "[0-9a-f]+", stored_id)
    assert f"`{printed_prefix()}`" in advice()


def test_partly_expired_ids_leave_an_old_value_until_they_are_deleted(services, table, deliver):
    deliver([1, 2, 3])
    pass_minutes(services.dynamodb, table, 31)
    deliver([4, 5, 6])
    pass_minutes(services.dynamodb, table, 30)
    assert deliver(VERSIONS) == [1, 2, 3]
    delete_ids(services.dynamodb, table, printed_prefix())
    assert deliver(VERSIONS) == VERSIONS


def test_a_missed_record_is_written_last_until_the_ids_are_deleted(services, table, deliver):
    deliver([1, 2, 4, 5, 6])
    assert deliver(VERSIONS) == [3]
    delete_ids(services.dynamodb, table, printed_prefix())
    assert deliver(VERSIONS) == VERSIONS


def test_the_full_prefix_repeats_only_one_of_two_steps(services, table, deliver, steps):
    decorator = re.search(r"(?s)@idempotent_function.*?(?=\ndef )", printed_program())[0]
    deliver_all = partial(deliver, VERSIONS, code=TWO_STEPS.format(decorator=decorator))
    assert deliver_all() == VERSIONS
    delete_ids(services.dynamodb, table, printed_prefix(handler="save"))
    assert deliver_all() == VERSIONS
    assert committed(steps, "charge") == VERSIONS


def test_the_full_prefix_keeps_the_ids_of_a_similarly_named_function(services, table, deliver):
    assert deliver(VERSIONS) == deliver(VERSIONS, "billing-eu") == VERSIONS
    delete_ids(services.dynamodb, table, printed_prefix())
    assert (deliver(VERSIONS), deliver(VERSIONS, "billing-eu")) == (VERSIONS, [])


@pytest.mark.parametrize(
    ("variables", "source"), [("stop", "polling"), ("park", "efo:billing")], indirect=["variables"]
)
def test_a_workers_replay_leaves_an_old_value_until_the_ids_are_deleted(
    services, table, variables, steps, tmp_path, source
):
    (tmp_path / "orders.py").write_text(printed_program() + named("worker-deadline").text + NOTING)
    policy = variables["FAILURE_POLICY"]
    stream = f"orders-{policy}"
    services.create_stream(stream, 1)

    def consume(leases, count):
        """Runs a worker until it has passed ``count`` records, and returns what it saved."""
        before = len(committed(steps))
        arguments = (
            *(stream, "--handler", "orders:handle", "--start", "horizon", "--source", source),
            *("--leases", f"dynamodb:{stream}-{leases}", "--workers", "8", "--by-key"),
            *("--on-failure", policy, "--parking-table", variables["PARKING_TABLE"]),
        )
        environment = variables | {"PYTHONPATH": str(tmp_path)}
        with ExitStack() as closing:
            worker = ConsumerProcess(f"{leases}-{before}", tmp_path, environment, *arguments)
            closing.callback(worker.kill)
            worker.until_handled(count)
            assert worker.stop().status == 0
        return committed(steps)[before:]

    services.put(stream, *((update(version), "alice") for version in (1, 2, 3)))
    assert consume("first", 3) == [1, 2, 3]
    pass_minutes(services.dynamodb, table, 61)
    services.put(stream, *((update(version), "alice") for version in (4, 5, 6)))
    assert consume("first", 3) == [4, 5, 6]
    assert consume("second", 6) == [1, 2, 3]

    function = re.search(r"worker's `FUNCTION` is `(.+?)`", advice())[1]
    delete_ids(services.dynamodb, table, printed_prefix(function))
    assert stored_ids(services.dynamodb, table) == []
    assert consume("third", 6) == VERSIONS
