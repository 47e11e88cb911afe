"""Measures the policy's service level objectives from the fault impact that gateways record."""

from __future__ import annotations

from dataclasses import dataclass

from infctl.client.ops.policy import read_policy
from infctl.client.state.read import read_prefixes
from infctl.domain.operations.slo import FaultImpact, ObjectiveResult, measure, merged
from infctl.ports.store import Store
from infctl.store.fault_impact import damage_of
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
    every = merged(found for event in snapshot.events.values() if (found := damage_of(event)) is not None)
    # data starts at the earliest recorded fault or the earliest start of a running gateway
    known = [damage.at_ms for damage in every]
    known += [ms_of(one.started_at) for one in snapshot.gateways.values() if one.started_at]
    damages = [damage for damage in every if damage.at_ms >= since_ms]
    since = max(since_ms, min(known)) if known else None
    return SloMeasurement(measure(policy.slo.objectives(), damages, now), damages, since, now, snapshot.revision)
