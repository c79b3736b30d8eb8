"""Collects the events of a run and displays its progress."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from shardlane_cli.common.text import printable
from shardlane_lab.experiment.record import Gauge, Sample, sample_from
from shardlane_lab.metric import percentile


class Collector:
    """The state of a run in progress. It is not thread-safe: only one event loop may use it."""

    def __init__(
        self, run: str, labels: Iterable[str], journal: Callable[[Sample], object] | None = None
    ) -> None:
        """``journal`` is called with each sample as it arrives."""
        self.run = run
        self._journal = journal
        self.samples: dict[str, list[Sample]] = {label: [] for label in labels}
        self._seen: dict[str, set[int]] = {label: set() for label in self.samples}
        self.sent: set[int] = set()
        self.started_ms: float | None = None
        self.first_put_ms: float | None = None
        self.surfaced_throttles: Counter[str] = Counter()
        self.resends = 0
        self.producer_failures = 0
        self.poison = 0
        """The number of poison records sent. They are not numbered, and the run does not await
        them."""
        self.gauges: list[Gauge] = []
        self.remarks: list[str] = []
        """Messages for the user, such as unreadable records and interrupted subscriptions."""

    def tell(self, event: str, **values: Any) -> None:
        """Records an event from the producer or a consumer. An unknown event raises ``ValueError``,
        because ignoring it could silently lose data."""
        match event:
            case "sample":
                self.sample(values)
            case "gauge":
                self.gauges.append(Gauge(**values))
            case "throttled":
                self.surfaced_throttles[values["label"]] += 1
            case "started":
                self.started_ms = values["start_ms"]
            case "sent":
                self.sent.add(values["seq"])
                if self.first_put_ms is None:
                    self.first_put_ms = values["put_ms"]
            case "poisoned":
                self.poison += 1
            case "resend":
                self.resends += 1
            case "not-sent":
                self.producer_failures += 1
                self.remarks.append(f"record {values['seq']} was not sent: {values['reason']}")
            case "unreadable":
                self.remarks.append(
                    "{label} skipped record {sequence_number}: {reason}".format_map(values)
                )
            case "interrupted":
                self.remarks.append("{label} retried a failed read: {reason}".format_map(values))
            case _:
                raise ValueError(f"unknown event {event!r}: {values}")

    def sample(self, values: Mapping[str, Any]) -> None:
        sample = sample_from({**values, "run": self.run})
        if sample.label not in self.samples:
            self.remarks.append(f"ignored a sample from the unknown consumer {sample.label!r}")
            return
        self.samples[sample.label].append(sample)
        self._seen[sample.label].add(sample.seq)
        if self._journal is not None:
            self._journal(sample)

    @property
    def received(self) -> int:
        """The number of samples from all consumers so far."""
        return sum(len(samples) for samples in self.samples.values())

    def missing(self, label: str) -> int:
        """Returns how many of the sent records this consumer has not reported yet."""
        return len(self.sent - self._seen[label])

    @property
    def all_arrived(self) -> bool:
        return all(self.missing(label) == 0 for label in self.samples)

    @property
    def has_ended(self) -> bool:
        """Whether the run is complete. Missing records are accepted if a poison record was sent,
        because they may have been discarded with it."""
        return self.all_arrived or self.poison > 0

    def all_samples(self) -> list[Sample]:
        """Returns all samples, grouped by label and sorted by when they were handled. Ties are in
        stream order, because the order in which they are reported is arbitrary."""

        def handling_order(sample: Sample) -> tuple[float, str]:
            return sample.done_ms or sample.recv_ms, sample.sequence_number or ""

        return [
            sample
            for samples in self.samples.values()
            for sample in sorted(samples, key=handling_order)
        ]


REDRAW_PER_S = 4
LINE_EVERY_S = 10.0
RECENT = 200
"""The live percentiles cover this many of each consumer's most recent records."""


class Progress:
    """A context manager that displays a run's progress. ``update`` limits its own redraw rate."""

    def __init__(self, title: str, console: Console | None = None) -> None:
        self._title = title
        self._console = console or Console(stderr=True)
        self._live = Live(
            console=self._console, auto_refresh=False, transient=True, redirect_stdout=False
        )
        self._drawn_s = float("-inf")
        self._begun_s: float | None = None
        """The monotonic time of the first update after sending began."""

    def __enter__(self) -> Progress:
        if self._console.is_terminal:
            self._live.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._live.stop()

    def say(self, what: str) -> None:
        """Prints a permanent line above the live display."""
        self._drawn_s = time.monotonic()
        line = Text.assemble((self._title, "bold"), f" · {printable(what)}")
        self._console.print(line, soft_wrap=True)

    def update(self, collector: Collector, elapsed_s: float, seconds: float) -> None:
        now_s = time.monotonic()
        if self._begun_s is None and elapsed_s > 0:
            self._begun_s = now_s
        if self._console.is_terminal:
            if now_s - self._drawn_s >= 1 / REDRAW_PER_S:
                self._drawn_s = now_s
                self._live.update(self._build_view(collector, elapsed_s, seconds), refresh=True)
        elif now_s - self._drawn_s >= LINE_EVERY_S:
            self._drawn_s = now_s
            self.say(
                f"{min(elapsed_s, seconds):.0f} of {seconds:.0f} s, {len(collector.sent)} sent, "
                f"{collector.received} received, {self._estimate(elapsed_s, seconds)}"
            )

    def _estimate(self, elapsed_s: float, seconds: float) -> str:
        """Estimates the remaining real time, which differs from virtual time in a simulation."""
        remaining_s = seconds - elapsed_s
        if remaining_s <= 0:
            return "waiting for the last records"
        if elapsed_s <= 0 or self._begun_s is None:
            return f"{remaining_s:.0f} s left"
        return f"{remaining_s * (time.monotonic() - self._begun_s) / elapsed_s:.0f} s left"

    def _build_view(self, collector: Collector, elapsed_s: float, seconds: float) -> Group:
        estimate = self._estimate(elapsed_s, seconds)
        heading = Text.assemble(
            (self._title, "bold"), f" · {len(collector.sent)} sent · {estimate}"
        )
        bar = ProgressBar(total=seconds, completed=min(elapsed_s, seconds), width=60)
        return Group(heading, bar, _build_table(collector))


def _build_table(collector: Collector) -> Table:
    table = Table(box=None, pad_edge=False)
    table.add_column("consumer")
    for heading in ("received", "pending", "p50 ms", "p99 ms", "throttled"):
        table.add_column(heading, justify="right")
    for label, samples in collector.samples.items():
        latencies = sorted(sample.arrival_to_receive_ms for sample in samples[-RECENT:])
        p50, p99 = (
            (f"{percentile(latencies, 50):.0f}", f"{percentile(latencies, 99):.0f}")
            if latencies
            else ("–", "–")
        )
        table.add_row(
            label,
            str(len(samples)),
            str(collector.missing(label)),
            p50,
            p99,
            str(collector.surfaced_throttles[label] or ""),
        )
    return table
