"""The text of a report: formatted numbers, the headline and the notes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence

from shardlane_lab.experiment.file import MAPPING_KINDS
from shardlane_lab.experiment.published import FAN_OUT_NOTE
from shardlane_lab.experiment.record import Kind, RunRecord
from shardlane_lab.report.figures import THROTTLED, RunFigures, basis_of

NOTHING = "–"
"""The placeholder for a missing figure."""

FEW = 100
"""The smallest sample size for which p99 can differ from the maximum."""

MARK = "†"
MARK_NOTE = (
    f"{MARK} Drawn from a distribution fitted to the published figures. Unmarked values result "
    "from polling, throttling, batching and parking during the run."
)

_READERS: dict[Kind, str] = {
    "lambda-efo": "Lambda fan-out",
    "boto3-efo": "boto3 fan-out",
    "shardlane-efo": "shardlane fan-out",
    "lambda-standard": "Lambda polling",
    "shardlane-polling": "shardlane polling",
}
_MAPPINGS: tuple[Kind, ...] = ("lambda-efo", "lambda-standard")


# --- numbers ----------------------------------------------------------------------------------


def ms_text(value_ms: float | None) -> str:
    """Formats milliseconds with one decimal place, such as ``1,364.7``."""
    if value_ms is None:
        return NOTHING
    return f"{value_ms:,.1f}".replace("-0.0", "0.0").replace("-", "−")


def count_text(value: float | None) -> str:
    """Formats a count, with a decimal place only if it is fractional: ``3,000``, ``12.5``."""
    if value is None:
        return NOTHING
    return f"{value:,.0f}" if float(value).is_integer() else f"{value:,.1f}"


def duration_text(value_ms: float) -> str:
    """Formats a duration with two significant digits, such as ``3.4 ms`` or ``0.16 s``."""
    if abs(value_ms) < 99.5:
        return f"{value_ms:.{0 if abs(value_ms) >= 10 else 1}f} ms"
    value_s = float(f"{value_ms / 1000:.2g}")
    return f"{value_s:.{max(0, 1 - math.floor(math.log10(abs(value_s))))}f} s"


def plural(count: float, one: str, many: str = "") -> str:
    """Formats a count with a singular or plural noun: ``1 record``, ``3,000 records``."""
    return f"{count_text(count)} {one if count == 1 else many or f'{one}s'}"


# --- runs -------------------------------------------------------------------------------------


def short_names(records: Sequence[RunRecord]) -> list[str]:
    """Returns a unique name for each run: its experiment's name, numbered if runs share it."""
    totals = Counter(record.name for record in records)
    occurrences: Counter[str] = Counter()
    names = []
    for record in records:
        occurrences[record.name] += 1
        number = f" #{occurrences[record.name]}" if totals[record.name] > 1 else ""
        names.append(record.name + number)
    return names


def run_title(name: str, record: RunRecord) -> str:
    return f"{name}: {record.title}" if record.title else name


def run_caption(record: RunRecord) -> str:
    """Returns a caption such as ``local · 600 s at 5 records/s · 3,000 records sent``."""
    parts = [
        record.target,
        "no service delays" if record.environment.get("delays") == "none" else "",
        f"{count_text(record.seconds)} s at {count_text(record.rate_per_s)} records/s",
        f"{plural(record.sent, 'record')} sent",
        f"compared with published round {record.published_round}" if record.published_round else "",
        "" if record.complete else "incomplete",
    ]
    return " · ".join(filter(None, parts))


# --- the finding ------------------------------------------------------------------------------


def finding(runs: Sequence[RunFigures]) -> str:
    """Returns the report's headline. It compares the median latencies of the two Lambda mappings if
    a run has both, and otherwise those of the fastest and slowest consumers."""
    # Use the first run that has both mappings, because a later round adds pollers that throttle the
    # standard mapping.
    for run in runs:
        if run.by_kind.keys() >= set(_MAPPINGS):
            medians = (
                f"{duration_text(run.by_kind[kind].p50)} with {_READERS[kind]}"
                for kind in _MAPPINGS
            )
            return _format_headline(", ".join(medians), run)
    ranking = sorted(
        (
            (latency.p50, _describe_reader(kind, run), run)
            for run in runs
            for kind, latency in run.by_kind.items()
        ),
        key=lambda entry: entry[0],
    )
    if not ranking:
        return "No consumer received a record."
    (low_ms, fastest, fastest_run), (high_ms, slowest, slowest_run) = ranking[0], ranking[-1]
    low, high = duration_text(low_ms), duration_text(high_ms)
    if fastest != slowest:
        text = f"{low} with {fastest}, {high} with {slowest}"
    else:
        text = f"{low if low == high else f'{low} to {high}'} with {fastest}"
    return _format_headline(text, fastest_run, slowest_run)


def _format_headline(medians: str, *quoted_runs: RunFigures) -> str:
    """Returns the headline, marked as simulated unless all of its figures were measured on AWS."""
    is_measured = all(run.record.target == "aws" for run in quoted_runs)
    return f"Median latency: {medians}{'' if is_measured else ' (simulated)'}"


def _describe_reader(kind: Kind, run: RunFigures) -> str:
    return _READERS.get(kind) or plural(run.count(kind), "boto3 poller")


def delivery(runs: Sequence[RunFigures]) -> str:
    """States whether any record was missing or duplicated."""
    consumers = [consumer for run in runs for consumer in run.consumers]
    if runs and not any(run.record.sent or run.by_kind for run in runs):
        return "No records were sent."
    sentences = []
    for title, counts in (
        (
            "Missing records",
            [(consumer.label, consumer.missing.value or 0) for consumer in consumers],
        ),
        (
            "Duplicate deliveries",
            [(consumer.label, consumer.duplicates.value or 0) for consumer in consumers],
        ),
    ):
        if total := sum(count for _, count in counts):
            labels = dict.fromkeys(label for label, count in counts if count)
            sentences.append(f"{title}: {count_text(total)} ({', '.join(labels)}).")
    scope = "the latency run" if len(runs) == 1 else "the latency runs"
    return " ".join(sentences) or f"In {scope}, every consumer received every record exactly once."


# --- notes ------------------------------------------------------------------------------------


def fan_out_notes(runs: Sequence[RunFigures]) -> list[str]:
    """Returns the note about the fan-out delay if a run sampled that delay from the published
    distribution."""
    bases = {consumer.latency["p50"].basis for run in runs for consumer in run.consumers}
    return [FAN_OUT_NOTE] if "calibrated" in bases else []


def redrive_notes(run: RunFigures) -> list[str]:
    """The note about redriven records, which the dashboard omits but a report includes."""
    counts = Counter(
        label for label, samples in run.samples.items() for sample in samples if sample.redriven
    )
    if not counts:
        return []
    counts_text = ", ".join(f"{count_text(count)} for {label}" for label, count in counts.items())
    return [
        f"The p99 and the other latencies include redriven records ({counts_text}), which "
        "waited in the parking lot for the fix. The dashboard's latency graphs omit them."
    ]


def poller_notes(run: RunFigures) -> list[str]:
    """The note about the pollers' combined median, if the run is compared with a published one."""
    if not run.published or not run.combined_pollers:
        return []
    return [
        "Single pollers vary widely in a short run. The combined median of the "
        f"{run.count('boto3-get-records')} pollers is {duration_text(run.combined_pollers.p50)}."
    ]


def handler_notes(runs: Sequence[RunFigures]) -> list[str]:
    """Returns the likely cause if a real function missed records in a published round. Those
    rounds have no bad record and no fault."""
    has_missed = any(
        consumer.kind in MAPPING_KINDS and consumer.missing.value
        for run in runs
        if run.record.published_round and run.record.target != "simulated"
        for consumer in run.consumers
    )
    note = (
        "A record counts as received only if the function logs its latency. If you have edited "
        "functions/order_latency/handler.py, your code probably rejects the test load. Move it to "
        "your own consumer: docs/getting-started/own-consumer.md"
    )
    return [note] if has_missed else []


def notes(run: RunFigures) -> tuple[str, ...]:
    return (
        *redrive_notes(run),
        *_generate_run_notes(run),
        *handler_notes([run]),
        *poller_notes(run),
        *_generate_figure_notes(run),
    )


def _generate_run_notes(run: RunFigures) -> Iterable[str]:
    record = run.record
    clauses = record.environment.get("outside_measured_range")
    if clauses and isinstance(clauses, list | tuple) and record.target != "aws":
        yield f"Extrapolated beyond the published measurement: {'; '.join(map(str, clauses))}."
    if basis_of(record) == "local":
        yield "Service delays were turned off, so the latencies are not comparable with AWS."
    if not record.complete:
        yield "The run is incomplete. Records counted as missing may still have been in transit."
    silent_labels = [consumer.label for consumer in run.consumers if not consumer.received.value]
    if silent_labels:
        yield f"No samples were recorded for {', '.join(silent_labels)}."
    if not run.minutes:
        yield "No metrics were recorded, so reads, iterator age and subscriptions are not shown."
    elif not run.minutes[0].comparable:
        yield "The run covers no full CloudWatch minute. To count reads, run for two minutes."
    for label, samples in run.strangers.items():
        yield f"Ignored {plural(samples, 'sample')} from the unknown consumer {label!r}."
    if record.producer_failures:
        failed_records = plural(record.producer_failures, "record")
        yield f"The results exclude {failed_records} that the producer could not send."
    if record.resends:
        copies = max((consumer.sent_twice for consumer in run.consumers), default=0)
        yield (
            f"The producer resent {plural(record.resends, 'record')}, which added "
            f"{plural(copies, 'extra copy', 'extra copies')} to the stream. Extra copies do not "
            "count as duplicate deliveries."
        )


def _generate_figure_notes(run: RunFigures) -> Iterable[str]:
    sparse_labels = [
        consumer.label for consumer in run.consumers if 0 < (consumer.received.value or 0) < FEW
    ]
    if sparse_labels:
        yield f"With fewer than {FEW} records, p99 equals the maximum: {', '.join(sparse_labels)}."
    ratios = [
        *(
            consumer.surfaced_throttles.ratio
            for consumer in run.consumers
            if consumer.surfaced_throttles
        ),
        *(metric.mean.ratio for metric in run.minutes if metric.name == THROTTLED),
    ]
    if run.record.target != "aws" and any(ratio and ratio > 1.5 for ratio in ratios):
        yield (
            "More throttling than in the published run is expected. The local Kinesis enforces 5 "
            "reads per second (about 305 per minute), while the published run counted up to 383."
        )
    if run.record.target == "aws":
        yield "Latency includes any clock skew between Kinesis and the consumer."
    all_samples = [sample for samples in run.samples.values() for sample in samples]
    differences = [sample.arrival_to_receive_ms for sample in all_samples]
    smallest_ms = min(
        [*differences, *(sample.send_to_arrival_ms for sample in all_samples)], default=0
    )
    if smallest_ms < 0:
        yield f"Some latencies are negative: the clock skew is at least {ms_text(-smallest_ms)} ms."
