"""Measures the policy's service level objectives from the fault impact that gateways record."""

from dataclasses import dataclass

from infctl.client.ops.policy import read_policy
from infctl.client.state.read import read_prefixes
from infctl.domain.operations.slo import FaultImpact, ObjectiveResult, measure, merge_impacts
from infctl.ports.store import Store
from infctl.store.fault_impact import impact_of
from infctl.store.keys import Keys
from infctl.store.stamp import ms_of, now_ms


@dataclass(frozen=True, slots=True)
class SloMeasurement:
    """There is no data before `since_ms`, and none at all if it is None. `damages` is newest first."""

    standings: list[ObjectiveResult]
    damages: list[FaultImpact]
    since_ms: float | None
    now_ms: float
    revision: int


async def read_slo(store: Store, keys: Keys, *, since_ms: float = 0.0) -> SloMeasurement:
    """Measure the faults since `since_ms`. Raises StoreError or BadRecord."""
    policy = (await read_policy(store, keys)).policy
    snapshot = await read_prefixes(store, keys, ("gateways", "events"))
    now = now_ms()
    impacts = merge_impacts(impact for event in snapshot.events.values() if (impact := impact_of(event)) is not None)
    # data starts at the earliest recorded fault or the earliest start of a running gateway
    start_times = [impact.at_ms for impact in impacts]
    start_times += [ms_of(gateway.started_at) for gateway in snapshot.gateways.values() if gateway.started_at]
    recent_impacts = [impact for impact in impacts if impact.at_ms >= since_ms]
    since = max(since_ms, min(start_times)) if start_times else None
    return SloMeasurement(
        measure(policy.slo.objectives(), recent_impacts, now), recent_impacts, since, now, snapshot.revision
    )
