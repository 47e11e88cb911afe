"""Tells whether a worker can start another request now. The rules are in `domain.routing.queues.slots`."""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable

from infctl.domain.model import Endpoint, Role
from infctl.domain.routing.queues.admission import RANK, REPLAY_RANK, Priority
from infctl.domain.routing.queues.peer_load import share
from infctl.domain.routing.queues.slots import Demand, count_slots, share_slots
from infctl.domain.routing.selection import IsBusy, NoRoute
from infctl.domain.routing.tenant import Tenant
from infctl_daemon.gateway.routing.watcher import RoutingWatcher

REPORT_SECONDS = 0.3  # for gateways to hear of each other's bursts
BURST_GAP_SECONDS = 5.0  # within its even share for this long, a gateway's burst is over


class Slots:
    def __init__(self, table: RoutingWatcher) -> None:
        self._table = table
        self._streams: dict[str, Counter[Tenant]] = defaultdict(Counter)  # by model
        self._awaiting_reports: set[str] = set()  # models
        self._beyond_share_at: dict[str, float] = {}  # by model
        self.on_reports_due: Callable[[], None] = lambda: None

    def count_streams(self, model: str, tenant: Tenant, change: int) -> None:
        """Count running and waiting streams, by which gateways share a pool."""
        streams = self._streams[model]
        streams[tenant] += change
        if not streams[tenant]:
            del streams[tenant]
        if not streams:
            del self._streams[model]

    def has_streams(self, model: str, tenant: Tenant) -> bool:
        return tenant in self._streams.get(model, ())

    def demands(self) -> dict[str, list[Demand]]:
        return {model: self._demand(model) for model in self._streams}

    def _demand(self, model: str) -> list[Demand]:
        by_rank: dict[int, Demand] = {}
        for tenant, streams in self._streams.get(model, Counter()).items():
            demand = by_rank.get(tenant.priority, Demand(tenant.priority, 0, 0.0))
            by_rank[tenant.priority] = Demand(tenant.priority, demand.streams + streams, demand.weight + tenant.weight)
        return list(by_rank.values())

    def busy_check(self, model: str, priority: int) -> IsBusy:
        """Return the check for a request of this priority. It is valid until the load changes.

        Peers' reports are up to two seconds old. Trusting a worker that looks free, all gateways would fill it with the
        same burst. Avoiding one that looks full, a gateway would starve while a busy peer takes every slot that frees.
        """
        table = self._table
        mean = table.mean_streams[model]
        peers = table.cluster_load.peer_load
        counts: tuple[int, int] | None = None  # worked out only if needed, since it looks at the whole pool
        own_share: int | None = None
        may_delay = peers.gateways > 1 and priority > RANK[Priority.INTERACTIVE]

        def is_busy(endpoint: Endpoint) -> bool:
            nonlocal counts, own_share
            launch = endpoint.launch
            own_load = table.load.get(launch, 0)
            if table.cluster_load.is_at_crash_limit(endpoint, own_load):
                return True
            free = count_slots(endpoint, mean) - own_load
            if priority == REPLAY_RANK:  # the prefill queue paces them
                return free <= 0
            if free <= 0 or table.silent.get(launch, 0) >= endpoint.queue:
                return True
            if all(replica.is_backlogged(1 + peers.busy) for replica in table.prefixes[launch]):
                return True
            looks_free = peers.load.get(launch, 0) < free
            if looks_free and not (may_delay and own_load >= share(endpoint.max_running, peers.gateways)):
                return False
            counts = counts or self._count_pool(model)
            slots, in_use = counts
            if may_delay and in_use >= share(slots, peers.gateways) and self._await_reports(model):
                return True
            if looks_free:
                return False
            # Within its share a gateway queues in the engine. Its peers see that, and leave it the slot.
            if own_share is None:
                own_share = share_slots(slots, priority, self._demand(model), peers.demands.get(model, ()))
            return in_use >= own_share

        return is_busy

    def _await_reports(self, model: str) -> bool:
        """Note that a request would exceed our even share of the pool, and return whether it must wait.

        A burst usually reaches all gateways at once. Without an exchange of reports, each would fill the pool.
        """
        loop = asyncio.get_running_loop()
        if loop.time() - self._beyond_share_at.get(model, -math.inf) > BURST_GAP_SECONDS:
            self._awaiting_reports.add(model)
            self._table.publish_soon()
            loop.call_later(REPORT_SECONDS, self._end_wait, model)
        self._beyond_share_at[model] = loop.time()
        return model in self._awaiting_reports

    def _end_wait(self, model: str) -> None:
        self._awaiting_reports.discard(model)
        self.on_reports_due()

    def _count_pool(self, model: str) -> tuple[int, int]:
        """Return the model's slots, and how many of them this gateway uses."""
        table = self._table
        serving = table.candidates().serving(model)
        if isinstance(serving, NoRoute):
            return 0, 0
        decoders = [endpoint for endpoint in serving if endpoint.role is not Role.PREFILL]
        slots = sum(count_slots(endpoint, table.mean_streams[model]) for endpoint in decoders)
        return slots, sum(table.load.get(endpoint.launch, 0) for endpoint in decoders)
