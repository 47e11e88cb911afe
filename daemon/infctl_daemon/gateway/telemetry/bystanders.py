"""Measures what a recovery costs its bystanders: the streams on its targets that did not move.

Invariants: nothing runs per token; a timer reads when some streams of each target had their last one. Each gateway
measures its own streams, and publishes its recoveries so that peers with nothing to move measure theirs too.
"""

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import islice

from infctl.domain.causes import Cause
from infctl.domain.routing.moves.slices import Source
from infctl.domain.routing.queues.peer_load import Recovery
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.moves.prefill_queue import PrefillQueue
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.telemetry.stream_metrics import StreamMetrics

SAMPLE_SECONDS = 0.05  # a pause reads up to this much too short: a twelfth of a recovery's round
MAX_SAMPLED = 16  # streams of a target; those of one scheduler get their tokens in the same step


@dataclass(eq=False)
class _Watch:
    """The attempts with tokens on one target. The recovery was last seen there at `active_at`."""

    active_at: float = 0.0
    bystanders: set[Attempt] = field(default_factory=set)
    moved: set[Attempt] = field(default_factory=set)

    def update(self, recovery: Recovery, attempts: set[Attempt]) -> list[str]:
        """Take the target's current attempts, and return the ids of the new bystanders."""
        self.bystanders &= attempts
        self.moved &= attempts
        new = []
        for attempt in attempts - self.bystanders - self.moved:
            if attempt.silent or attempt.launch != recovery.target:
                continue
            if _has_left(attempt.stream, recovery.origin):
                self.moved.add(attempt)
            else:
                self.bystanders.add(attempt)
                new.append(attempt.stream.id)
        return new

    def find_silence_start(self, now: float) -> float:
        """Return since when the bystander that has waited longest has had no token."""
        since = now
        for attempt in islice(self.bystanders, MAX_SAMPLED):
            if attempt.stream.fast_path is not None:
                attempt.stream.fast_path.sync()
            since = min(since, attempt.stream.last_token_at or now)
        return since


@dataclass(eq=False)
class BystanderMonitor:
    """Adds its measurements to the impact of each fault."""

    context: GatewayContext
    table: RoutingWatcher
    registry: StreamRegistry
    queue: PrefillQueue
    metrics: StreamMetrics
    _watches: dict[Recovery, _Watch] = field(default_factory=lambda: defaultdict(_Watch))

    async def run(self) -> None:
        while True:
            before = self.context.now()
            await asyncio.sleep(SAMPLE_SECONDS)
            self._sample(self.context.now() - before)

    def _sample(self, elapsed: float) -> None:
        now = self.context.now()
        own = self._find_recoveries()
        self._publish(own)
        for recovery in own | self.table.cluster_load.peer_load.recoveries:
            self._watches[recovery].active_at = now
        timed: set[str] = set()  # a fault's targets are slowed at the same time
        for recovery, watch in list(self._watches.items()):
            new = watch.update(recovery, set(self.registry.attempts_on(recovery.target)))
            silent_since = watch.find_silence_start(now)
            # The last pause outlasts the recovery: an engine finishes the step of a slice that was aborted.
            if silent_since > watch.active_at:
                del self._watches[recovery]
            elif watch.bystanders:
                seconds = 0.0 if recovery.origin in timed else elapsed
                timed.add(recovery.origin)
                self.metrics.impacts.slowed(recovery.origin, recovery.cause, new, now - silent_since, seconds)

    def _find_recoveries(self) -> set[Recovery]:
        found: set[tuple[str, str, str]] = {
            (preparation.move.origin, Cause.HANG.value, preparation.route.decoder.launch)
            for preparation in self.queue.preparations.values()
            if preparation.move.source is Source.STALLED
        }
        for stream_id, origin, cause in self.metrics.list_recovering():
            stream = self.registry.streams.get(stream_id)
            if stream is not None and (work := stream.preparation or stream.attempt) is not None:
                found.add((origin, cause, work.launches[0]))
        return {Recovery(*row) for row in found}

    def _publish(self, recoveries: set[Recovery]) -> None:
        """Leave out takeovers, because a lost gateway's fault has no name that peers share."""
        shared = sorted(recovery for recovery in recoveries if recovery.origin)
        if shared != self.context.recoveries:
            self.context.recoveries = shared
            self.table.publish_soon()


def _has_left(stream: Stream, origin: str) -> bool:
    if not origin:
        return stream.state.epoch.term > 1
    return any(
        attempt.launch == origin or (attempt.transfer is not None and attempt.transfer.source == origin)
        for attempt in list(stream.history.attempts)[:-1]
    )
