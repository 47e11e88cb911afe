"""API keys that live in the cluster. Each record is an entry of the keys file, which the control hosts write."""

import json
from typing import Any

from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.revocation import put_revocation
from infctl.config.security.api_keys import read_keys
from infctl.domain.api_key import ID_LENGTH
from infctl.domain.errors import NotFound
from infctl.ports.store import Delete, Put, Store
from infctl.store.keys import Keys


async def store_key(store: Store, keys: Keys, entry: dict[str, Any]) -> None:
    """Raises ConfigError for an entry that gateways would refuse."""
    read_keys(json.dumps({"keys": [entry]}), "the new key")
    key_id = entry["sha256"][:ID_LENGTH]
    event = operator_event("key.created", f"key/{key_id}", "", message=entry["name"])
    await audited_write(store, keys, [], [Put(keys.api_keys + key_id, json.dumps(entry).encode())], event)


async def list_entries(store: Store, prefix: str) -> list[dict[str, Any]]:
    """Return API keys or tokens, each with its `id`."""
    return [{"id": kv.key.removeprefix(prefix), **json.loads(kv.value)} for kv in (await store.range(prefix)).kvs]


async def revoke(store: Store, keys: Keys, kind: str, entry_id: str) -> None:
    """`kind` is "key" or "token". Raises NotFound."""
    key = (keys.api_keys if kind == "key" else keys.join_tokens) + entry_id
    if (kv := await store.get(key)) is None:
        raise NotFound(f"no {kind} has this id", hint="ls shows the ids")  # it may be the secret itself
    event = operator_event(f"{kind}.revoked", f"{kind}/{entry_id}", "")
    await audited_write(store, keys, [], [Delete(key), put_revocation(keys, key, kv.value)], event)
