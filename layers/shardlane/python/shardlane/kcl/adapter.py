"""A record processor for the Kinesis Client Library engines ``amazon_kclpy`` 3 and ``kcl-rs``.

The engine reads the shard and holds the lease. ``KeyedBatchProcessor`` handles each batch, so the
decisions about order, retries and parking are the same as in Lambda.
"""

from __future__ import annotations

import logging
import sys
import threading
import uuid
from collections.abc import Callable
from contextlib import suppress
from json import JSONDecodeError
from typing import Any

from shardlane.backoff import Backoff
from shardlane.errors import ParkingError
from shardlane.kcl.daemon import Daemon
from shardlane.parking.events import REDRIVE, redrive_event
from shardlane.parking.lot import ParkingLot
from shardlane.parking.redrive.interval import RunInterval
from shardlane.parking.stores import key_hash
from shardlane.processor import KeyedBatchProcessor
from shardlane.record import METADATA_KEY, RawRecord, Record
from shardlane.support.validation import check_callable

_log = logging.getLogger("shardlane")

RETRY_BACKOFF = Backoff(first_ms=1_000.0, factor=2.0, most_ms=30_000.0)
"""The delay before the unsettled records of a batch are retried."""

REDRIVE_S = 60.0
_RECORDS_PER_CHECKPOINT_AFTER_CRASH = 100

_stopping = threading.Event()


def stop() -> None:
    """Stop retrying failed records in every shard of this process.

    Call this before you shut down the engine, which waits for its record processors and would
    otherwise wait forever for a record that keeps failing.
    """
    _stopping.set()


class KeyedRecordProcessor:
    """Processes one shard in order by key, and checkpoints what is settled.

    Args:
        stream: The stream's name, which the engines do not pass to a record processor.
        handler: Called with each ``Record``, or with a list of them if ``bulk_size`` is set.
        write_metrics: Receives each line of CloudWatch embedded metrics. The default is stdout,
            or stderr under ``amazon_kclpy``, whose daemon uses stdout for its protocol.
        **settings: Arguments of ``KeyedBatchProcessor``, such as ``workers``, ``on_failure``,
            ``key``, ``bulk_size`` and ``error_messages``.

    Raises:
        SettingsError: An argument is invalid.

    Example:
        ``kcl_rs.Scheduler("orders", "billing", lambda: KeyedRecordProcessor("orders", bill))``
    """

    version = 3

    def __init__(
        self,
        stream: str,
        handler: Callable[..., Any],
        *,
        write_metrics: Callable[[str], None] | None = None,
        **settings: Any,
    ) -> None:
        if write_metrics is not None:
            check_callable("write_metrics", write_metrics)
        elif "amazon_kclpy" in sys.modules:
            write_metrics = _write_to_stderr
        self._write_metrics = write_metrics
        self._stream = stream
        self._source_arn = _build_stream_arn(stream)
        self._handler = check_callable("handler", handler)
        self._settings = settings
        self._processor = self._create_processor()
        self._daemon = Daemon()
        self._shard_id = ""
        self._marker: _CrashMarker | None = None
        self._follows_crash = False
        self._settled: tuple[str, int] | None = None
        """The position up to which every record is settled."""
        self._checkpoint_failed = False
        self._needs_successes = False
        """Whether the failure policy can drop a failing record only after other records succeed. If
        so, each retry must include the other unsettled records."""
        self._gave_up = False
        """Whether processing of the shard has ended. Records may be unsettled, so no further
        checkpoint is written."""

    def initialize(self, initialize_input: Any) -> None:
        """Prepare to process a shard. The engine calls this when it has taken the shard's lease."""
        self._shard_id = initialize_input.shard_id
        self._daemon.attach()
        number = getattr(initialize_input, "sequence_number", None)
        if number and number.isdigit():
            self._settled = (number, getattr(initialize_input, "sub_sequence_number", 0) or 0)
        if (lot := self._processor.lot) is not None:
            self._marker = _CrashMarker(lot, f"{self._source_arn}/{self._shard_id}")
            self._follows_crash = self._marker.set()
            threading.Thread(target=self.redrive_each_minute, daemon=True).start()

    def process_records(self, process_records_input: Any) -> None:
        """Process a batch until it is settled, the lease is lost, or ``stop`` is called.

        Failed records are retried here, because the engine never redelivers a batch.
        """
        entries = [self._build_entry(record) for record in process_records_input.records]
        with self._daemon.exit_if_daemon_exits():
            self._process(entries, process_records_input.checkpointer)

    def _process(self, entries: list[RawRecord], checkpointer: Any) -> None:
        if not (entries and self._follows_crash):
            self._process_until_settled(entries, checkpointer)
            return
        # One of these records may have crashed the shard's previous owner. To find that record,
        # count the attempts of each record. Counting is slow, so checkpoint often to limit the work
        # that the next owner repeats after another crash.
        for entry in entries:
            entry[METADATA_KEY]["count_attempts"] = True
        step = _RECORDS_PER_CHECKPOINT_AFTER_CRASH
        for start in range(0, len(entries), step):
            self._process_until_settled(entries[start : start + step], checkpointer)
        self._follows_crash = False

    def lease_lost(self, lease_lost_input: Any) -> None:
        """Stop processing the shard. The engine calls this when another worker has the lease."""
        self._gave_up = True
        self._clear_crash_marker()

    def shard_ended(self, shard_ended_input: Any) -> None:
        """Mark the shard as finished if every record is settled."""
        if not self._gave_up:
            shard_ended_input.checkpointer.checkpoint()
        self._gave_up = True
        self._clear_crash_marker()

    def shutdown_requested(self, shutdown_requested_input: Any) -> None:
        """Repeat the last checkpoint if it failed. The engine calls this at shutdown."""
        if self._checkpoint_failed:
            self._checkpoint(shutdown_requested_input.checkpointer)
        self._clear_crash_marker()

    def redrive_each_minute(self) -> None:
        """Retry parked records until the lease ends. ``initialize`` runs this in a thread."""
        # Create a separate processor for this thread, because a processor's event loop can be used
        # by only one thread.
        processor = self._create_processor()
        interval, wait_s = RunInterval(REDRIVE_S), REDRIVE_S
        while not (_stopping.wait(wait_s) or self._gave_up):
            try:
                result = self._redrive(processor, self._stream)
                wait_s = interval.choose_next_interval_s(has_key_due_soon="due_soon" in result)
            except Exception:
                wait_s = REDRIVE_S
                _log.exception("%s: the redrive failed; retrying in a minute", self._shard_id)

    def redrive(self, stream: str | None = None) -> dict[str, Any]:
        """Retry the parked keys that are due, without an engine.

        Args:
            stream: The stream whose parked records are passed to the handler, for example one that
                is no longer read. The default is this processor's stream.

        Returns:
            The result for each key hash under ``keys``, and any table error under ``error``.
        """
        return self._redrive(self._create_processor(), stream or self._stream)

    def _redrive(self, processor: KeyedBatchProcessor, stream: str) -> dict[str, Any]:
        # Parse the stream name from the ARN, in the same way as when the records were parked.
        name = Record.from_event(
            redrive_event(source_arn=_build_stream_arn(stream))["Records"][0]
        ).stream
        request: Any = redrive_event(source_arn=self._source_arn, stream=name)["Records"]
        with processor(request, self._handler):
            processor.process()
        response: Any = processor.response()
        return dict(response[METADATA_KEY][REDRIVE])

    def _create_processor(self) -> KeyedBatchProcessor:
        processor = _OutcomeOnlyProcessor(**self._settings)
        if processor.metrics is not None and self._write_metrics is not None:
            processor.metrics.write_line = self._write_metrics
        return processor

    def _process_until_settled(self, entries: list[RawRecord], checkpointer: Any) -> None:
        """Retry the records until all are settled, the lease is lost, or ``stop`` is called.

        The lease can be lost during the wait before a retry. Only a rejected checkpoint reveals the
        loss, and the KCL checks the lease only when the checkpoint advances. After a wait, this
        method therefore processes one record and attempts a checkpoint before it processes the
        other records. The exception is a record that can be dropped only after others succeed.
        """
        left, waits = list(range(len(entries))), 0
        while left and not self._gave_up:
            self._daemon.exit_if_gone()
            first, count = left[0], 1 if waits and not self._needs_successes else len(left)
            failed = self._process_once(entries, left[:count])
            left = failed + left[count:]
            settled = left[0] if left else len(entries)
            if settled > first:
                last, waits = entries[settled - 1], 0
                self._settled = (
                    last["kinesis"]["sequenceNumber"],
                    last[METADATA_KEY]["sub_sequence_number"],
                )
                self._checkpoint(checkpointer)
            if failed:
                waits += 1
                self._gave_up |= _stopping.wait(RETRY_BACKOFF.bound_ms(waits) / 1_000)
                self._checkpoint(checkpointer)

    def _process_once(self, entries: list[RawRecord], indexes: list[int]) -> list[int]:
        """Process the entries at ``indexes``, and return the indexes that remain unsettled."""
        # The handler gets copies, because checkpoints and retries need the entries unchanged.
        copies = [_copy_entry(entries[index]) for index in indexes]
        try:
            with self._processor(copies, self._handler) as batch:
                batch.process()
        except Exception:  # If the error propagated, the engine would skip the batch.
            _log.exception("%s: the batch failed and will be retried", self._shard_id)
            return indexes
        self._needs_successes = batch.outcome.needs_successes
        return [indexes[position] for position in batch.outcome.unsettled_positions]

    def _checkpoint(self, checkpointer: Any) -> None:
        if self._settled is None or self._gave_up:
            return
        try:
            checkpointer.checkpoint(*self._settled)
            self._checkpoint_failed = False
        except Exception as error:  # Each engine has its own CheckpointError class.
            self._checkpoint_failed = True
            # ShutdownException means that the lease is lost. After other errors, processing
            # continues, and the next checkpoint covers these records too.
            self._gave_up |= getattr(error, "value", None) == "ShutdownException"
            # amazon_kclpy raises these errors when a pipe to its daemon is closed.
            self._gave_up |= isinstance(error, BrokenPipeError | JSONDecodeError)
            _log.warning("%s: checkpoint at %s failed: %r", self._shard_id, self._settled[0], error)

    def _clear_crash_marker(self) -> None:
        if self._marker is not None:
            self._marker.clear()
            self._marker = None

    def _build_entry(self, record: Any) -> RawRecord:
        """Convert an engine's record to an entry of a Lambda event."""
        entry = Record(
            stream="",
            shard_id=self._shard_id,
            sequence_number=record.sequence_number,
            partition_key=record.partition_key,
            data=record.binary_data,
            arrival_ms=record.timestamp_millis or 0,
            source_arn=self._source_arn,
        ).to_event()
        # The sub-sequence number is always set, to mark the record as already deaggregated.
        return {**entry, METADATA_KEY: {"sub_sequence_number": record.sub_sequence_number or 0}}


class _OutcomeOnlyProcessor(KeyedBatchProcessor):
    """A processor that keeps no result for each record, because the adapter reads none.

    The exceptions would accumulate during a redrive. A batch's exceptions would also keep their
    calls' locks until the shard's next batch, and so block the redrive of a parked record.
    """

    def _report_results(self, processed: object, batch: object, outcome: object) -> None:
        """Do nothing."""


class _CrashMarker:
    """An item in the parking table that reveals a crash of a shard's previous owner.

    The item exists while the shard is being processed. If a new owner finds it, the previous owner
    did not shut down cleanly. A wrong conclusion costs only time: a false alarm makes one batch
    slow, and an undetected crash leads to one more crash.
    """

    def __init__(self, lot: ParkingLot, shard: str) -> None:
        self._store = lot.open()
        self._id = (lot.consumer, key_hash(shard), "running")

    def set(self) -> bool:
        """Write this item to the parking table, and return whether it already existed.

        If the table returns an error, assume that the item existed.
        """
        try:
            was_set = self._store.count_attempt(*self._id, uuid.uuid4().hex) > 1
            if was_set:  # Recreate the item, so that it does not grow with every restart.
                self.clear()
                self._store.count_attempt(*self._id, uuid.uuid4().hex)
        except ParkingError:
            return True
        return was_set

    def clear(self) -> None:
        with suppress(ParkingError):
            self._store.clear_attempts(*self._id)


def _copy_entry(entry: RawRecord) -> RawRecord:
    return {**entry, "kinesis": dict(entry["kinesis"]), METADATA_KEY: dict(entry[METADATA_KEY])}


def _build_stream_arn(stream: str) -> str:
    return f"arn:aws:kinesis:::stream/{stream}"


def _write_to_stderr(line: str) -> None:
    """Write a line to stderr, which the KCL's daemon copies unchanged to its own stderr."""
    sys.stderr.write(line + "\n")
    sys.stderr.flush()
