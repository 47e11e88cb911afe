"""Updates the node's counters and histograms from group state transitions."""

from infctl.domain.causes import parse_cause
from infctl.domain.group import events as ev
from infctl.domain.group import health_events as health
from infctl.domain.group.machine import ALIVE, Group, Phase
from infctl_daemon.node import metrics
from infctl_daemon.runtime.metrics import MetricStore

_AT_REST = frozenset({Phase.IDLE, Phase.FAILED})


class NodeCounters:
    """Times are monotonic seconds, except `drilled_at` (Unix time). `draining` counts running drains."""

    def __init__(self) -> None:
        self.metrics = MetricStore()
        self.draining = 0
        self.drilled_at = 0.0
        self._ended_at: dict[str, float] = {}

    def record_step(self, before: Group, event: ev.GroupEvent, after: Group, now: float) -> None:
        """Record one state change of a group."""
        store = self.metrics
        if before.phase in ALIVE and after.phase not in ALIVE:
            self._ended_at[after.name] = now
            fault = str(parse_cause(after.end_reason))
            store.count(metrics.ENDED_LAUNCHES, fault)
            if isinstance(event, ev.ProcessExited):
                store.count(metrics.FAILED_PROCESSES, fault)
            elif isinstance(event, ev.CanaryFailed) and before.phase is Phase.CANARY:
                store.count(metrics.FAILED_CANARIES, "wrong")
        if (ended_at := self._ended_at.get(after.name)) is None:
            return
        if before.fault_pending and isinstance(event, ev.FaultWritten):
            store.add(metrics.FAULT_NOTICE_SECONDS, now - ended_at)
        if after.gone and not before.gone:
            store.add(metrics.KILL_SECONDS, now - ended_at)
        if after.phase is Phase.READY:
            store.add(metrics.RESTART_SECONDS, now - ended_at)
        if after.phase is Phase.READY or after.phase in _AT_REST:
            del self._ended_at[after.name]

    def record_health_check(self, event: health.HealthEvent) -> None:
        """Record the result of a health check."""
        if isinstance(event, health.CanarySilent):
            self.metrics.count(metrics.FAILED_CANARIES, "silent")
        elif isinstance(event, health.CanaryAnswered) and event.agreed < event.length:
            self.metrics.count(metrics.FAILED_CANARIES, "wrong")

    def record_drain(self, result: str, seconds: float, streams: int, moved: int, cut: int) -> None:
        """Record a finished drain; `streams` were running when it began."""
        self.metrics.count(metrics.DRAINS, result)
        self.metrics.add(metrics.DRAIN_SECONDS, seconds)
        for outcome, count in (("all", streams), ("moved", moved), ("cut", cut)):
            self.metrics.count(metrics.DRAINED_STREAMS, outcome, by=count)
