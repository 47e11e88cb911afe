"""How much of the caches live conversations need, from the reports of all gateways."""

from collections.abc import Iterable
from dataclasses import dataclass

from infctl.domain.model import EndpointState, Role
from infctl.store.records.cluster import EndpointRecord
from infctl.view.state.snapshot import Snapshot


@dataclass(slots=True)
class ContextUse:
    """Live contexts have `tokens`, and the ready caches can keep `cache_tokens`. So many steps are `waiting`."""

    tokens: int = 0
    cache_tokens: int = 0
    waiting: int = 0

    @property
    def ratio(self) -> float | None:
        return round(self.tokens / self.cache_tokens, 3) if self.cache_tokens else None


def measure_contexts(snapshot: Snapshot, endpoints: Iterable[EndpointRecord]) -> ContextUse:
    """Each gateway knows the conversations of all, so their figures are not added."""
    use = ContextUse()
    for endpoint in endpoints:
        loads = [load for gateway in snapshot.gateways.values() if (load := gateway.launches.get(endpoint.launch))]
        use.tokens += max((load.context_tokens for load in loads), default=0)
        use.waiting += sum(load.waiting_for_turn for load in loads)
        if endpoint.state == EndpointState.READY and endpoint.role == Role.UNIFIED:
            use.cache_tokens += endpoint.total_cache_tokens
    return use


def measure_pool_contexts(snapshot: Snapshot, pool: str) -> ContextUse:
    return measure_contexts(snapshot, (endpoint for endpoint in snapshot.endpoints.values() if endpoint.pool == pool))
