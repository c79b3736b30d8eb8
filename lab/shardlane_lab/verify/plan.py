"""The consumers of a verification and its durations."""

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
"""The consumers that must handle every record. The small one may never recover from a timeout."""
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
    """A redrive during a batch would add an execution environment and blur the results."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    timeout_s: int = 30
    stop_timeout_s: int = 30
    """The timeout of the consumers with the ``stop`` policy, which determines what is slow."""
    burst: int = 30
    """Three slow records fit into an invocation, and the retry check needs five invocations."""
    outage_s: float = 180
    rate_per_s: float = 2
    idle_s: float = 720
    """Longer than the ten minutes of a fan-out mapping's ``dead`` alarm."""
    max_wait_s: float = 900
    """The limit of each wait. The checks then report what is missing."""
    poll_s: float = 10
    is_short: bool = False
    """Omits the crash, the small function and the alarms, which take minutes."""

    @property
    def consumers(self) -> dict[str, Consumer]:
        park = Consumer(timeout_s=self.timeout_s)
        # The window keeps a burst in one batch, which then needs more deliveries than retries.
        stop = Consumer(
            timeout_s=self.stop_timeout_s, policy="stop", retries=STOP_RETRIES, batching_window_s=2
        )
        consumers = {
            PARK: replace(park, memory_mb=128),
            PARK_FAN_OUT: replace(park, fan_out=True, dashboard=True, redrive_every_min=1),
            STOP: replace(stop, dashboard=True),
            STOP_FAN_OUT: replace(stop, fan_out=True),
        }
        small = Consumer(timeout_s=3, memory_mb=128, fan_out=True)
        return consumers if self.is_short else consumers | {SMALL: small}


def unique_name() -> str:
    return f"shardlane-verify-{secrets.token_hex(6)}"


def synthesize_stack(
    plan: Plan, outdir: Path, name: str, account: str, region: str, qualifier: str
) -> Path:
    consumers = {label: asdict(each) for label, each in plan.consumers.items()}
    settings = {"name": name, "account": account, "region": region, "qualifier": qualifier}
    context = {"verification": settings | {"consumers": consumers}}
    return synthesize(bundled_app() / "stacks" / "verification", outdir, context)
