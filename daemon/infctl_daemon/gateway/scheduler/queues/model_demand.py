"""Counts clients' requests by model, so that the controller can wake a pool or let it sleep (ADR 34)."""

import math
from collections import Counter
from dataclasses import dataclass, field

from infctl.domain.operations.planner.cluster import ModelUse
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.queues.admission import Admission
from infctl_daemon.gateway.scheduler.queues.launch_watch import LaunchWatch
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

# A request that could not wait still counts for this long, so that its retry finds the pool awake. Even the controller
# of a large cluster plans once in this time.
WANTED_SECONDS = 6.0


@dataclass(slots=True)
class _Counts:
    open: int = 0
    used_at: float = -math.inf
    gave_up_at: float = -math.inf
    finishing: list[Stream] | None = None  # the streams that ran when its pool began to give way


@dataclass(eq=False)
class ModelDemand:
    context: GatewayContext
    table: RoutingWatcher
    launches: LaunchWatch
    registry: StreamRegistry
    admission: Admission
    _counts: dict[str, _Counts] = field(default_factory=dict)

    def begin(self, model: str) -> bool:
        """Count a request, which `end` must then follow. Return False if the model never sleeps."""
        if not self._may_sleep(model):
            return False
        self._counts.setdefault(model, _Counts()).open += 1
        return True

    def end(self, model: str) -> None:
        counts = self._counts[model]
        counts.open -= 1
        counts.used_at = self.context.now()
        if self.launches.is_giving_way(model):
            self.publish(model)

    def delays_turn(self, model: str, max_tokens: int) -> bool:
        """Check whether a new request would outlast the answers that its pool finishes before it gives way.

        `max_tokens` is 0 if it has no limit. It then counts as an average one, so another pool waits for at most two
        answers: those that start now extend nothing.
        """
        if not (self.launches.is_giving_way(model) and self.launches.has_worker(model)):
            return False
        at_peers = self.table.cluster_load.peer_load.tokens_left.get(model, 0)
        expected_tokens = max_tokens or self.table.mean_streams[model].tokens
        return expected_tokens >= max(at_peers, self._count_tokens_left(model))

    def _count_tokens_left(self, model: str) -> int:
        counts = self._counts[model]
        streams = counts.finishing
        is_giving_way = self.launches.is_giving_way(model)
        if streams is None or not is_giving_way:
            streams = [stream for stream in self.registry.streams.values() if stream.job.request.model == model]
        counts.finishing = streams if is_giving_way else None
        running = (stream for stream in streams if not stream.ended.is_set())
        return max((stream.job.sampling.max_new - len(stream.tokens) for stream in running), default=0)

    def gave_up(self, model: str) -> None:
        if model in self._counts:
            self._counts[model].gave_up_at = self.context.now()

    def publish(self, model: str) -> None:
        if model in self._counts:
            self.table.publish_soon()

    def report(self) -> dict[str, ModelUse]:
        models = list(filter(self._may_sleep, self.table.models()))
        self._counts = {model: counts for model, counts in self._counts.items() if counts.open or model in models}
        if not models:
            return {}
        streams = Counter(stream.job.request.model for stream in self.registry.streams.values())
        return {
            model: self._measure(model, streams[model]) for model in models if streams[model] or model in self._counts
        }

    def _may_sleep(self, model: str) -> bool:
        return any(pool.may_sleep for pool in self.table.pools_of(model))

    def _measure(self, model: str, streams: int) -> ModelUse:
        """Count the model's running and waiting requests.

        A request may have no stream yet, and a stream may outlast its request.
        """
        now = self.context.now()
        counts = self._counts.setdefault(model, _Counts())
        queue = self.admission.awaiting_launch.get(model)
        waiting = queue.queued if queue is not None else 0
        running = max(counts.open - waiting, streams)
        if running or waiting:
            counts.used_at = now
        if not self.launches.has_worker(model):
            stranded = (stream for stream in self.registry.streams.values() if stream.attempt is None)
            waiting += sum(stream.job.request.model == model for stream in stranded)
            waiting += now - counts.gave_up_at < WANTED_SECONDS
        return ModelUse(running, waiting, round(now - counts.used_at, 1), self._count_tokens_left(model))
