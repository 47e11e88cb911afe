"""Keeps the cluster's revocations on every host, and revokes again what a restore has brought back (ADR 45).

An entry is `TIME-FINGERPRINT-SIGNATURE`. Invariants: only holders of the CA's key can sign, so a worker can repeat a
revocation but not make one; all hosts keep the same latest entries, so their lists come to agree.
"""

import contextlib
import hmac
import itertools
import json
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path

from msgspec.structs import replace

from infctl.client.hosts.registry import Access, Registry
from infctl.client.hosts.state import FOLDER, REVOCATIONS_FILE, Request, digest_of
from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.revocation import fingerprint
from infctl.config.replace_file import replace_file
from infctl.ports.store import Compare, Delete, Op, Put
from infctl.store.codec import Record, decode_stored, encode
from infctl.store.keys import Keys
from infctl.store.records.access import Identity

MAX_ENTRIES = 10_000  # 770 kB, which each worker fetches after each revocation
_BATCH = 100  # entries that fit into a request to a control host, and into a transaction of etcd
_ENTRY = re.compile(r"\d{10}-[0-9a-f]{32}-[0-9a-f]{32}")


def _read_text(folder: Path) -> str:
    with contextlib.suppress(FileNotFoundError):
        return (folder / REVOCATIONS_FILE).read_text(errors="replace")
    return ""


def _read(folder: Path) -> set[str]:
    return set(_ENTRY.findall(_read_text(folder)))


def _keep_latest(entries: Iterable[str]) -> set[str]:
    return set(sorted(entries)[-MAX_ENTRIES:])


def _save(entries: set[str], folder: Path) -> None:
    text = "".join(f"{entry}\n" for entry in sorted(entries))
    if text != _read_text(folder):
        folder.mkdir(mode=0o700, exist_ok=True)
        replace_file(folder / REVOCATIONS_FILE, text, mode=0o600)


def _sign(revocations: Iterable[str]) -> set[str]:
    secret = (FOLDER / "ca.key").read_bytes().strip()
    return {f"{name}-{hmac.digest(secret, name.encode(), 'sha256')[:16].hex()}" for name in revocations}


def _strip_signature(entry: str) -> str:
    return entry.rpartition("-")[0]


def _keep_signed(entries: set[str]) -> set[str]:
    return entries & _sign(map(_strip_signature, entries))


def read_digest() -> str:
    return digest_of(_read_text(FOLDER))


def import_from(folder: Path) -> None:
    """Add a backup's list to that of this control host. Raises ConfigError or OSError."""
    _save(_keep_latest(_keep_signed(_read(FOLDER) | _read(folder))), FOLDER)


def list_revoked(keys: Keys, records: Mapping[str, bytes]) -> list[str]:
    """Return the keys of those records that this host knows to be revoked."""
    revoked = {entry.split("-")[1] for entry in _read(FOLDER)}
    return [key for key, value in records.items() if fingerprint(keys, key, value) in revoked]


def drop_revoked(keys: Keys, records: Access) -> Access:
    revoked = set(list_revoked(keys, {key: value.encode() for key, value in records.items()}))
    return {key: value for key, value in records.items() if key not in revoked}


async def enforce(registry: Registry, backup_folder: Path) -> None:
    """Merge this control host's list with etcd's, and revoke what it names. Raises InfctlError or OSError."""
    keys = registry.keys
    listing = await registry.store.range(keys.revocations, keys_only=True)
    stored = _sign(kv.key.removeprefix(keys.revocations) for kv in listing.kvs)
    entries = _keep_latest(stored | _keep_signed(_read(FOLDER) - stored))
    _save(entries, FOLDER)
    await _store(registry, added=entries - stored, removed=stored - entries)
    records = {key: value.encode() for key, value in (await registry.export_access()).items()}
    for key in list_revoked(keys, records):
        await _revoke_again(registry, key, records[key])
    backup_folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    _save(entries, backup_folder)


async def _store(registry: Registry, *, added: Iterable[str], removed: Iterable[str] = ()) -> None:
    prefix = registry.keys.revocations
    writes: list[Op] = [Put(prefix + _strip_signature(entry), encode(Record())) for entry in added]
    writes += [Delete(prefix + _strip_signature(entry)) for entry in removed]
    for batch in itertools.batched(writes, _BATCH, strict=False):
        await registry.store.txn([], batch)


async def _revoke_again(registry: Registry, key: str, value: bytes) -> None:
    """`Registry.reconcile` finishes the removal of a host or a person."""
    keys = registry.keys
    kv = await registry.store.get(key)
    if kv is None or fingerprint(keys, key, kv.value) != fingerprint(keys, key, value):
        return
    write: Op = Delete(key)
    subject = key.replace(keys.join_tokens, "token/")
    if key.startswith(keys.api_keys):  # not by its id, which would help a viewer to guess a weak secret
        subject = f"key/{json.loads(kv.value)['name']}"
    if key.startswith(keys.identities):
        stored = decode_stored(Identity, kv.value)
        if stored.record.is_removed:
            return
        write = Put(key, stored.encode(replace(stored.record, is_removed=True)))
        subject = stored.record.subject
    event = operator_event("access.revoked", subject, "a restore had brought it back")
    await audited_write(registry.store, keys, [Compare.unchanged(key, kv.mod_revision)], [write], event)


async def answer(registry: Registry, request: Request) -> list[str] | None:
    """Take the entries that a host offers, and return our list if it has another. Raises InfctlError or OSError."""
    if request.revocations:
        await _store(registry, added=_keep_signed(set(request.revocations)))
    return None if request.revocations_digest in ("", read_digest()) else sorted(_read(FOLDER))


async def exchange(received: list[str], offer: Callable[[list[str]], Awaitable[object]]) -> None:
    """On a worker, keep a control host's list, and offer what it lacks. Raises InfctlError or OSError."""
    entries = _keep_latest(_read(FOLDER).union(received))
    for batch in itertools.batched(sorted(entries.difference(received)), _BATCH, strict=False):
        await offer(list(batch))
    _save(entries, FOLDER)
