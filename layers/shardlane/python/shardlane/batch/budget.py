"""How much of the invocation's time is left for the calls of a batch."""

from collections.abc import Sequence

from shardlane.batch.invocation import HandlerState, Invocation
from shardlane.clock import Clock, Deadline

FAIR_SHARE = 0.5
"""A record is blamed for running out of time only if it used this share of the timeout itself."""
WHOLE_SHARE = 0.9
"""A call that starts with this share of the timeout left has the whole invocation."""
CALL_VARIATION = 1.25
"""The next call is assumed to take this many times as long as the longest one so far."""


class Budget:
    """Compares a batch's deadline with the duration of the handler's calls so far."""

    def __init__(
        self,
        clock: Clock,
        deadline: Deadline,
        invocation: Invocation,
        shared: HandlerState,
        *,
        interrupts: bool,
    ) -> None:
        self.clock = clock
        self.deadline = deadline
        self.invocation = invocation
        self.shared = shared
        self.interrupts = interrupts
        """Whether a call is interrupted at the deadline. Otherwise it ends with the process."""
        self.is_first = True
        """Whether the batch has the invocation's first record, which starts however late it is."""
        self.is_out_of_time = False
        """Whether records were left to the next delivery."""

    def locate(self, sequence_numbers: Sequence[str], redrive_event: object = None) -> None:
        """Find out whether the batch comes after another one of this invocation."""
        if sequence_numbers and not self.interrupts:
            self.is_first = self.invocation.begins_with(sequence_numbers[0], redrive_event)

    @property
    def fair_share_s(self) -> float:
        return FAIR_SHARE * self.invocation.timeout_s

    @property
    def longest_call_s(self) -> float:
        """The longest call of this handler. Until it has made one, that of the other handlers."""
        if self.shared.longest_call_s is not None:
            return self.shared.longest_call_s
        return 0.0 if self.is_first else self.invocation.longest_call_s

    @property
    def last_start_s(self) -> float:
        """When a call like the previous ones would no longer end before the margin."""
        expected_s = 0.0 if self.interrupts else CALL_VARIATION * self.longest_call_s
        return self.deadline.stop_s - expected_s

    @property
    def store_end_s(self) -> float:
        """The deadline for bookkeeping in the store. It always leaves time for the response."""
        deadline, now_s = self.deadline, self.clock.monotonic_s()
        return deadline.answer_s if now_s < deadline.answer_s else (now_s + deadline.end_s) / 2

    def note_duration(self, ran_s: float) -> None:
        if ran_s >= (self.shared.longest_call_s or 0.0):
            self.shared.longest_call_s = ran_s
            self.invocation.longest_call_s = max(self.invocation.longest_call_s, ran_s)

    def defer(self, sequence_number: str) -> None:
        """Make the invocation's later batches end before this record too."""
        if not self.interrupts:
            self.invocation.defer(sequence_number)

    def fits(self, end_s: float) -> bool:
        return end_s < self.deadline.stop_s

    def has_time(self, now_s: float) -> bool:
        return now_s < self.last_start_s
