"""Updates the node's counters and histograms from group state transitions."""

from __future__ import annotations

from infctl.domain.causes import named
from infctl.domain.group import events as ev
from infctl.domain.group import health_events as health
from infctl.domain.group.machine import ALIVE, Group, Phase
from infctl_daemon.node import metrics
from infctl_daemon.runtime.metrics import MetricStore

_AT_REST = frozenset({Phase.IDLE, Phase.FAILED})


class NodeCounters:
    """Times are monotonic seconds, except `drilled_at` (Unix time). `draining` counts running drains."""

    def __init__(self) -> None:
        self.book = MetricStore()
        self.draining = 0
        self.drilled_at = 0.0
        self._ended: dict[str, float] = {}

    def stepped(self, before: Group, event: ev.GroupEvent, after: Group, now: float) -> None:
        """Record one state change of a group."""
        book = self.book
        if before.phase in ALIVE and after.phase not in ALIVE:
            self._ended[after.name] = now
            fault = str(named(after.end_reason))
            book.count(metrics.ENDS, fault)
            if isinstance(event, ev.ProcessExited):
                book.count(metrics.RANKS, fault)
            elif isinstance(event, ev.CanaryFailed) and before.phase is Phase.CANARY:
                book.count(metrics.CANARY, "wrong")
        if (ended := self._ended.get(after.name)) is None:
            return
        if before.fault_pending and isinstance(event, ev.FaultWritten):
            book.add(metrics.NOTICED, now - ended)
        if after.gone and not before.gone:
            book.add(metrics.GONE, now - ended)
        if after.phase is Phase.READY:
            book.add(metrics.RESTART, now - ended)
        if after.phase is Phase.READY or after.phase in _AT_REST:
            del self._ended[after.name]

    def answered(self, event: health.HealthEvent) -> None:
        """Record the result of a health check."""
        if isinstance(event, health.CanarySilent):
            self.book.count(metrics.CANARY, "silent")
        elif isinstance(event, health.CanaryAnswered) and event.agreed < event.length:
            self.book.count(metrics.CANARY, "wrong")

    def drained(self, result: str, took: float, streams: int, moved: int, cut: int) -> None:
        """Record a finished drain; `streams` were running when it began."""
        self.book.count(metrics.DRAINS, result)
        self.book.add(metrics.DRAIN, took)
        for outcome, count in (("all", streams), ("moved", moved), ("cut", cut)):
            self.book.count(metrics.DRAINED, outcome, by=count)
