"""Records when etcd was last found to have lost history, so that the tool ledger knows what it may lack (ADR 45).

Invariant: the time is later than every write that the process which recorded it knows to be lost.
"""

from infctl.ports.store import Store
from infctl.store.codec import Record, encode, try_decode
from infctl.store.keys import Keys
from infctl.store.stamp import now_ms


class LostHistory(Record, frozen=True, kw_only=True):
    """`format/lost-history`. `at_ms` is in epoch milliseconds."""

    at_ms: float


async def record_loss(store: Store, keys: Keys, intact_at_ms: float) -> None:
    """Record a loss that came after `intact_at_ms`, unless another process has done so. Raises StoreError."""
    kv = await store.get(keys.lost_history)
    known = try_decode(LostHistory, kv.value) if kv else None
    if known is None or known.at_ms <= intact_at_ms:
        await store.put(keys.lost_history, encode(LostHistory(at_ms=now_ms())))
