"""Tests that run real handlers in the real Lambda runtime client."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from shardlane_cli.stuck.function_log import Line, summarize_log
from shardlane_lab.aws.functions import LocalFunction
from shardlane_lab.aws.sandbox import InvokeResult
from shardlane_lab.errors import InvocationRefused
from shardlane_lab.metric import Datum, dimensions
from tests.lab.aws.sandbox_handlers import SandboxedHandler
from tests.lab.cli import lab_command

pytestmark = pytest.mark.long("it runs local services and functions in real time")

PID = "import os\ndef handler(event, context):\n    return os.getpid()\n"


def gone(pid: int) -> bool:
    return not lab_command.running({pid})


Invoke = Callable[..., list[InvokeResult]]


@pytest.fixture(params=["sandbox", "without the native module", "in process"])
def invoke(request: pytest.FixtureRequest, sandboxed: SandboxedHandler) -> Invoke:
    """Of the handler that was written: what a function gives and takes is the same in all."""
    if request.param == "without the native module":
        sandboxed.write("raise ImportError", "runtime_client.py")
    return sandboxed.invoke_here if request.param == "in process" else sandboxed.invoke


def test_handler_response_is_returned_as_json(invoke: Invoke, sandboxed: SandboxedHandler) -> None:
    sandboxed.write("def handler(event, context):\n    return {'got': event['n'] + 1}\n")
    (result,) = invoke({"n": 41})
    assert (result.payload, result.error, result.function_error) == ({"got": 42}, None, None)
    assert not result.failed


def test_the_context_has_the_functions_fields(invoke: Invoke, sandboxed: SandboxedHandler) -> None:
    sandboxed.write(
        "def handler(event, context):\n"
        "    return [context.function_name, context.function_version,\n"
        "            context.memory_limit_in_mb, context.invoked_function_arn,\n"
        "            context.aws_request_id, context.log_group_name,\n"
        "            context.get_remaining_time_in_millis()]\n"
    )
    sandboxed.options |= {"memory_mb": 256, "timeout_s": 700.0}
    (result,) = invoke({})
    *fields, remaining_ms = result.payload
    arn = "arn:aws:lambda:us-east-1:000000000000:function:orders"
    group = "/aws/lambda/orders"
    assert fields == ["orders", "$LATEST", "256", arn, result.request_id, group]
    assert 640_000 < remaining_ms <= 700_000


def test_a_warm_sandbox_is_used_again(sandboxed: SandboxedHandler) -> None:
    sandboxed.write(PID)
    cold, warm = sandboxed.invoke({}, {})
    assert cold.payload == warm.payload
    assert cold.init_duration_ms is not None
    assert cold.init_duration_ms > 0
    assert warm.init_duration_ms is None


def test_start_warms_a_sandbox(sandboxed: SandboxedHandler) -> None:
    sandboxed.write(PID)

    async def work(function: LocalFunction) -> InvokeResult:
        await function.start()
        return await function.invoke({})

    assert sandboxed.use(work).init_duration_ms is None


MEETING = """
import os, pathlib, time
def handler(event, context):
    here = pathlib.Path(event["folder"])
    (here / event["me"]).touch()
    print("begun")
    while context.get_remaining_time_in_millis() > 1000:
        if (here / event["other"]).exists():
            return os.getpid()
        time.sleep(0.005)
    raise TimeoutError("the other invocation never came")
"""


def test_concurrent_invocations_use_separate_sandboxes(
    sandboxed: SandboxedHandler, tmp_path: Path
) -> None:
    """Each handler waits until the other has started, so they must run concurrently."""
    sandboxed.write(MEETING)

    async def work(function: LocalFunction) -> list[InvokeResult]:
        first = {"folder": str(tmp_path), "me": "a", "other": "b"}
        second = {"folder": str(tmp_path), "me": "b", "other": "a"}
        return list(await asyncio.gather(function.invoke(first), function.invoke(second)))

    first, second = sandboxed.use(work)
    assert not first.failed
    assert not second.failed
    assert first.payload != second.payload


def test_invocations_over_the_reserved_concurrency_are_throttled(
    sandboxed: SandboxedHandler, tmp_path: Path
) -> None:
    sandboxed.write(MEETING)
    sandboxed.options["reserved_concurrency"] = 1
    seen: list[Datum] = []
    sandboxed.observer = seen.append

    async def work(function: LocalFunction) -> InvokeResult:
        event = {"folder": str(tmp_path), "me": "a", "other": "b"}
        running = asyncio.create_task(function.invoke(event))
        await asyncio.sleep(0)
        with pytest.raises(InvocationRefused, match="TooManyRequestsException"):
            await function.invoke(event)
        (tmp_path / "b").touch()
        return await running

    assert not sandboxed.use(work).failed
    throttles = [each.value for each in seen if each.name == "Throttles"]
    assert throttles == [1, 0]


def test_timeout_kills_the_sandbox_and_returns_a_timeout_error(sandboxed: SandboxedHandler) -> None:
    sandboxed.write(
        "import os, time\n"
        "def handler(event, context):\n"
        "    print(f'pid={os.getpid()}')\n"
        "    time.sleep(event.get('s', 0))\n"
        "    return os.getpid()\n"
    )
    sandboxed.options["timeout_s"] = 2.25
    (late,) = sandboxed.invoke({"s": 600})
    assert late.function_error == "Unhandled"
    assert late.error == {
        "errorType": "Sandbox.Timedout",
        "errorMessage": f"RequestId: {late.request_id} Error: Task timed out after 2.25 seconds",
    }
    assert 2_250 <= late.duration_ms < 60_000
    (killed,) = [int(line[4:]) for line in late.log_lines if line.startswith("pid=")]
    assert gone(killed)


@pytest.mark.parametrize(
    ("death", "reason"),
    [
        ("os.kill(os.getpid(), 11)", "Runtime exited with error: signal: segmentation fault"),
        ("os.kill(os.getpid(), 9)", "Runtime exited with error: signal: killed"),
        ("os._exit(3)", "Runtime exited with error: exit status 3"),
        ("os._exit(0)", "Runtime exited without providing a reason"),
    ],
)
def test_process_exit_is_an_exit_error_and_the_next_invocation_succeeds(
    sandboxed: SandboxedHandler, death: str, reason: str
) -> None:
    sandboxed.write(f"import os\ndef handler(event, context):\n    if event:\n        {death}\n")
    died, after = sandboxed.invoke({"die": 1}, {})
    assert died.error == {
        "errorType": "Runtime.ExitError",
        "errorMessage": f"RequestId: {died.request_id} Error: {reason}",
    }
    assert died.function_error == "Unhandled"
    assert sandboxed.lines.count(died.error["errorMessage"]) == 1
    logged = summarize_log(Line(*line) for line in enumerate(sandboxed.lines))
    assert logged.errors == (("Runtime.ExitError", 1),)
    assert not after.failed


def test_exception_is_returned_in_lambdas_error_format(
    invoke: Invoke, sandboxed: SandboxedHandler
) -> None:
    sandboxed.write("def handler(event, context):\n    raise KeyError('order')\n")
    (result,) = invoke({})
    assert result.payload is None
    assert result.function_error == "Unhandled"
    assert result.error is not None
    assert result.error["errorType"] == "KeyError"
    assert result.error["errorMessage"] == "'order'"
    assert result.error["requestId"] == result.request_id
    assert "raise KeyError('order')" in result.error["stackTrace"][-1]


def test_a_traceback_is_one_log_event(sandboxed: SandboxedHandler) -> None:
    sandboxed.write("def handler(event, context):\n    raise KeyError('order')\n")
    (result,) = sandboxed.invoke({})
    (line,) = [each for each in result.log_lines if each.startswith("[ERROR] KeyError")]
    assert "Traceback" in line


@pytest.mark.parametrize(
    ("source", "handler", "error_type"),
    [
        ("import nothing_like_this\n", "app.handler", "Runtime.ImportModuleError"),
        ("def broken(:\n", "app.handler", "Runtime.UserCodeSyntaxError"),
        ("x = 1\n", "app.handler", "Runtime.HandlerNotFound"),
        ("x = 1\n", "handler", "Runtime.MalformedHandlerName"),
        ("raise RuntimeError('at import')\n", "app.handler", "RuntimeError"),
    ],
)
def test_a_handler_that_cannot_be_loaded_fails_every_invocation(
    sandboxed: SandboxedHandler, source: str, handler: str, error_type: str
) -> None:
    sandboxed.write(source)
    sandboxed.options["handler"] = handler
    first, second = sandboxed.invoke({}, {})
    for result in (first, second):
        assert result.error is not None
        assert result.error["errorType"] == error_type
        assert result.function_error == "Unhandled"


def test_handler_import_error_fails_the_invocation_instead_of_start(
    sandboxed: SandboxedHandler,
) -> None:
    sandboxed.write("import nothing_like_this\n")

    async def work(function: LocalFunction) -> InvokeResult:
        await function.start()
        return await function.invoke({})

    assert sandboxed.use(work).failed


@pytest.mark.parametrize("invoke", ["sandbox", "without the native module"], indirect=True)
def test_response_over_6_mb_fails_and_the_next_invocation_succeeds(
    invoke: Invoke, sandboxed: SandboxedHandler
) -> None:
    sandboxed.write("def handler(event, context):\n    return 'x' * event['n']\n")
    fits, over, after = invoke({"n": 6_291_554}, {"n": 6_291_555}, {"n": 1})
    assert len(fits.payload) == 6_291_554
    assert over.error == {
        "errorType": "Function.ResponseSizeTooLarge",
        "errorMessage": "Response payload size exceeded maximum allowed payload size "
        "(6291556 bytes).",
    }
    assert after.payload == "x"


def test_an_event_over_6_mb_never_reaches_the_handler(sandboxed: SandboxedHandler) -> None:
    sandboxed.write(PID)
    with pytest.raises(InvocationRefused, match="RequestEntityTooLargeException"):
        sandboxed.invoke({"x": "x" * 6_291_456})
    assert sandboxed.lines == []


def test_unserializable_response_is_a_marshal_error(
    invoke: Invoke, sandboxed: SandboxedHandler
) -> None:
    sandboxed.write("def handler(event, context):\n    return object()\n")
    (result,) = invoke({})
    assert result.error is not None
    assert result.error["errorType"] == "Runtime.MarshalError"


def test_handler_output_is_logged_with_its_invocation(sandboxed: SandboxedHandler) -> None:
    sandboxed.write(
        "import sys\n"
        "print('at import')\n"
        "def handler(event, context):\n"
        "    for i in range(event['lines']):\n"
        "        print(f\"{event['name']} {i}\")\n"
        "    sys.stderr.write('no newline')\n"
        "    print()\n"
    )
    first, second = sandboxed.invoke({"name": "a", "lines": 300}, {"name": "b", "lines": 2})
    written = [line for line in second.log_lines if not line.startswith(("START", "END", "REP"))]
    assert written == ["b 0", "b 1", "no newline"]
    assert "at import" in first.log_lines
    assert [line for line in first.log_lines if line.startswith("a ")] == [
        f"a {i}" for i in range(300)
    ]
    assert sandboxed.lines == [*first.log_lines, *second.log_lines]


def test_the_service_writes_start_end_and_report(sandboxed: SandboxedHandler) -> None:
    sandboxed.write("def handler(event, context):\n    pass\n")
    cold, warm = sandboxed.invoke({}, {})
    start, end, report = warm.log_lines
    assert start == f"START RequestId: {warm.request_id} Version: $LATEST"
    assert end == f"END RequestId: {warm.request_id}"
    assert report.startswith(f"REPORT RequestId: {warm.request_id}\tDuration: ")
    assert "Memory Size: 128 MB" in report
    assert ("Max Memory Used: " in report) == (sys.platform == "linux")
    assert "Init Duration" not in report
    assert "Init Duration: " in cold.log_lines[-1]


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux reports a process's peak memory")
def test_memory_is_the_sandboxs_own_peak(sandboxed: SandboxedHandler) -> None:
    sandboxed.write(
        "def handler(event, context):\n    block = bytearray(event['mb'] * 1024 * 1024)\n"
    )
    small, large, after = sandboxed.invoke({"mb": 1}, {"mb": 100}, {"mb": 1})
    sizes = [each.max_memory_mb for each in (small, large, after)]
    assert None not in sizes
    low, high, kept = (size or 0 for size in sizes)
    assert 5 < low < 60
    assert high >= low + 90
    assert kept >= high


def test_a_handlers_own_processes_end_with_it(sandboxed: SandboxedHandler) -> None:
    sandboxed.write(
        "import subprocess, sys\n"
        "def handler(event, context):\n"
        "    child = subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(600)'])\n"
        "    return child.pid\n"
    )
    (result,) = sandboxed.invoke({})
    wait_gone(result.payload)


def wait_gone(pid: int) -> None:
    deadline = time.monotonic() + 60
    while not gone(pid):
        assert time.monotonic() < deadline, f"process {pid} is still there"
        time.sleep(0.01)


LAB_THAT_IS_KILLED = """
import asyncio, pathlib, sys
from shardlane_lab.aws.functions import LocalFunction
from shardlane_lab.aws.sandbox import FunctionConfig

async def main():
    config = FunctionConfig(name="f", handler="app.handler", timeout_s=600,
                            code_folder=pathlib.Path(sys.argv[1]))
    function = LocalFunction(config, on_log=lambda _, line: print(line, flush=True))
    await function.invoke({})

asyncio.run(main())
"""


def test_no_sandbox_outlives_a_killed_lab_even_in_an_endless_handler(
    sandboxed: SandboxedHandler,
) -> None:
    sandboxed.write(
        "import os\n"
        "def handler(event, context):\n"
        "    print(f'pid={os.getpid()}')\n"
        "    while True:\n"
        "        pass\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", LAB_THAT_IS_KILLED, str(sandboxed.folder)],
        stdout=subprocess.PIPE,
        text=True,
    ) as lab:
        assert lab.stdout is not None
        pid = next(int(line[4:]) for line in lab.stdout if line.startswith("pid="))
        lab.send_signal(signal.SIGKILL)
    wait_gone(pid)


def test_stop_ends_a_running_invocation(sandboxed: SandboxedHandler, tmp_path: Path) -> None:
    sandboxed.write(MEETING)

    async def work(function: LocalFunction) -> InvokeResult:
        event = {"folder": str(tmp_path), "me": "a", "other": "never"}
        running = asyncio.create_task(function.invoke(event))
        await sandboxed.wait_for("begun")
        await function.stop()
        return await running

    result = sandboxed.use(work)
    assert result.error is not None
    assert result.error["errorType"] == "Runtime.ExitError"


def test_sandbox_of_a_canceled_invocation_is_not_reused(
    sandboxed: SandboxedHandler, tmp_path: Path
) -> None:
    """The canceled handler may still be running, and its response would go to the next event."""
    sandboxed.write(MEETING)

    async def work(function: LocalFunction) -> InvokeResult:
        event = {"folder": str(tmp_path), "me": "a", "other": "b"}
        running = asyncio.create_task(function.invoke(event))
        await sandboxed.wait_for("begun")
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        (tmp_path / "b").touch()
        return await function.invoke(event)

    assert sandboxed.use(work).init_duration_ms is not None


def test_invocations_errors_and_duration_are_counted(
    invoke: Invoke, sandboxed: SandboxedHandler
) -> None:
    sandboxed.write("def handler(event, context):\n    return 1 / event['n']\n")
    seen: list[Datum] = []
    sandboxed.observer = seen.append
    good, bad = invoke({"n": 1}, {"n": 0})
    where = dimensions(FunctionName="orders")
    assert {(each.namespace, each.dimensions) for each in seen} == {("AWS/Lambda", where)}
    assert [each.value for each in seen if each.name == "Invocations"] == [1, 1]
    assert [each.value for each in seen if each.name == "Errors"] == [0, 1]
    durations = [each.value for each in seen if each.name == "Duration"]
    assert durations == [good.duration_ms, bad.duration_ms]


def test_each_warm_invocation_has_its_own_request_id(sandboxed: SandboxedHandler) -> None:
    sandboxed.write("def handler(event, context):\n    pass\n")
    results = sandboxed.invoke(*({} for _ in range(31)))
    assert len({each.request_id for each in results}) == 31
