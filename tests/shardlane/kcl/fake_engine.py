"""A fake KCL engine."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from types import SimpleNamespace

from shardlane.kcl import adapter as kcl


class CheckpointError(Exception):
    """A stand-in for the checkpoint errors of `amazon_kclpy` and `kcl-rs`."""

    def __init__(self, value: str) -> None:
        super().__init__(value)
        self.value = value


@dataclass
class Engine:
    """A fake KCL engine for one shard, which delivers batches and records checkpoints."""

    processor: kcl.KeyedRecordProcessor
    checkpoints: list[tuple[str, int] | str] = field(default_factory=list)
    refusal: str | None = None
    checks_repeats: bool = False

    def __post_init__(self) -> None:
        self.processor.initialize(SimpleNamespace(shard_id="shardId-000000000000"))

    def checkpoint(self, number: str | None = None, sub_number: int | None = None) -> None:
        if self.checkpoints[-1:] == [(number, sub_number)] and not self.checks_repeats:
            return  # The KCL accepts the same position again without looking at the lease.
        if self.refusal is not None:
            raise CheckpointError(self.refusal)
        self.checkpoints.append("SHARD_END" if number is None else (number, sub_number or 0))

    def deliver(self, records: Iterable[tuple[str | None, str]], first: int = 1) -> None:
        batch = [
            SimpleNamespace(
                sequence_number=str(first + index),
                sub_sequence_number=0,
                partition_key=key,
                binary_data=data.encode(),
                timestamp_millis=1_790_000_000_000,
            )
            for index, (key, data) in enumerate(records)
        ]
        self.processor.process_records(SimpleNamespace(records=batch, checkpointer=self))

    def end_shard(self) -> None:
        self.processor.shard_ended(SimpleNamespace(checkpointer=self))
