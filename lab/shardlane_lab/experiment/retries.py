"""Simulates the retries of a boto3 client in virtual time, following botocore's rules."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.errors import ServiceError

RETRIED = (
    "ProvisionedThroughputExceededException",
    "LimitExceededException",
    "InternalFailureException",
)
"""The errors that botocore retries: throttling and server errors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryRules:
    """The parameters of botocore's standard retry mode (``botocore.retries.standard`` and
    ``.quota``). A test compares them with the installed botocore."""

    max_attempts: int = 4
    """The total number of attempts. ``Config(retries={"max_attempts": 3})`` means three retries."""
    quota: int = 500
    """The initial and maximum number of a client's retry tokens."""
    retry_cost: int = 5
    """The tokens that a retry costs. They are refunded if the retry succeeds."""
    unretried_refund: int = 1
    """The tokens that a call earns by succeeding on its first attempt."""
    backoff_base_s: float = 1.0
    backoff_cap_s: float = 20.0
    backoff_factor: float = 1.0
    """Scales the backoff. botocore's value is 1.0, and other values are calibrations."""


RETRY_CALIBRATIONS = {"H0": RetryRules(), "H1": RetryRules(backoff_factor=1.29)}


class RetryingClient:
    """The retry state of one boto3 client: its token quota and the current call's attempt."""

    def __init__(self, rules: RetryRules, uniform: Callable[[], float]) -> None:
        self._rules = rules
        self._uniform = uniform
        self._attempt = 1
        self.quota = rules.quota

    def succeeded(self) -> None:
        """Records a success. Only the last retry's tokens are refunded."""
        rules = self._rules
        if self.quota < rules.quota:
            refund = rules.retry_cost if self._attempt > 1 else rules.unretried_refund
            self.quota = min(self.quota + refund, rules.quota)
        self._attempt = 1

    def refused(self) -> float | None:
        """Returns the milliseconds until the next attempt, or None if the attempts or tokens are
        exhausted and the error reaches the caller."""
        rules, attempt = self._rules, self._attempt
        if attempt >= rules.max_attempts or self.quota < rules.retry_cost:
            self._attempt = 1
            return None
        self.quota -= rules.retry_cost
        self._attempt = attempt + 1
        longest_s = min(rules.backoff_base_s * 2.0 ** (attempt - 1), rules.backoff_cap_s)
        return self._uniform() * (longest_s * 1000.0 * rules.backoff_factor)


class SdkClient:
    """A ``readers.Client`` that calls the in-process Kinesis model and retries as the SDK does."""

    def __init__(
        self,
        kinesis: InProcessKinesis,
        uniform: Callable[[], float],
        rules: RetryRules | None = None,
    ) -> None:
        self._kinesis = kinesis
        self._retries = RetryingClient(rules or RetryRules(), uniform)

    async def call(self, operation: str, request: Mapping[str, Any]) -> Any:
        return await self._call_with_retries(lambda: self._kinesis.call(operation, request))

    async def subscribe(self, request: Mapping[str, Any]) -> Any:
        async def open_subscription() -> Any:
            return self._kinesis.subscribe(request)

        return await self._call_with_retries(open_subscription)

    async def _call_with_retries(self, call: Callable[[], Any]) -> Any:
        while True:
            try:
                response = await call()
            except ServiceError as error:
                pause_ms = self._retries.refused() if error.code in RETRIED else None
                if pause_ms is None:
                    raise
                await asyncio.sleep(pause_ms / 1000)
            else:
                self._retries.succeeded()
                return response
