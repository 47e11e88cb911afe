"""The API keys of `infctl serve`. No agent runs there, so commands edit the gateway's keys file themselves.

Invariants: the file has only digests, and outlives a run. The keys `client` and `admin` come from SGLang's flags, and
last as long as their flag. From the first other key on, access is as in a cluster, until the user deletes a file.
"""

import asyncio
import contextlib
import fcntl
import hashlib
import json
import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from typing import override

from infctl.adapters.etcd_cluster import EmbeddedCluster
from infctl.client.local.plan import Layout
from infctl.client.ops.audited_write import audited_write
from infctl.client.ops.cluster_keys import ClusterKeys, id_of
from infctl.client.serve.instance import list_instances
from infctl.config.replace_file import replace_file
from infctl.config.security.api_keys import Entry, load_keys
from infctl.domain.errors import Conflict, UsageError
from infctl.ports.store import Put, Store
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord

KEY_FLAGS = {"client": "--api-key", "admin": "--admin-api-key"}  # by the key's name
_LOCK_SECONDS = 30.0  # longer than the holder waits for etcd
_REQUIRED_NOTE = "While this file exists, infctl serve requires an API key on this port, also without --api-key.\n"


def find_server(endpoints: Iterable[str]) -> Layout | None:
    """Return the folder of this user's `infctl serve` whose etcd is at one of `endpoints`."""
    for instance in list_instances():
        layout = instance.layout
        members = EmbeddedCluster(layout.etcd(1), 1, private=True).running.values()
        if layout.api_keys.exists() and any(member.endpoint in endpoints for member in members):
            return layout
    return None


def check_key_name(name: str) -> None:
    """Raise UsageError for the name of a flag's key, which the next start would delete."""
    if name in KEY_FLAGS:
        raise UsageError(f"under infctl serve, {name} is the key from {KEY_FLAGS[name]}", hint="choose another name")


class ServerKeys(ClusterKeys):
    """Use it within `lock`. Events and revocations are in etcd. Methods also raise ConfigError."""

    def __init__(self, store: Store, keys: Keys, layout: Layout) -> None:
        super().__init__(store, keys)
        self._layout = layout

    @contextlib.asynccontextmanager
    async def lock(self) -> AsyncIterator[None]:
        """Keep other commands from editing the file. Raises Conflict."""
        deadline = time.monotonic() + _LOCK_SECONDS
        with os.fdopen(os.open(self._layout.root / "keys.lock", os.O_RDWR | os.O_CREAT, 0o600)) as lock:
            while True:
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                if time.monotonic() > deadline:
                    raise Conflict("another infctl auth key command is running", hint="wait for it")
                await asyncio.sleep(0.05)
            yield

    @override
    async def read(self) -> dict[str, Entry]:
        parts = load_keys(self._layout.api_keys).keys if self._layout.api_keys.exists() else []
        entries = [part.entry() for part in parts if part.sha256]
        return {id_of(entry): entry for entry in entries}

    @override
    async def _put(self, entry: Entry, event: EventRecord) -> None:
        await audited_write(self._store, self._keys, [], [], event)
        self._replace(await self.read() | {id_of(entry): entry})

    @override
    async def _delete(self, key_id: str, revocation: Put, event: EventRecord) -> None:
        await audited_write(self._store, self._keys, [], [revocation], event)
        entries = await self.read()
        del entries[key_id]
        self._replace(entries)

    async def start(self, secrets: Mapping[str, str], warn: Callable[[str], None]) -> None:
        """Write the file for a new run, whose flags have these `secrets` by name. A key that stays keeps its limits."""
        before = await self.read()
        entries = {key_id: entry for key_id, entry in before.items() if entry["name"] not in KEY_FLAGS}
        names = {hashlib.sha256(os.fsencode(secret)).hexdigest(): name for name, secret in secrets.items()}
        for digest, name in names.items():
            entry: Entry = {"name": name, "sha256": digest} | ({"operator": True} if name == "admin" else {})
            key_id = id_of(entry)
            if key_id in entries:
                warn(f"{KEY_FLAGS[name]} is already the key of {entries[key_id]['name']} and has its rights")
            elif await self.was_revoked(entry):
                warn(f"{KEY_FLAGS[name]} has been revoked, and is not accepted; pass another")
            else:
                entries[key_id] = before[key_id] if before.get(key_id, {}).get("name") == name else entry
        # as in SGLang
        self._save(entries, anonymous="client" not in secrets, open_operator_routes="admin" not in secrets)
        (self._layout.root / "keys.json").unlink(missing_ok=True)  # 0.5.0's

    def _replace(self, entries: Mapping[str, Entry]) -> None:
        document = load_keys(self._layout.api_keys)
        self._save(entries, anonymous=document.anonymous, open_operator_routes=document.open_operator_routes)

    def _save(self, entries: Mapping[str, Entry], *, anonymous: bool, open_operator_routes: bool) -> None:
        if any(entry["name"] not in KEY_FLAGS for entry in entries.values()):
            replace_file(self._layout.key_required, _REQUIRED_NOTE)
        may_be_open = not self._layout.key_required.exists()
        document = {
            "anonymous": anonymous and may_be_open,
            "openOperatorRoutes": open_operator_routes and may_be_open,
            "keys": list(entries.values()),
        }
        replace_file(self._layout.api_keys, json.dumps(document, indent=1), mode=0o600)
