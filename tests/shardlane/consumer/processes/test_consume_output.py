"""What ``shardlane consume`` does with the lines that its handler prints and logs."""

import json
import re
import signal
import subprocess
from collections import Counter
from functools import partial

import pytest

from tests.shardlane.consumer.processes.piped_process import consume, piped

pytestmark = pytest.mark.long("it runs workers in real time")

MODULE = "tests.shardlane.consumer.processes.talkative"
RECORDS = 40
WHILE_A_THREAD_WRITES = """
import os, sys, threading
from shardlane_cli.consume.output import keep_lines_whole

keep_lines_whole()
threading.Thread(target=print, args=["x" * 10_000_000], daemon=True).start()
input()
"""
FORK = """
if os.fork() == 0:
    os.write(2, b"ready\\n")
    print("last words")
    os._exit(0)
os.wait()
"""
LONG_AND_UNFINISHED_LINES = """
import threading, time
from shardlane_cli.consume.output import keep_lines_whole

def report():
    for _ in range(100):
        print("x" * 9_000)
        print("storing", end=" ")
        time.sleep(0.0005)

keep_lines_whole()
for _ in range(8):
    threading.Thread(target=report).start()
"""
EXIT = """
class Finalized:
    def __del__(self, write=os.write, stream=sys.stdout):
        write(2, b"ready\\n")
        stream.write("last words\\n")

finalized = Finalized()
"""


def options(services, stream, handler, records=1):
    services.create_stream(stream, shards=2)
    services.put(stream, *((str(number), f"key-{number % 16}") for number in range(records)))
    return stream, "--start", "horizon", "--handler", f"{MODULE}:{handler}"


@pytest.mark.parametrize(("policy", "source"), [("stop", "polling"), ("park", "efo:billing")])
def test_lines_of_concurrent_calls_stay_whole_in_a_full_pipe(services, name, policy, source):
    services.create_parking_table(name)
    arguments = (
        *options(services, name, "bill", RECORDS),
        *("--source", source, "--on-failure", policy, "--parking-table", name),
        *("--workers", "8", "--by-key", "--metrics", "--quiet"),
    )
    with consume(services, *arguments, stderr=subprocess.STDOUT) as worker:
        # The reader takes one byte at a time, so the pipe fills.
        lines, metrics = [], 0
        while metrics < 3 * RECORDS and (line := worker.stdout.readline().decode()):
            lines.append(line)
            metrics += line.count('"Billed":')
        worker.terminate()
        lines += worker.stdout.read().decode().splitlines(keepends=True)
        assert worker.wait() == 0

    printed = Counter(line for line in lines if "line " in line)
    assert printed == {
        f"line {number} {'x' * size}\n": 2
        for number in range(RECORDS)
        for size in (10, 5_000, 8_000)
    }
    entries = [json.loads(line) for line in lines if "_aws" in line]
    assert sum(sum(entry.get("Billed", ())) for entry in entries) == 3 * RECORDS
    assert sum(entry.get("RecordsHandled", 0) for entry in entries) == RECORDS


@pytest.mark.parametrize(
    ("unbuffered", "shown"), [("1", "own stream: True\n"), ("", "")], ids=["unbuffered", "buffered"]
)
def test_a_line_appears_when_it_ends_unless_the_output_is_buffered(
    services, start, name, unbuffered, shown
):
    arguments = options(services, name, "print_and_hang")
    worker = start("c", services, *arguments, variables={"PYTHONUNBUFFERED": unbuffered})
    worker.until_handled(1)
    assert worker.printed == shown
    worker.send(signal.SIGTERM)
    worker.until(lambda: "send the signal again" in worker.said, "first answer")
    assert worker.stop().status == 130
    assert worker.printed == "own stream: True\nunfinished"


def test_a_second_signal_ends_a_process_whose_output_is_blocked(services, name):
    with consume(services, *options(services, name, "flood"), "--drain", "3600") as worker:
        assert worker.stdout.read(1) == b"x"
        worker.terminate()
        assert any(b"send the signal again" in line for line in worker.stderr)
        worker.terminate()
        assert worker.wait() == 130


def test_a_stop_ends_after_its_drain_although_a_call_is_blocked_in_print(services, name):
    with consume(services, *options(services, name, "flood"), "--drain", "0.2") as worker:
        assert worker.stdout.read(1) == b"x"
        worker.terminate()
        assert worker.wait() == 1


def test_long_lines_lose_no_text_of_other_threads():
    with piped("-c", LONG_AND_UNFINISHED_LINES) as process:
        assert Counter(process.stdout.read()) == Counter((b"x" * 9_000 + b"\nstoring ") * 800)


@pytest.mark.parametrize("ending", [FORK, EXIT], ids=["fork", "exit"])
def test_a_print_does_not_wait_for_a_thread_that_no_longer_runs(ending):
    with piped("-c", WHILE_A_THREAD_WRITES + ending) as process:
        assert process.stdout.read(1) == b"x"
        process.stdin.write(b"\n")
        assert process.stderr.readline() == b"ready\n"
        assert b"last words\n" in process.stdout.read()
        assert process.wait() == 0


def logged(start, services, name, **variables):
    """Returns the loggers whose messages are JSON, those whose are text, and all of the text."""
    worker = start("c", services, *options(services, name, "log"), variables=variables)
    worker.until_handled(1)
    assert worker.stop().status == 0
    names = partial(re.findall, r"message of (\w+)")
    entries = map(json.loads, worker.printed.splitlines())
    return names(" ".join(entry["message"] for entry in entries)), names(worker.said), worker.said


def test_each_log_message_appears_once(services, start, name):
    as_json, as_text, said = logged(start, services, name)
    assert (as_json, as_text) == (["parent", "child", "late"], ["orphan", "standard"])
    assert said.count("leases are kept in memory") == 1


def test_a_module_that_configures_logging_keeps_its_configuration(services, start, name):
    as_json, as_text, said = logged(start, services, name, BASIC_CONFIG="1")
    assert as_json == ["parent", "child", "late"]
    assert as_text == ["parent", "child", "orphan", "standard"]
    assert "own message of standard\n" in said


@pytest.mark.parametrize(
    "handlers",
    [
        {},
        {"shard": ["console"]},
        {"shard": ["errors", "null"]},
        {"shard.tests.shardlane.consumer.processes.talkative": ["console"]},
    ],
    ids=["no handler", "another handler", "handlers that omit it", "a handler of the child"],
)
def test_each_message_appears_once_after_dictconfig_has_removed_powertools_handler(
    services, start, name, handlers
):
    configuration = {
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {
            "console": {"class": "logging.StreamHandler"},
            "errors": {"class": "logging.StreamHandler", "level": "ERROR"},
            "null": {"class": "logging.NullHandler"},
        },
        "loggers": {"shard": {}} | {key: {"handlers": value} for key, value in handlers.items()},
    }
    as_json, as_text, _ = logged(start, services, name, DICT_CONFIG=json.dumps(configuration))
    assert (as_json, as_text) == (["late"], ["parent", "child", "orphan", "standard"])
