"""Triggers faults in a running stack, recovers as an operator would, and gathers evidence."""

from __future__ import annotations

import io
import math
import time
from collections.abc import Callable, Mapping
from contextlib import redirect_stdout, suppress
from dataclasses import asdict

from botocore.exceptions import BotoCoreError, ClientError

from shardlane.errors import ParkingError
from shardlane.measurement.load import LoadPlan
from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.parking.operations import iter_keys
from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import ParkedKey
from shardlane_cli.common.aws import FunctionFailed, invoke
from shardlane_cli.main import parser
from shardlane_cli.redrive.on_failure import resend_discarded_batches
from shardlane_lab.dashboard.metrics import Metric
from shardlane_lab.errors import LabError
from shardlane_lab.experiment.deployed import (
    AHEAD_MS,
    MAX_CLOCK_SKEW_MS,
    PART_MS,
    LogTail,
    datapoints,
    invoke_load,
    is_transient,
)
from shardlane_lab.verify.aggregate import AGGREGATE_KEY, PARTS, build_aggregate
from shardlane_lab.verify.checks import alarm_findings, missing_metrics
from shardlane_lab.verify.evidence import Evidence, Sent
from shardlane_lab.verify.plan import (
    KEYS,
    MAIN,
    PARK,
    PARK_FAN_OUT,
    PARKING,
    SMALL,
    STOP,
    STOP_FAN_OUT,
    STOPPING,
)
from shardlane_lab.verify.progress import Progress
from shardlane_lab.verify.target import Target

Faults = Mapping[int, dict[str, str]]
"""Maps a record's index in its load to the fault that it triggers in each consumer."""


class Scenario:
    def __init__(self, target: Target, evidence: Evidence, say: Callable[[str], None]) -> None:
        self._progress = Progress(say)
        self._target, self._plan, self._evidence = target, evidence.plan, evidence
        self._clients = target.clients
        self._start_ms = time.time() * 1000 - MAX_CLOCK_SKEW_MS
        self._logs = {
            label: LogTail(
                self._clients, f"/aws/lambda/{self._get_function_name(label)}", self._start_ms, ""
            )
            for label in self._plan.consumers
        }
        table = target.outputs["ParkingTableName"]
        self._store = DynamoDBParkingStore(table, client=self._clients("dynamodb"))

    def run(self) -> None:
        """Runs the steps in order and collects their evidence. After an error or Ctrl-C, the
        evidence still covers the steps that finished."""
        steps = {  # Each step has its usual duration in minutes and a description.
            self.start: (1, "Waiting for the mappings and the redrive schedule"),
            self.faults: (5, "Sending slow, bad, hanging and crashing records and an outage"),
            self.redrive: (1, "Redriving the parked keys and the discarded batches"),
            self.aggregate: (1, "Sending an aggregate with a part that fails once"),
            self.metrics: (1, "Reading the metrics of the dashboards and alarms"),
            self.idle: (12, "Disabling two mappings and watching the alarms on an idle stream"),
            self.resume: (1, "Sending records and enabling the two mappings again"),
        }
        if self._plan.is_short:
            del steps[self.idle]
        for number, step in enumerate(steps, 1):
            self._progress.begin(number, list(steps.values()))
            self._evidence.started_ms[step.__name__] = time.time() * 1000
            step()
            self._evidence.finished.add(step.__name__)
            if not self._are_all_delivering():
                return

    def start(self) -> None:
        def has_redriven() -> bool:
            runs = self._evidence.deliveries(PARK_FAN_OUT, "schedule")
            return any(run.last_event == "end" for run in runs)

        self._send(_plan_burst(3), {})
        self._wait(lambda: self._are_all_delivering() and has_redriven())

    def faults(self) -> None:
        plan = self._plan
        faults = {index: {STOP: "slow"} for index in range(plan.burst)}
        for index in range(2, plan.burst, 3):
            faults[index][STOP_FAN_OUT] = "flaky"
        faults[4][PARK_FAN_OUT] = "bad"
        self._send(_plan_burst(plan.burst), faults)

        # Send one record for every key before the outage. Each success earns the processor parking
        # credit, which it needs to park keys. The outage then uses up that credit.
        self._send(_plan_burst(KEYS, keys=KEYS), {9: {PARK: "hang", SMALL: "hang"}})
        steady_load = LoadPlan(seconds=plan.outage_s, rate_per_s=plan.rate_per_s, keys=KEYS)
        faults = {index: {PARK_FAN_OUT: "outage"} for index, _ in enumerate(steady_load.planned())}
        faults[len(faults) - 1] |= dict.fromkeys(STOPPING, "bad")
        self._send(steady_load, faults)

        # Send the record that crashes the function more than a batch after the record that hangs
        # it, so that the effects of the two faults can be told apart.
        self._send(_plan_burst(plan.burst, keys=5), {} if plan.is_short else {11: {PARK: "crash"}})
        self._wait(lambda: all(map(self._has_read_all, PARKING)))

    def redrive(self) -> None:
        self._wait(self._empty_lots)
        self._wait(lambda: all([self._resend(label) for label in STOPPING]))  # noqa: C419
        self._wait(lambda: all(map(self._has_handled_all, PARKING)))

    def aggregate(self) -> None:
        self._clients("kinesis").put_record(
            StreamName=self._target.name, Data=build_aggregate(), PartitionKey=AGGREGATE_KEY
        )
        self._wait(lambda: len(self._evidence.handled_parts()) == len(PARTS))

    def metrics(self) -> None:
        has_data, metrics = self._evidence.metrics, self._target.metrics()
        self._evidence.dashboard_messages = self._target.dashboard_messages()
        kinds = self._get_mapping_kinds()

        def poll_metrics() -> bool:
            for metric in metrics:
                key, dimensions = metric_key(metric, kinds), dict(metric.dimensions)
                has_data[key] = has_data.get(key) or bool(
                    datapoints(
                        self._clients,
                        metric.namespace,
                        metric.name,
                        dimensions,
                        self._start_ms // 1000,
                    )
                )
            return not missing_metrics(self._evidence)

        self._wait(poll_metrics)

    def idle(self) -> None:
        self._set_mappings(enabled=False)
        self._sleep(self._plan.idle_s)

        def poll_alarms() -> bool:
            self._evidence.transitions = self._target.transitions()
            return all(finding.holds for finding in alarm_findings(self._evidence))

        self._wait(poll_alarms)

    def resume(self) -> None:
        evidence = self._evidence
        self._set_mappings(enabled=False)
        waiting_records = evidence.sent_while_disabled = self._put(_plan_burst(3), {})
        evidence.deliveries_before_resume = {
            label: len(evidence.deliveries(label)) for label in STOPPING
        }
        self._set_mappings(enabled=True)
        self._wait(
            lambda: all(
                waiting_records[-1] in evidence.delivered_after_resume(label) for label in STOPPING
            )
        )

    def _set_mappings(self, *, enabled: bool) -> None:
        """Enables or disables the mappings with the ``stop`` policy, and waits for that state."""
        client, target_state = self._clients("lambda"), "Enabled" if enabled else "Disabled"
        uuids = [self._target.outputs[f"{label}MappingId"] for label in STOPPING]

        def list_pending() -> list[str]:
            return [
                uuid
                for uuid in uuids
                if client.get_event_source_mapping(UUID=uuid)["State"] != target_state
            ]

        for uuid in list_pending():
            client.update_event_source_mapping(UUID=uuid, Enabled=enabled)
        self._wait(lambda: not list_pending())

    def _get_mapping_kinds(self) -> dict[str, str]:
        """Returns the kind of mapping for each dimension value that names a consumer."""
        outputs, kinds = self._target.outputs, {}
        for label, consumer in self._plan.consumers.items():
            queue = outputs[f"{label}QueueUrl"].rpartition("/")[2]
            for value in (self._get_function_name(label), outputs[f"{label}MappingId"], queue):
                kinds[value] = "fan-out" if consumer.fan_out else "polling"
        return kinds

    def _get_function_name(self, label: str) -> str:
        return f"{self._target.name}-{label}"

    def _send(self, load: LoadPlan, faults: Faults) -> None:
        """Sends a load that every consumer must handle."""
        self._put(load, faults)
        records = enumerate(load.planned())
        self._evidence.sent += [
            Sent(record.key, faults.get(index, {})) for index, record in records
        ]

    def _put(self, load: LoadPlan, faults: Faults) -> list[int]:
        """Invokes the load function, and returns the numbers of the records. Records with the
        ``outage`` fault fail until the load ends."""
        sent_records, function, records = (
            self._evidence.sent,
            self._get_function_name("Load"),
            load.planned(),
        )
        start_ms = invoke_load(self._clients, function, {"clock": True})["now_ms"]
        start_ms += AHEAD_MS if load.rate_per_s else 0
        times = {
            "slow_s": self._plan.stop_timeout_s / 4,
            "outage_until_ms": start_ms + load.seconds * 1000,
        }
        fields = {
            index: {"seq": len(sent_records) + index, "faults": faults.get(index, {}), **times}
            for index in range(len(records))
        }
        event = {"load": asdict(load), "start_ms": start_ms, "fields": fields}
        for from_ms in range(0, math.ceil(load.seconds * 1000), PART_MS):
            part = {"from_ms": from_ms, "until_ms": from_ms + PART_MS}
            if unsent_records := invoke_load(self._clients, function, event | part)["not_sent"]:
                raise LabError(f"the load function could not send {len(unsent_records)} records")
            self._read_lots()
            self._progress.repeat()
        return [len(sent_records) + index for index in range(len(records))]

    def _wait(self, is_done: Callable[[], bool]) -> None:
        """Polls the parking lots and the logs until ``is_done`` returns true. At the time limit, it
        returns without an error, so that the checks can report what is missing."""
        deadline_s = time.monotonic() + self._plan.max_wait_s
        while True:
            is_last = time.monotonic() >= deadline_s
            try:
                self._read_lots()
                for label, log in self._logs.items():
                    # Read from the start each time, because one execution environment's log can
                    # appear ten minutes after another's.
                    events = log.new_events(from_start=True)
                    self._evidence.lines[label] += [event["message"].rstrip() for event in events]
                if is_done() or is_last:
                    return
            except (BotoCoreError, ClientError, ParkingError) as error:
                if is_last or not (is_transient(error) or is_transient(error.__cause__)):
                    raise
            self._sleep(self._plan.poll_s)

    def _sleep(self, seconds: float) -> None:
        for _ in range(math.ceil(seconds / self._plan.poll_s)):
            time.sleep(self._plan.poll_s)
            self._progress.repeat()

    def _read_lots(self) -> dict[str, list[ParkedKey]]:
        lots = {
            label: list(iter_keys(self._store, self._get_function_name(label))) for label in PARKING
        }
        for label, keys in lots.items():
            self._evidence.still_parked[label] = len(keys)
            for parked_key in keys:
                self._evidence.parked[label].setdefault(parked_key.key, parked_key.error_class)
        return lots

    def _empty_lots(self) -> bool:
        """Redrives every parked key, and returns whether the parking lots were already empty."""
        lots = self._read_lots()
        for label, keys in lots.items():
            if keys:
                event = redrive_event([parked_key.key_hash for parked_key in keys])
                with suppress(FunctionFailed):  # The keys stay parked, which the checks report.
                    invoke(self._clients, self._get_function_name(label), event["Records"])
        return not any(lots.values())

    def _resend(self, label: str) -> bool:
        """Resends a consumer's discarded batches with ``shardlane redrive --from-sqs``, and returns
        False. Returns True without resending if every record is handled or an earlier resend
        failed."""
        exit_code, output = self._evidence.resent.get(label, (0, ""))
        if exit_code or self._has_handled_all(label):
            return True
        queue = self._target.outputs[f"{label}QueueUrl"]
        arguments = [
            "redrive",
            "--from-sqs",
            queue,
            "--function",
            self._get_function_name(label),
            "--yes",
        ]
        with redirect_stdout(io.StringIO()) as stdout:
            exit_code = resend_discarded_batches(
                parser("redrive").parse_args(arguments), self._clients
            )
        text = " ".join(stdout.getvalue().split())
        # Output that starts with "Found about" means that the command could receive no message.
        if not text.startswith("Found about"):
            # Ignore exit code 1 if the command reported hidden messages but kept none. SQS's counts
            # lag, so a message that the previous run deleted can still be counted as hidden.
            exit_code = exit_code if " kept, " in text or " hidden " not in text else 0
            self._evidence.resent[label] = exit_code, f"{output} {text}".strip()
        return False

    def _are_all_delivering(self) -> bool:
        return all(map(self._evidence.handled, MAIN))

    def _has_read_all(self, label: str) -> bool:
        last_seq = len(self._evidence.sent) - 1
        return any(
            last_seq in delivery.records
            and delivery.last_event == "end"
            and delivery.reported is None
            for delivery in self._evidence.deliveries(label)
        )

    def _has_handled_all(self, label: str) -> bool:
        return len(self._evidence.handled(label)) == len(self._evidence.sent)


def metric_key(metric: Metric, kinds: Mapping[str, str]) -> str:
    """Returns a key that identifies a metric by its name, dimension names and kind of mapping.

    Consumers with the same kind of mapping share their metric definitions, so data from one of them
    is enough. A metric with other dimension names gets a different key.
    """
    names = [name for name, _ in metric.dimensions]
    kind = {kinds[value] for _, value in metric.dimensions if value in kinds}
    return f"{metric.namespace} {metric.name} [{' '.join([*sorted(names), *kind])}]"


def _plan_burst(records: int, keys: int = 1) -> LoadPlan:
    return LoadPlan(seconds=1, rate_per_s=0, bursts=((0, records),), keys=keys)
