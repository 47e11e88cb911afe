"""Writes an operator's change and its event in one transaction, so that the audit log misses none."""

from collections.abc import Sequence

from infctl.client.connect import actor
from infctl.client.ops.intents import AUDIT_TTL_SECONDS
from infctl.ports.store import Compare, Op, Put, Store
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord
from infctl.store.stamp import event_id, now_text


def operator_event(kind: str, subject: str, reason: str, message: str = "") -> EventRecord:
    return EventRecord(at=now_text(), kind=kind, subject=subject, actor=actor(), reason=reason, message=message)


async def audited_write(
    store: Store, keys: Keys, compares: Sequence[Compare], ops: Sequence[Op], event: EventRecord
) -> bool:
    """Return False, with nothing written, if a comparison fails. Raises StoreError."""
    lease = (await store.grant(AUDIT_TTL_SECONDS)).id
    txn = await store.txn(compares, [*ops, Put(keys.event(event_id()), encode(event), lease)])
    if not txn.succeeded:
        await store.revoke(lease)
    return txn.succeeded
