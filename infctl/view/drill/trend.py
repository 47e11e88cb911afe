"""Trends across drill runs: latest verdict, pass count and a sparkline of pauses."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from infctl.view.drill.report import DrillReportView

MAX_BARS = 20
_BARS = "▁▂▃▄▅▆▇█"


@dataclass(frozen=True, slots=True)
class Trend:
    """A table row. `course` has one bar per recent run, or `x` for a run that did not pass."""

    drill: str
    last: str
    runs: int
    passed: int
    pause: str
    ready: str
    course: str


def trends(reports: Iterable[DrillReportView]) -> list[Trend]:
    """Return one trend per drill, by name. `reports` must be oldest first."""
    runs: dict[str, list[DrillReportView]] = {}
    for report in reports:
        runs.setdefault(report.spec.drill, []).append(report)
    return [_build_trend(drill, runs[drill]) for drill in sorted(runs)]


def _build_trend(drill: str, runs: Sequence[DrillReportView]) -> Trend:
    last = runs[-1].status
    ready = "-" if last.ready_seconds is None else f"{last.ready_seconds:.1f}s"
    passed = sum(run.status.verdict == "passed" for run in runs)
    recent = runs[-MAX_BARS:]
    max_pause = max((run.status.pause_seconds for run in recent), default=0.0) or 1.0
    bars = "".join(
        _BARS[min(7, int(run.status.pause_seconds / max_pause * 8))] if run.status.verdict == "passed" else "x"
        for run in recent
    )
    return Trend(drill, last.verdict, len(runs), passed, f"{last.pause_seconds:.2f}s", ready, bars)
