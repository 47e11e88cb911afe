"""Counts the requests that crash engines, so that the controller does not blame a new template for them."""

from __future__ import annotations

from dataclasses import dataclass, field

from infctl.domain.request.poison import MARKS_FOR_TRIAL, PoisonCounts
from infctl.domain.routing.trial import WATCH_FOR
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.scheduler.replay_queue import ReplayQueue
from infctl_daemon.gateway.streams.registry import StreamObserver, StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream


@dataclass(eq=False, kw_only=True)
class PoisonReport(StreamObserver):
    """Must observe before the dispatcher, which forgets a closed stream's marks."""

    context: GatewayContext
    registry: StreamRegistry
    replays: ReplayQueue
    _suspects: RecentCounts = field(default_factory=lambda: RecentCounts(WATCH_FOR))
    _finished: dict[str, int] = field(default_factory=dict)  # by model, while it has suspects

    def closed(self, stream: Stream) -> None:
        model = stream.job.request.model
        if not stream.finish_reason and self.replays.marks.get(stream.id, 0) >= MARKS_FOR_TRIAL:
            self._suspects.add(model, self.context.now())
        elif stream.finish_reason and model in self._finished and not stream.caller.pin:
            self._finished[model] += 1

    def count_by_model(self) -> dict[str, PoisonCounts]:
        suspects = self._suspects.totals(self.context.now())
        streams = (
            self.registry.streams.get(name) for name, marks in self.replays.marks.items() if marks >= MARKS_FOR_TRIAL
        )
        # a search that still runs counts once, because most of its streams will pass
        suspects.update({stream.job.request.model for stream in streams if stream})
        self._finished = {model: self._finished.get(model, 0) for model in suspects}
        return {model: PoisonCounts(count, self._finished[model]) for model, count in suspects.items()}
