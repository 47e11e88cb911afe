"""Adds, changes and revokes the API keys of a cluster. Each record is an entry of the keys file.

Invariants: a key's id comes from its secret alone, so a change keeps its streams and its fingerprint. A revoked secret
is never accepted again. Every change has an event.
"""

import json

from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.revocation import is_revoked, put_revocation
from infctl.config.security.api_keys import Entry
from infctl.config.security.api_keys_edit import change_entry
from infctl.domain.api_key import ID_LENGTH
from infctl.domain.errors import Conflict, NotFound
from infctl.ports.store import Compare, Delete, Put, Store
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord


def id_of(entry: Entry) -> str:
    return str(entry["sha256"][:ID_LENGTH])


class ClusterKeys:
    """The keys in etcd, which control hosts copy to their gateways. Methods raise StoreError."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._revisions: dict[str, int] = {}  # as last read, by etcd key

    async def read(self) -> dict[str, Entry]:
        """Return the entries by id."""
        kvs = (await self._store.range(self._keys.api_keys)).kvs
        self._revisions = {kv.key: kv.mod_revision for kv in kvs}
        return {kv.key.removeprefix(self._keys.api_keys): json.loads(kv.value) for kv in kvs}

    async def _put(self, entry: Entry, event: EventRecord) -> None:
        """Raises Conflict if the entry has changed since `read`."""
        key = self._keys.api_keys + id_of(entry)
        is_unchanged = Compare.unchanged(key, self._revisions.get(key, 0))
        if not await audited_write(
            self._store, self._keys, [is_unchanged], [Put(key, json.dumps(entry).encode())], event
        ):
            raise Conflict("someone else has just changed or revoked this key", hint="run the command again")

    async def _delete(self, key_id: str, revocation: Put, event: EventRecord) -> None:
        await audited_write(self._store, self._keys, [], [Delete(self._keys.api_keys + key_id), revocation], event)

    async def was_revoked(self, entry: Entry) -> bool:
        return await is_revoked(self._store, self._keys, self._keys.api_keys + id_of(entry))

    async def add(self, entry: Entry) -> None:
        """Idempotent. Raises Conflict if the secret has another entry, or was revoked."""
        key_id = id_of(entry)
        existing = (await self.read()).get(key_id)
        if existing == entry:
            return
        if existing is not None:
            hint = f"change its limits with infctl auth key set {key_id}"
            raise Conflict(f"this secret is already key {key_id} of {existing['name']}", hint=hint)
        if await self.was_revoked(entry):
            raise Conflict("this secret has been revoked", hint="generate a new key: leave out --from-file")
        await self._put(entry, _make_event("key.created", entry))

    async def change(self, name_or_id: str, changes: Entry) -> dict[str, str]:
        """Change one key, or all of a name. Return what changed in each, by id. Raises NotFound or Conflict."""
        entries = await self.read()
        ids = [name_or_id] if name_or_id in entries else [i for i in entries if entries[i]["name"] == name_or_id]
        if not ids:
            raise NotFound("no key has this name or id", hint="infctl auth key ls")  # it may be the secret itself
        summaries = {}
        for key_id in ids:
            old = entries[key_id]
            new = change_entry(old, changes)
            summaries[key_id] = _describe_change(old, new)
            if summaries[key_id]:
                await self._put(new, _make_event("key.changed", new, summaries[key_id]))
        return summaries

    async def revoke(self, key_id: str) -> None:
        """Raises NotFound."""
        if (entry := (await self.read()).get(key_id)) is None:
            raise NotFound("no key has this id", hint="ls shows the ids")  # it may be the secret itself
        revocation = put_revocation(self._keys, self._keys.api_keys + key_id, b"")
        await self._delete(key_id, revocation, _make_event("key.revoked", entry))


def _make_event(kind: str, entry: Entry, message: str = "") -> EventRecord:
    """Viewers read events, and with a key's id they could guess a weak secret."""
    return operator_event(kind, f"key/{entry['name']}", "", message)


def _describe_change(old: Entry, new: Entry) -> str:
    fields = [field for field in old | new if old.get(field) != new.get(field)]
    return ", ".join(f"{field} {_show(old.get(field))} -> {_show(new.get(field))}" for field in fields)


def _show(value: object) -> str:
    return "unset" if value is None else json.dumps(value, ensure_ascii=False)
