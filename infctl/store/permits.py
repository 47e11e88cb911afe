"""Decides which disruption permits count: a permit ends with the operation that took it, released or not."""

from dataclasses import dataclass, field

from infctl.domain.operations.intents import CLOSED
from infctl.ports.store import Compare, Get, Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec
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


def _is_working_on(status: IntentStatus, group: str) -> bool:
    if status.state in CLOSED:
        return False
    # the first report of progress may come after the permit
    return not status.groups or any(drain.group == group and not drain.outcome for drain in status.groups)


def _describe(intent: Intent) -> str:
    return f"{intent.kind} of {intent.target} by {intent.actor}, intent {intent.intent}"
