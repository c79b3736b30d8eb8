"""Runs the verification's stack on this machine."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from shardlane_cli.common.aws import Clients
from shardlane_lab.aws.assembly import read_stacks
from shardlane_lab.aws.intrinsics import Resolver
from shardlane_lab.aws.services import local_client
from shardlane_lab.aws.stack import LocalStack
from shardlane_lab.aws.template import Template
from shardlane_lab.dashboard.definition import read_dashboard
from shardlane_lab.dashboard.metrics import Metric, Recorded
from shardlane_lab.metric import Datum, per_minute
from shardlane_lab.verify.evidence import Transition
from shardlane_lab.verify.plan import Plan


class LocalClients(Clients):
    """AWS clients for the local stack. They ignore the user's profile, credentials, proxy and
    endpoints."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        self.region = variables["AWS_REGION"]
        self._variables = variables
        self._clients = {}

    def __call__(self, service: str, *, response_timeout_s: float | None = None) -> Any:
        if (service, None) not in self._clients:
            default_endpoint = self._variables["AWS_ENDPOINT_URL"]
            endpoint = self._variables.get(f"AWS_ENDPOINT_URL_{service.upper()}", default_endpoint)
            self._clients[service, None] = local_client(service, endpoint)
        return self._clients[service, None]


class LocalTarget:
    """A verification target on this machine. It evaluates alarms with the same model as the
    dashboard preview."""

    def __init__(self, assembly: Path, plan: Plan, clients: Clients, data: list[Datum]) -> None:
        (stack,) = read_stacks(assembly)
        outputs = Resolver([stack]).resolve(stack, stack.template["Outputs"])
        self.name, self.clients, self._data = stack.name, clients, data
        self.outputs: Mapping[str, str] = {key: output["Value"] for key, output in outputs.items()}
        self._start_ms = time.time() * 1000
        self._dashboards = [
            read_dashboard(assembly, f"{self.name}-{label}")
            for label, consumer in plan.consumers.items()
            if consumer.dashboard
        ]

    def metrics(self) -> list[Metric]:
        return [metric for dashboard in self._dashboards for metric in dashboard.metrics]

    def dashboard_messages(self) -> list[str]:
        return []

    def transitions(self) -> list[Transition]:
        start_ms = self._start_ms // 60_000 * 60_000
        minutes = int(time.time() * 1000 - start_ms) // 60_000
        rows = per_minute(list(self._data), start_ms)
        recorded_metrics = Recorded(rows=rows, start_ms=start_ms, minutes=minutes)
        transitions = []
        for alarm in self._dashboards[0].alarms:
            name, previous_state = alarm.name.removeprefix(f"{self.name}-"), "INSUFFICIENT_DATA"
            for minute, state in enumerate(alarm.history(recorded_metrics), 1):
                if state != previous_state:
                    transitions.append(
                        Transition(start_ms + minute * 60_000, name, previous_state := state)
                    )
        return sorted(transitions)


@contextmanager
def local_stack(assembly: Path, template: Template, plan: Plan) -> Iterator[LocalTarget]:
    """Starts the local stack and yields it as a target. The services run on their own thread,
    because the scenario makes blocking calls."""
    data: list[Datum] = []
    services = LocalStack(template, observer=data.append)
    with ExitStack() as stack:
        loop = stack.enter_context(closing(asyncio.new_event_loop()))
        thread = threading.Thread(target=loop.run_forever, name="local-stack")
        thread.start()
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        startup = asyncio.run_coroutine_threadsafe(services.__aenter__(), loop)

        @stack.callback
        def stop() -> None:
            if startup.exception() is None:  # After Ctrl-C, this also waits for the start to end.
                asyncio.run_coroutine_threadsafe(services.__aexit__(), loop).result()

        startup.result()
        clients = stack.enter_context(closing(LocalClients(services.variables())))
        yield LocalTarget(assembly, plan, clients, data)
