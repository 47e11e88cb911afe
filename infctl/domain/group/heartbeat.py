"""Tracks an engine's heartbeat and its ranks that a signal has stopped (R6).

The timestamps come from the engine's clock, so they are only compared with each other. A failed poll counts as no
progress, but one proves nothing: idle engines beat about once a second, and a paused daemon sees one stale timestamp.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

MIN_STOPPED_SECONDS = 10.0  # outlasts a stack dump
_NOT_REPEATED = ("prepare", "standby")  # stages of a start: a download, and the time until a standby was needed


def choose_stopped_seconds(start_seconds: Mapping[str, float], hang: float) -> float:
    """Wait for a stopped rank as long as a new start would take, but not beyond the `hang` deadline (ADR 38)."""
    restart_seconds = sum(seconds for stage, seconds in start_seconds.items() if stage not in _NOT_REPEATED)
    return max(MIN_STOPPED_SECONDS, min(restart_seconds, hang))


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """`stall` seconds without progress, over at least two polls, make the engine suspect."""

    stall: float
    stamps: tuple[float, ...] = ()
    moved_at: float | None = None
    unmoved: int = 0
    why: str = ""

    def polled(self, stamps: tuple[float, ...] | None, now: float, why: str = "") -> Heartbeat:
        """Update with one poll's timestamps, or None and the reason without an answer. All ranks must have advanced."""
        if stamps and _have_all_advanced(stamps, self.stamps):
            return replace(self, stamps=stamps, moved_at=now, unmoved=0, why="")
        return replace(
            self,
            moved_at=now if self.moved_at is None else self.moved_at,
            unmoved=self.unmoved + 1,
            why=why or "/v1/loads: the scheduler's timestamp does not advance",
        )

    def suspect(self, now: float) -> bool:
        return self.unmoved >= 2 and self.moved_at is not None and now - self.moved_at >= self.stall

    def evidence(self, now: float) -> str:
        stalled_seconds = now - self.moved_at if self.moved_at is not None else 0.0
        return f"no engine progress for {stalled_seconds:.1f} s ({self.why})"


def _have_all_advanced(stamps: tuple[float, ...], before: tuple[float, ...]) -> bool:
    return len(stamps) != len(before) or all(a != b for a, b in zip(stamps, before, strict=True))


@dataclass(frozen=True, slots=True)
class StoppedRanks:
    """Ranks, as (title, CPU time), that have been in state T and have used no CPU since `since`."""

    ranks: tuple[tuple[str, int], ...] = ()
    since: float = 0.0

    def seen(self, ranks: tuple[tuple[str, int], ...], now: float) -> StoppedRanks:
        """Update with the ranks that are stopped now. One that ran in between, as under a CPU limiter, starts over."""
        still_stopped = tuple(rank for rank in self.ranks if rank in ranks)
        return StoppedRanks(still_stopped, self.since) if still_stopped else StoppedRanks(ranks, now)

    @property
    def titles(self) -> str:
        return ", ".join(title for title, _ in self.ranks)

    def evidence(self, now: float, max_seconds: float) -> str:
        """Describe the ranks once they have been stopped for `max_seconds`; "" before that."""
        if not self.ranks or now - self.since < max_seconds:
            return ""
        return f"stopped by a signal for {now - self.since:.0f} s: {self.titles}"
