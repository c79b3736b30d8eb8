"""Compares timings of shardlane and a peer, taken in pairs so that machine load affects both."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median, quantiles

HEADER = f"{'':52} {'ms':>8} {'peer ms':>8}  ratio (quartiles)"


@dataclass(frozen=True, slots=True)
class Result:
    """The seconds that each of at least two rounds took."""

    name: str
    ours_s: Sequence[float]
    peer_s: Sequence[float]
    max_ratio: float | None = None
    """The limit for the median ratio, or None for a row that is only reported."""

    @property
    def quartiles(self) -> list[float]:
        ratios = [ours / peer for ours, peer in zip(self.ours_s, self.peer_s, strict=True)]
        return quantiles(ratios, n=4, method="inclusive")

    @property
    def met(self) -> bool:
        return self.max_ratio is None or self.quartiles[1] <= self.max_ratio

    def __str__(self) -> str:
        low, middle, high = self.quartiles
        times = f"{median(self.ours_s) * 1e3:8.3f} {median(self.peer_s) * 1e3:8.3f}"
        line = f"{self.name:52} {times}  {middle:#.3g} ({low:#.3g}–{high:#.3g})"
        if self.max_ratio is None:
            return line
        return f"{line}, limit {self.max_ratio:g}: {'met' if self.met else 'MISSED'}"
