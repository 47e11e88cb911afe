"""Gets the output of long answers into the KV store while they run. SGLang stores it only when a request ends.

A checkpoint is a slice that goes to the stream's own worker, which prefills the new output once more and stores it like
any prompt. Invariants: a launch has at most one in flight, and spends only a small share of its time on them.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from weakref import WeakKeyDictionary

import structlog

from infctl.domain.model import Endpoint, EndpointState, Role
from infctl.domain.routing.moves.checkpoints import Allowance, is_due
from infctl.domain.routing.moves.slices import MIN_SLICE_TOKENS, MOVE_ROUND_SECONDS
from infctl.domain.routing.pairs import Route
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.prefix_index import Replica
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.moves.preparation import has_only_ids
from infctl_daemon.gateway.scheduler.moves.slice_request import Slice, SliceSender
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.registry import StreamRegistry

log = structlog.get_logger()
TICK_SECONDS = 0.25  # a few tokens of each stream
TIMEOUT_SECONDS = 10.0  # twice the 5 s that a CPU needs for the shortest slice; so it is stuck in a queue


@dataclass(eq=False)
class OutputCheckpoints:
    """`on_freed` is called when a checkpoint has given up its place in the engine's queue."""

    context: GatewayContext
    table: RoutingTable
    registry: StreamRegistry
    sender: SliceSender
    on_freed: Callable[[], None]
    _stored: WeakKeyDictionary[Attempt, int] = field(default_factory=WeakKeyDictionary)  # tokens of its context
    _allowances: dict[str, Allowance] = field(default_factory=dict)  # by launch
    _in_flight: dict[str, tuple[Slice, float]] = field(default_factory=dict)  # by launch, with the time of its start

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            now = self.context.now()
            for launch, (_, sent_at) in list(self._in_flight.items()):
                if now - sent_at > TIMEOUT_SECONDS or self.table.record(launch) is None:
                    self._close(launch)
            self._allowances = {launch: left for launch, left in self._allowances.items() if self.table.record(launch)}
            for endpoint in self.table.endpoints():
                try:
                    if self._may_send(endpoint, now):
                        self._send_most_urgent(endpoint, now)
                except Exception:  # a checkpoint only saves time, and is not worth the gateway
                    log.exception("checkpoint.failed", launch=endpoint.launch)
                    self._allowances[endpoint.launch] = Allowance().spend(TIMEOUT_SECONDS, now)

    def _may_send(self, endpoint: Endpoint, now: float) -> bool:
        launch = endpoint.launch
        record = self.table.record(launch)
        if record is None or not (record.kv_identity and record.cuts_slices) or launch in self._in_flight:
            return False
        if endpoint.role is not Role.UNIFIED or endpoint.state is not EndpointState.READY:
            return False
        return self._allowances.get(launch, Allowance()).seconds_at(now) > 0

    def _count_stored(self, attempt: Attempt) -> int:
        return self._stored.get(attempt, attempt.stream.job.prompt_tokens + attempt.base)

    def _count_unstored(self, attempt: Attempt) -> int:
        return attempt.stream.job.prompt_tokens + len(attempt.stream.tokens) - self._count_stored(attempt)

    def _is_due(self, attempt: Attempt) -> bool:
        stream = attempt.stream
        if not is_due(stream.job.prompt_tokens, len(stream.tokens), self._count_unstored(attempt)):
            return False
        return stream.state.replayable and has_only_ids(stream) and self._has_room(attempt)

    def _find_replica(self, attempt: Attempt) -> Replica:
        routing = attempt.stream.placement.routing
        return self.table.prefixes[attempt.launch][(routing.replica if routing else None) or 0]

    def _has_room(self, attempt: Attempt) -> bool:
        """Return whether the attempt's replica can take a checkpoint now.

        A checkpoint needs a slot of its stream's own rank, and memory for a second copy of the output.
        """
        replica = self._find_replica(attempt)
        now = self.context.now()
        has_slot = replica.count_requests(now) < replica.endpoint.max_running
        return has_slot and not replica.backlog and replica.has_memory_for(len(attempt.stream.tokens), now)

    def _send_most_urgent(self, endpoint: Endpoint, now: float) -> None:
        due = filter(self._is_due, self.registry.attempts_on(endpoint.launch))
        if (attempt := max(due, key=self._count_unstored, default=None)) is None:
            return
        stream = attempt.stream
        replica = self._find_replica(attempt)
        rank = replica.number if len(self.table.prefixes[endpoint.launch]) > 1 else None
        rate = replica.rate_at(self._count_stored(attempt)) or replica.expected_rate
        max_prefill = max(MIN_SLICE_TOKENS, int(MOVE_ROUND_SECONDS * rate))
        on_end = partial(self._on_end, attempt)
        request = self.sender.send_checkpoint(stream, Route(endpoint), rank, max_prefill, on_end)
        self._in_flight[endpoint.launch] = request, now
        self.table.add_foreign(endpoint.launch, 1)

    def _on_end(self, attempt: Attempt, request: Slice) -> None:
        """Note a checkpoint as done, even if it failed.

        After a failure, the next checkpoint comes at its usual time and makes up for it.
        """
        self._close(attempt.launch)
        self._stored[attempt] = request.end

    def _close(self, launch: str) -> None:
        request, sent_at = self._in_flight.pop(launch)
        self.sender.close(request)
        now = self.context.now()
        gateways = 1 + self.table.cluster_load.peer_load.busy
        self._allowances[launch] = self._allowances.get(launch, Allowance()).spend((now - sent_at) * gateways, now)
        self.table.add_foreign(launch, -1)
        self.on_freed()
