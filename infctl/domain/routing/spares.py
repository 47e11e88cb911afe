"""Decides which warm spares stand by. Each gateway does so from its own table, without waiting for the controller.

Invariant: a spare serves exactly while its role lacks a ready replica that no earlier spare, by name, makes up for.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from infctl.domain.model import Endpoint, EndpointState
from infctl.domain.routing.pairs import complete


class Spares(NamedTuple):
    """The `groups` that stand by while `desired` other replicas of their role are ready."""

    desired: int
    groups: frozenset[str]


def with_standby(endpoints: list[Endpoint], pools: Mapping[str, Mapping[str, Spares]]) -> list[Endpoint]:
    """Mark the spares that are not needed. `pools` holds them by pool and role. Hand-written groups are no replicas."""
    if not pools:
        return endpoints
    serving: Counter[tuple[str, str]] = Counter()
    spares: list[tuple[Endpoint, int]] = []
    for endpoint in complete(e for e in endpoints if e.state is EndpointState.READY):
        role = pools.get(endpoint.pool, {}).get(endpoint.role)
        if role is not None and endpoint.group in role.groups:
            spares.append((endpoint, role.desired))
        elif endpoint.template_hash:
            serving[endpoint.pool, endpoint.role] += 1
    standby = set()
    for endpoint, desired in sorted(spares, key=lambda spare: spare[0].group):
        serving[endpoint.pool, endpoint.role] += 1
        if serving[endpoint.pool, endpoint.role] > desired:
            standby.add(endpoint.group)
    return [replace(e, standby=True) if e.group in standby else e for e in endpoints]
