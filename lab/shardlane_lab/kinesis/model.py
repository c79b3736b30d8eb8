"""The local Kinesis as a deterministic model, which maps a request and a time to a response.

The model has no clock and no I/O, and its randomness is seeded. ``client`` and ``server`` do the
waiting and networking. Each operation is a function of the same name in ``streams``, ``records`` or
``fan_out``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, cast

from botocore import xform_name

from shardlane_lab.kinesis import (
    errors,
    fan_out,
    records,
    streams,
)
from shardlane_lab.kinesis.account import LOCAL_ACCOUNT, LOCAL_REGION, Account, Call
from shardlane_lab.kinesis.fan_out import Subscription
from shardlane_lab.kinesis.faults import FaultKind, FaultPlan
from shardlane_lab.kinesis.limits import Caller, Delays, Limits
from shardlane_lab.kinesis.shape import checked, service_operations
from shardlane_lab.metric import Observer

SUBSCRIBE = "SubscribeToShard"
"""The only streaming operation. It uses ``Kinesis.subscribe`` instead of ``Kinesis.call``."""

_THROTTLED_INSIDE = frozenset({"GetRecords", "PutRecord", "PutRecords"})
"""These operations inject throttling faults themselves, so that their metrics count them."""


@cache
def _find_function(operation: str) -> Callable[[Call], Any] | None:
    """Returns an operation's function, such as ``get_records``, or None if it is not supported."""
    if operation not in service_operations():
        return None
    handlers = (
        getattr(module, xform_name(operation), None) for module in (records, streams, fan_out)
    )
    return next(filter(None, handlers), None)


def local_operations() -> frozenset[str]:
    """Returns the supported operations. Any other operation is rejected as unknown."""
    return frozenset(name for name in service_operations() if _find_function(name) is not None)


class Kinesis:
    """A model of Kinesis Data Streams for one account in one Region.

    Args:
        limits: The quotas to enforce. The default is the quotas of the service.
        delays: How long calls and deliveries take. The default is no delay.
        seed: The seed for delays and sequence numbers.
        observer: Receives the metrics that the service publishes in ``AWS/Kinesis``.
        faults: The faults to inject.
        region: The Region in ARNs and error messages.
        account: The account ID in ARNs and error messages.

    Example:
        ```python
        kinesis = Kinesis(region="eu-west-1")
        kinesis.call("CreateStream", {"StreamName": "orders", "ShardCount": 1}, now_ms=0)
        ```
    """

    def __init__(
        self,
        *,
        limits: Limits | None = None,
        delays: Delays | None = None,
        seed: int = 0,
        observer: Observer | None = None,
        faults: FaultPlan | None = None,
        region: str = LOCAL_REGION,
        account: str = LOCAL_ACCOUNT,
    ) -> None:
        self.account = Account(
            limits or Limits(),
            delays or Delays.none(),
            seed,
            observer,
            faults or FaultPlan(),
            region,
            account,
        )
        self._put_random = self.account.random("put")
        self._read_random = self.account.random("get-records")

    @property
    def faults(self) -> FaultPlan:
        """The faults to inject. You can replace the plan at any time."""
        return self.account.faults

    @faults.setter
    def faults(self, plan: FaultPlan) -> None:
        self.account.faults = plan

    def call(
        self,
        operation: str,
        request: Mapping[str, Any],
        now_ms: float,
        caller: Caller = Caller.API,
        took_ms: float = 0.0,
    ) -> dict[str, Any]:
        """Performs an operation. Requests and responses have boto3's format, except that timestamps
        are epoch seconds.

        ``took_ms`` is the caller's total wait, for the latency metrics. Raises ``ServiceError``.
        """
        response = self.answer(operation, request, now_ms, caller, took_ms)
        return shown(response) if operation == "GetRecords" else response

    def answer(
        self,
        operation: str,
        request: object,
        now_ms: float,
        caller: Caller = Caller.API,
        took_ms: float = 0.0,
    ) -> dict[str, Any]:
        """Like ``call``, but it also accepts a JSON request, and GetRecords returns
        ``StoredRecord`` objects."""
        function = None if operation == SUBSCRIBE else _find_function(operation)
        if function is None:
            raise errors.unknown_operation(f"The local Kinesis does not support {operation!r}.")
        self.account.admit(operation, now_ms)
        values = checked(operation, request)
        self._maybe_fail(operation, values)
        call = Call(self.account, operation, values, now_ms, caller, took_ms)
        return cast(dict[str, Any], function(call))

    def subscribe(
        self, request: object, now_ms: float, caller: Caller = Caller.API
    ) -> Subscription:
        """Opens a subscription; raises ``ServiceError``."""
        values = checked(SUBSCRIBE, request)
        self._maybe_fail(SUBSCRIBE, values)
        return fan_out.subscribe_to_shard(Call(self.account, SUBSCRIBE, values, now_ms, caller))

    # --- for the client and the server ------------------------------------------------------

    def timing(self, operation: str, request: object) -> tuple[float, float]:
        """Returns the milliseconds to wait before and after a call, including injected latency.
        ``request`` is used only to match fault rules, and does not have to be valid."""
        delays, before_ms, after_ms = self.account.delays, 0.0, 0.0
        if operation in ("PutRecord", "PutRecords"):
            before_ms = delays.put_ms(self._put_random)
        elif operation == "GetRecords":
            before_ms = after_ms = delays.get_records_ms(self._read_random) / 2
        if self.faults:
            site = self.account.site(operation, request)
            fault = self.faults.draw_one(FaultKind.LATENCY, site)
            before_ms += 0.0 if fault is None else fault.ms
        return before_ms, after_ms

    def loses_answer(self, operation: str, request: object) -> bool:
        """Whether a fault breaks the connection after the call has taken effect."""
        if not self.faults:
            return False
        site = self.account.site(operation, request)
        return self.faults.draw_one(FaultKind.LOST_ANSWER, site) is not None

    def _maybe_fail(self, operation: str, values: Mapping[str, Any]) -> None:
        if not self.faults:
            return
        kinds = {FaultKind.INTERNAL_ERROR}
        if operation not in _THROTTLED_INSIDE:
            kinds.add(FaultKind.THROTTLE)
        fault = self.faults.draw(frozenset(kinds), self.account.site(operation, values))
        if fault is None:
            return
        if fault.kind is FaultKind.INTERNAL_ERROR:
            raise errors.internal_failure("Internal failure (injected fault).")
        make_error = (
            errors.throughput_exceeded if operation == "GetShardIterator" else errors.limit_exceeded
        )
        raise make_error("Rate exceeded (injected fault).")


def shown(answer: Mapping[str, Any]) -> dict[str, Any]:
    """Converts the records of a response to boto3's format."""
    return {**answer, "Records": [record.as_dict() for record in answer["Records"]]}
