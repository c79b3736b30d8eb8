"""The consumers that a verification deploys, and the durations of its steps."""

from __future__ import annotations

import secrets
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from shardlane_lab.aws.assembly import synthesize
from shardlane_lab.aws.bundled_app import bundled_app

PARK, PARK_FAN_OUT, SMALL = "Park", "ParkFanOut", "Small"
STOP, STOP_FAN_OUT = "Stop", "StopFanOut"
PARKING, STOPPING = (PARK, PARK_FAN_OUT), (STOP, STOP_FAN_OUT)
MAIN = (*PARKING, *STOPPING)
"""The consumers that must handle every record. ``SMALL`` (128 MB, with a 3-second timeout) is
excluded, because it may never recover from a timeout."""
STOP_RETRIES = 3
KEYS = 40


@dataclass(frozen=True, kw_only=True)
class Consumer:
    timeout_s: int
    memory_mb: int = 512
    policy: str = "park"
    retries: int | None = None
    batching_window_s: int = 0
    fan_out: bool = False
    dashboard: bool = False
    redrive_every_min: int = 1_440
    """The minutes between scheduled redrives. The default is a day, because a redrive during a
    batch would add an execution environment and distort the results."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    timeout_s: int = 30
    stop_timeout_s: int = 30
    """The function timeout of the consumers with the ``stop`` policy. Handling a record with the
    ``slow`` fault takes a quarter of this time."""
    burst: int = 30
    """The number of records in a burst. The check of the retry limit needs a burst that takes at
    least five invocations, and each invocation handles three slow records."""
    outage_s: float = 180
    rate_per_s: float = 2
    idle_s: float = 720
    """How long the stream stays idle. It exceeds the ten minutes that a fan-out mapping's ``dead``
    alarm needs to fire."""
    max_wait_s: float = 900
    """The longest time to wait for a condition. After that, the checks report what is missing."""
    poll_s: float = 10
    is_short: bool = False
    """Whether to skip the parts of the verification that take minutes: the record that crashes a
    function, the ``SMALL`` consumer, and the step that watches the alarms on an idle stream."""

    @property
    def consumers(self) -> dict[str, Consumer]:
        park_consumer = Consumer(timeout_s=self.timeout_s)
        # The batching window keeps a burst in one batch, so that the batch needs more deliveries
        # than the retry limit allows.
        stop_consumer = Consumer(
            timeout_s=self.stop_timeout_s, policy="stop", retries=STOP_RETRIES, batching_window_s=2
        )
        consumers = {
            PARK: replace(park_consumer, memory_mb=128),
            PARK_FAN_OUT: replace(park_consumer, fan_out=True, dashboard=True, redrive_every_min=1),
            STOP: replace(stop_consumer, dashboard=True),
            STOP_FAN_OUT: replace(stop_consumer, fan_out=True),
        }
        small_consumer = Consumer(timeout_s=3, memory_mb=128, fan_out=True)
        return consumers if self.is_short else consumers | {SMALL: small_consumer}


def unique_name() -> str:
    return f"shardlane-verify-{secrets.token_hex(6)}"


def synthesize_stack(
    plan: Plan, outdir: Path, name: str, account: str, region: str, qualifier: str
) -> Path:
    consumers = {label: asdict(consumer) for label, consumer in plan.consumers.items()}
    settings = {"name": name, "account": account, "region": region, "qualifier": qualifier}
    context = {"verification": settings | {"consumers": consumers}}
    return synthesize(bundled_app() / "stacks" / "verification", outdir, context)
