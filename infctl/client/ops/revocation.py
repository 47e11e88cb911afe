"""Records that an API key, a token, a host or a person was revoked, so that no restore brings it back (ADR 45).

Invariant: a fingerprint names one credential and reveals nothing of it. Whoever joins again gets another.
"""

import time
from hashlib import sha256

from infctl.ports.store import Put, Store
from infctl.store.codec import Record, decode, encode
from infctl.store.keys import Keys
from infctl.store.records.access import Identity


def fingerprint(keys: Keys, key: str, value: bytes) -> str:
    """`key` and `value` are the credential's record. The key of an API key or a token comes from its secret."""
    if key.startswith(keys.identities):
        identity = decode(Identity, value)
        key += f" {identity.digest} {identity.incarnation}"
    return sha256(key.encode()).hexdigest()[:32]


async def is_revoked(store: Store, keys: Keys, key: str) -> bool:
    """`key` is that of an API key's record. Raises StoreError."""
    suffix = f"-{fingerprint(keys, key, b'')}"
    return any(kv.key.endswith(suffix) for kv in (await store.range(keys.revocations, keys_only=True)).kvs)


def put_revocation(keys: Keys, key: str, value: bytes) -> Put:
    """Return the write that belongs in the transaction which revokes this record."""
    return Put(f"{keys.revocations}{int(time.time()):010d}-{fingerprint(keys, key, value)}", encode(Record()))
