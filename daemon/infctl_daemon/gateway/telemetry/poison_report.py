"""Counts the requests that crash engines, so that the controller does not blame a new template for them."""

from __future__ import annotations

from dataclasses import dataclass, field

from infctl.domain.request.poison import MARKS_FOR_TRIAL, PoisonCounts
from infctl.domain.routing.trial import WATCH_FOR
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.scheduler.trials import Trials
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream


@dataclass(eq=False, kw_only=True)
class PoisonReport(StreamObserver):
    """Must observe before `trials`, which forgets a closed stream's marks."""

    context: GatewayContext
    trials: Trials
    _suspects: RecentCounts[str] = field(default_factory=lambda: RecentCounts(WATCH_FOR))
    _finished: dict[str, int] = field(default_factory=dict)  # by model, while it has suspects

    def closed(self, stream: Stream) -> None:
        model = stream.job.request.model
        if not stream.finish_reason and self.trials.count_marks(stream) >= MARKS_FOR_TRIAL:
            self._suspects.add(model, self.context.now())
        elif stream.finish_reason and model in self._finished and not stream.caller.pin:
            self._finished[model] += 1

    def count_by_model(self) -> dict[str, PoisonCounts]:
        suspects = self._suspects.totals(self.context.now())
        streams = (stream for stream, suspect in self.trials.suspects.items() if suspect.marks >= MARKS_FOR_TRIAL)
        # a search that still runs counts once, because most of its streams will pass
        suspects.update({stream.job.request.model for stream in streams})
        self._finished = {model: self._finished.get(model, 0) for model in suspects}
        return {model: PoisonCounts(count, self._finished[model]) for model, count in suspects.items()}
