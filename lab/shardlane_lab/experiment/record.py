"""The files of a finished or stopped run, which every target writes and every report reads.

A run's folder contains ``run.json`` (``RunRecord``), ``samples.jsonl`` (``Sample``) and
``metrics.jsonl`` (``metric.MinuteStatistic``). If a shardlane worker took part, it also contains
``gauges.jsonl`` (``Gauge``).
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TextIO, TypeVar

from shardlane_cli.common.files import InputError, read_json, read_json_lines
from shardlane_lab.errors import LabError
from shardlane_lab.metric import MinuteStatistic, statistic_values

if TYPE_CHECKING:
    from shardlane.consumer.stats import Stats


T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """A record as one consumer received it. All times are epoch milliseconds.

    ``arrival_ms`` (``ApproximateArrivalTimestamp``) is on the service's clock, ``sent_ms`` and
    ``scheduled_ms`` are on the producer's, and ``recv_ms`` and ``done_ms`` are on the consumer's. A
    difference between two clocks can be negative.
    """

    label: str
    """The consumer's label, such as ``lambda-efo`` or ``boto3-get-records-2``."""
    seq: int
    """The producer's record number, starting at 0. A record that is sent again keeps its number."""
    sent_ms: float
    arrival_ms: float
    recv_ms: float
    batch: int
    """The number of records in this record's batch."""
    run: str = ""
    key: str | None = None
    shard_id: str | None = None
    sequence_number: str | None = None
    scheduled_ms: float | None = None
    done_ms: float | None = None
    redriven: bool | None = None
    """True if the record came from the parking lot, so that its latency includes the wait there."""

    @property
    def arrival_to_receive_ms(self) -> float:
        return self.recv_ms - self.arrival_ms

    @property
    def send_to_arrival_ms(self) -> float:
        return self.arrival_ms - self.sent_ms

    @property
    def send_to_receive_ms(self) -> float:
        return self.recv_ms - self.sent_ms


def start_on_aws_ms(started_ms: float, samples: Iterable[Sample]) -> float:
    """Converts a run's start time from the producer's clock to the clock of AWS.

    The offset between the clocks is estimated as the shortest time from send to arrival. That
    estimate is too high only by the few milliseconds that the fastest put took.
    """
    return started_ms + min((sample.send_to_arrival_ms for sample in samples), default=0.0)


_FIELDS = frozenset(field.name for field in fields(Sample))


def sample_from(values: Any) -> Sample:
    """Creates a sample from a JSON object, ignoring unknown fields. Raises ``ValueError`` if a
    field is missing."""
    if not isinstance(values, dict):
        raise ValueError(f"a sample must be a JSON object, got {values!r}")
    known_fields = {name: value for name, value in values.items() if name in _FIELDS}
    try:
        return Sample(**known_fields)
    except TypeError as error:
        raise ValueError(f"invalid sample: {error}; got the fields {sorted(values)}") from error


GAUGE_EVERY_S = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Gauge:
    """A snapshot of one worker's state at ``at_ms`` (epoch milliseconds)."""

    label: str
    at_ms: float
    channel_depth: int
    """The number of deliveries that are queued and have not started."""
    lag_ms: float
    """The lag of the slowest shard: the age of its oldest unsettled record, or the reader's lag if
    that is greater."""
    unsettled: int = 0
    """The number of unsettled records, which hold back checkpoints, in all shards."""
    keys_aside: int = 0
    """The number of keys that are waiting for a retry."""


def gauge_of(stats: Stats, label: str, at_ms: float) -> Gauge:
    """Converts the result of ``Subscription.stats`` to a gauge for the consumer ``label``."""
    return Gauge(
        label=label,
        at_ms=at_ms,
        channel_depth=stats.channel_depth,
        lag_ms=round(stats.lag_ms, 3),
        unsettled=sum(shard.unsettled for shard in stats.shards),
        keys_aside=stats.keys_aside,
    )


RECORD = "run.json"
SAMPLES = "samples.jsonl"
METRICS = "metrics.jsonl"
GAUGES = "gauges.jsonl"

Target = Literal["local", "aws", "simulated"]
Kind = Literal[
    "lambda-standard",
    "lambda-efo",
    "boto3-efo",
    "boto3-get-records",
    "shardlane-efo",
    "shardlane-polling",
]
"""The ways in which a consumer can read the stream.

The ``boto3-…`` kinds are plain loops like those of the published measurement. The ``shardlane-…``
kinds are the library's worker.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerRecord:
    """One consumer of the run. ``label`` identifies its samples, and ``kind`` is how it reads."""

    label: str
    kind: Kind
    surfaced_throttles: int = 0
    """The throttling errors that reached the consumer's code despite the SDK's retries."""
    function: str | None = None
    """The Lambda function's name, which identifies its metrics."""
    efo_consumer: str | None = None
    """The registered stream consumer's name, which identifies its metrics."""
    mapping_uuid: str | None = None
    """The event source mapping's UUID, which identifies its metrics."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRecord:
    """A run's configuration, and the results that cannot be derived from its samples."""

    name: str
    """The experiment's name, e.g. ``round-1``."""
    title: str
    target: Target
    stream: str
    started_ms: float
    """The first scheduled send, in epoch milliseconds on the producer's clock. Minute 0 of the
    metrics starts here or, on AWS, at the preceding full minute of CloudWatch's clock."""
    seconds: float
    """The planned duration of the load."""
    rate_per_s: float
    sent: int
    """The number of distinct records that the service accepted."""
    first_put_ms: float | None
    """The duration of the first put, which is reported separately because it opens the
    connection."""
    resends: int = 0
    producer_failures: int = 0
    complete: bool = True
    """False if the run was stopped early or one of its processes failed."""
    published_round: str | None = None
    """Which round of ``published-latency.json`` this run reproduces."""
    consumers: tuple[ConsumerRecord, ...]
    environment: Mapping[str, Any] = field(default_factory=dict)
    """The package versions, delays, rate limiter, seed and template parameters of the run."""


@dataclass(frozen=True, slots=True)
class Run:
    record: RunRecord
    samples: list[Sample]
    statistics: list[MinuteStatistic]
    gauges: list[Gauge] = field(default_factory=list)


def write_run(folder: Path, run: Run) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / RECORD).write_text(json.dumps(asdict(run.record), indent=2) + "\n", encoding="utf-8")
    _write_lines(folder / SAMPLES, map(sample_line, run.samples))
    _write_lines(folder / METRICS, (_format_line(statistic_values(row)) for row in run.statistics))
    if run.gauges:
        _write_lines(folder / GAUGES, (_format_line(asdict(gauge)) for gauge in run.gauges))
    else:
        # Remove the gauges that an earlier run may have left in the same folder.
        (folder / GAUGES).unlink(missing_ok=True)


def read_run(folder: Path) -> Run:
    """Reads the run that is saved in ``folder``.

    Raises ``FileNotFoundError`` if ``folder`` has no run and ``InputError`` for an invalid file.

    A run that was killed may lack files or end in a partial line; neither is an error.
    """
    path = folder / RECORD
    if not path.is_file():
        raise FileNotFoundError(f"{folder} is not a run folder: {path.name} is missing")
    return Run(
        _validate(RunRecord, read_json(path), path),
        _read_lines(folder / SAMPLES, Sample),
        _read_lines(folder / METRICS, MinuteStatistic),
        _read_lines(folder / GAUGES, Gauge),
    )


def sample_line(sample: Sample) -> str:
    """Returns the sample as a JSON line without its empty fields."""
    return _format_line(
        {name: value for name, value in asdict(sample).items() if value not in (None, "")}
    )


def _format_line(values: dict[str, Any]) -> str:
    return json.dumps(values, separators=(",", ":")) + "\n"


def _write_lines(path: Path, lines: Iterable[str]) -> None:
    with path.open("w", encoding="utf-8") as file:
        file.writelines(lines)


def _read_lines(path: Path, kind: type[T]) -> list[T]:
    lines = read_json_lines(path, allow_partial_end=True) if path.is_file() else ()
    return [_validate(kind, values, path, number) for number, values in lines]


_MAX_EPOCH_MS = 10**14
_RANGES = {
    "started_ms": (0, _MAX_EPOCH_MS),
    "seconds": (0, 7 * 86_400),
    "minute": (-1, 7 * 1_440),
    "count": (1, 10**14),
    **dict.fromkeys(("sent", "resends", "producer_failures", "batch"), (0, 10**14)),
    **dict.fromkeys(("sent_ms", "arrival_ms", "recv_ms", "at_ms"), (-_MAX_EPOCH_MS, _MAX_EPOCH_MS)),
}
"""The valid range of each field that reports divide by, convert to a date or size an axis by."""


def _validate(kind: type[T], values: Any, path: Path, line: int | None = None) -> T:
    # Imported here so that --help and the processes of a run do not load pydantic.
    from shardlane_lab.experiment.schema import validated

    if isinstance(values, dict) and isinstance(values.get("dimensions"), dict):
        values["dimensions"] = sorted(values["dimensions"].items())
    result = validated(kind, values, path, line)
    for name in sorted(_RANGES.keys() & values.keys()):
        minimum, maximum = _RANGES[name]
        if not minimum <= getattr(result, name, minimum) <= maximum:
            problem = f"{name}: must be from {minimum:g} to {maximum:g}, got {values[name]!r}"
            raise InputError(path, problem, line)
    return result


_NUMBERS = re.compile(r"(\d+)")


def run_folders(given: Iterable[Path]) -> list[Path]:
    """Expands each folder that is not a run to the runs directly below it, in natural sort order. A
    folder without any run is returned unchanged."""
    folders = []
    for folder in given:
        subfolders = [] if (folder / RECORD).is_file() else _find_runs_in(folder)
        folders += subfolders or [folder]
    return folders


def _find_runs_in(folder: Path) -> list[Path]:
    return sorted((path.parent for path in folder.glob(f"*/{RECORD}")), key=_make_natural_sort_key)


def _make_natural_sort_key(folder: Path) -> list[tuple[int, str]]:
    return [
        (int(part), "") if part.isdigit() else (-1, part) for part in _NUMBERS.split(folder.name)
    ]


class Journal:
    """Saves a run while it is in progress, so that its samples are kept even if the process is
    killed. If the disk fills up, the run continues without being saved."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._file: TextIO | None = None
        self._problem: OSError | None = None

    def check(self) -> None:
        """Raises ``LabError`` if a write has failed."""
        if self._problem is not None:
            raise LabError(
                f"cannot save the run to {self.folder}: {self._problem.strerror}"
            ) from self._problem

    @contextmanager
    def _catch_write_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._file, self._problem = None, error

    def take(self, sample: Sample) -> None:
        if self._file is not None:
            with self._catch_write_errors():
                self._file.write(sample_line(sample))

    def keep(self, play: Callable[[], object], result: Callable[[], Run]) -> Run:
        """Calls ``play``, and then saves ``result()`` even if ``play`` raised an exception.

        After Ctrl+C, everything is saved and ``KeyboardInterrupt`` propagates. If the process is
        killed, the samples so far remain. Raises ``LabError`` if the folder cannot be written at
        the start.
        """
        with self._catch_write_errors():
            write_run(self.folder, result())
            self._file = (self.folder / SAMPLES).open("w", encoding="utf-8", buffering=1)
        self.check()
        file = self._file
        try:
            play()
        finally:
            with self._catch_write_errors():
                file.close()
            self._file = None
            run = self.save(result())
        return run

    def save(self, run: Run) -> Run:
        """Writes and returns ``run``. ``check`` reports a failure to write it."""
        with self._catch_write_errors():
            write_run(self.folder, run)
        return run
