"""Reads what the disruption rules need, for the daemons and for the plan that the CLI prints.

Invariant: a permit ends with the operation that took it, released or not.
"""

import contextlib
from collections.abc import Iterable, Set
from dataclasses import dataclass, field

from infctl.domain.engine.embedding import group_role
from infctl.domain.operations.disruption import DisruptionBlock, judge
from infctl.domain.operations.intents import CLOSED
from infctl.ports.store import Compare, Get, KeyValue, Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, GroupSpec, PoolSpec
from infctl.store.records.intents import Disruption, Disruptions, Intent, IntentStatus


@dataclass(slots=True)
class Permits:
    """The permits that count and the operations that hold them, by group.

    A write that drops the other permits needs `compares`, which fail if one of their nodes has come back.
    """

    valid: dict[str, Disruption] = field(default_factory=dict)
    holders: dict[str, str] = field(default_factory=dict)
    compares: list[Compare] = field(default_factory=list)


async def check_permits(store: Store, keys: Keys, record: Disruptions) -> Permits:
    """Find the permits whose group a live daemon is still draining or restarting. Raises StoreError."""
    permits = Permits()
    for group, permit in record.groups.items():
        lease_key = keys.node_lease(permit.node)
        reads = [
            Get(lease_key),
            Get(keys.group_spec(group)),
            Get(keys.intent(permit.intent)),
            Get(keys.intent_status(permit.intent, permit.node)),
        ]
        lease, spec, intent, status = (await store.txn([], reads)).gets
        if not lease:
            permits.compares.append(Compare.absent(lease_key))
        if not (lease and spec and intent and status):
            continue
        try:
            is_owner = decode(GroupSpec, spec[0].value).node == permit.node
            if not is_owner or not _is_working_on(decode(IntentStatus, status[0].value), group):
                continue
            permits.holders[group] = _describe(decode(Intent, intent[0].value))
        except BadRecord:  # unknown is not ended (R5)
            permits.holders[group] = f"intent {permit.intent}"
        permits.valid[group] = permit
    return permits


def decode_endpoints(kvs: Iterable[KeyValue]) -> list[EndpointRecord]:
    """Leave out those that cannot be decoded, which get no requests."""
    endpoints = []
    for kv in kvs:
        with contextlib.suppress(BadRecord):
            endpoints.append(decode(EndpointRecord, kv.value))
    return endpoints


async def find_blocks(store: Store, keys: Keys, launches: Set[str], *, below_min: bool) -> dict[str, DisruptionBlock]:
    """Return what keeps these launches from all being stopped, by group. Raises StoreError or BadRecord.

    They take turns within the disruption budget, so only the permits of other groups block them.
    """
    endpoints = decode_endpoints((await store.range(keys.endpoints)).kvs)
    groups = {endpoint.group for endpoint in endpoints if endpoint.launch in launches}
    ready = [endpoint for endpoint in endpoints if endpoint.state == "ready"]
    leaving = [endpoint for endpoint in ready if endpoint.group in groups]
    blocks = {}
    for name in sorted({endpoint.pool for endpoint in leaving}):
        spec, disruptions = (await store.txn([], [Get(keys.pool_spec(name)), Get(keys.disruption(name))])).gets
        if not spec:  # a deleted pool has no rules
            continue
        pool = decode(PoolSpec, spec[0].value)
        permits = Permits()
        if disruptions:
            permits = await check_permits(store, keys, decode(Disruptions, disruptions[0].value))
        staying = [endpoint for endpoint in ready if endpoint.pool == name and endpoint.group not in groups]
        roles = {endpoint.group: group_role(endpoint.role) for endpoint in leaving if endpoint.pool == name}
        for group, role in roles.items():
            block = judge(
                group,
                pool=name,
                min_ready=pool.min_ready,
                budget=pool.disruptions,
                ready={group, *(endpoint.group for endpoint in staying if group_role(endpoint.role) == role)},
                disrupted=permits.valid.keys() - groups,
                holders=permits.holders,
                below_min=below_min,
            )
            if block is not None:
                blocks[group] = block
    return blocks


def _is_working_on(status: IntentStatus, group: str) -> bool:
    if status.state in CLOSED:
        return False
    # the first report of progress may come after the permit
    return not status.groups or any(drain.group == group and not drain.outcome for drain in status.groups)


def _describe(intent: Intent) -> str:
    return f"{intent.kind} of {intent.target} by {intent.actor}, intent {intent.intent}"
