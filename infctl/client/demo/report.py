"""The demo's result types and timing calculations. No I/O."""

import itertools
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from infctl.store.records.cluster import EventRecord


@dataclass(slots=True)
class DemoReport:
    """The fields that `--json` prints. Timings are null if they do not apply to the fault."""

    engine: str
    fault: str
    tokens: int = 0
    lost: int = 0
    repeated: int = 0
    exact: bool = False
    gap_ms: float | None = None
    net_gap_ms: float | None = None
    prefill_ms: float | None = None
    detect_ms: float | None = None
    replayed_tokens: int = 0
    launch_before: str | None = None
    launch_after: str | None = None
    generation_before: int | None = None
    generation_after: int | None = None
    requests_after_notice: int = 0

    def to_dict(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self.__slots__}


@dataclass(slots=True)
class DemoOutcome:
    """The report, any problems (none means success) and the formatted timeline."""

    report: DemoReport
    problems: list[str] = field(default_factory=list)
    timeline: list[str] = field(default_factory=list)

    @property
    def passed(self) -> bool:
        return not self.problems


@dataclass(slots=True)
class Arrivals:
    """Arrival times of one stream's frames, as (total tokens, monotonic seconds)."""

    id: str = ""
    frames: list[tuple[int, float]] = field(default_factory=list)
    error: str = ""

    def spacing(self, until: float) -> float:
        """Return the median interval between frames up to `until`, in seconds."""
        times = [t for _, t in self.frames if t <= until]
        steps = [b - a for a, b in itertools.pairwise(times)]
        return statistics.median(steps) if steps else 0.0

    def gap_ms(self, fault_at: float, committed: int) -> float | None:
        """Return the pause that the fault caused, minus the median frame interval.

        The pause starts at token `committed`, because the dead worker's last tokens may arrive after the fault.
        """
        before = [t for total, t in self.frames if total <= committed]
        after = [t for total, t in self.frames if total > committed]
        if not before or not after:
            return None
        return max(0.0, (after[0] - before[-1] - self.spacing(fault_at)) * 1000.0)


def first_event(events: Sequence[EventRecord], kind: str, subject: str) -> EventRecord | None:
    return next((e for e in events if e.kind == kind and e.subject == subject), None)


def numeric_field(event: EventRecord | None, name: str) -> float | None:
    """Return a numeric field of an event, or None."""
    value = event.fields.get(name) if event is not None else None
    return float(value) if isinstance(value, (int, float)) and not isinstance(value, bool) else None


def worst(values: Sequence[float | None]) -> float | None:
    known = [v for v in values if v is not None]
    return round(max(known), 1) if known else None
