"""Reads a consistent snapshot of the cluster at one etcd revision."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from infctl.domain.errors import Compacted, NotFound, RequestStoreUnavailable, StoreDenied
from infctl.ports.store import Store
from infctl.store.codec import BadRecord
from infctl.store.keys import Keys
from infctl.store.stamp import now_ms
from infctl.view.documents.build import Doc
from infctl.view.documents.changes import NEEDS
from infctl.view.kinds import Kind, nearest
from infctl.view.state.reducer import change
from infctl.view.state.snapshot import Snapshot

# the prefixes that the dashboard and any `describe` page but a verdict's may need
EVERYTHING = (
    "nodes",
    "pools",
    "groups",
    "endpoints",
    "faults",
    "suspicions",
    "gateways",
    "streams",
    "intents",
    "events",
)
# gateways compact etcd every minute, so a slow read may lose its revision
_TRIES = 3


@dataclass(slots=True)
class _Filling:
    """A snapshot under construction, and the keys that did not decode."""

    snapshot: Snapshot
    bad: list[str] = field(default_factory=list)


async def read_snapshot(store: Store, keys: Keys, kinds: Iterable[Kind]) -> Snapshot:
    """Read the records that the documents of `kinds` need. Raises StoreError."""
    return await read_prefixes(store, keys, tuple(dict.fromkeys(prefix for kind in kinds for prefix in NEEDS[kind])))


async def read_prefixes(store: Store, keys: Keys, prefixes: tuple[str, ...]) -> Snapshot:
    """Read the records under these prefixes of `Keys`. Raises StoreError."""
    for _ in range(_TRIES - 1):
        try:
            return await _read(store, keys, prefixes)
        except Compacted:
            continue
    return await _read(store, keys, prefixes)


async def read_available(store: Store, keys: Keys, prefixes: tuple[str, ...]) -> Snapshot:
    """Like `read_prefixes`, but leave the streams out if their store is unavailable. Raises StoreError."""
    try:
        return await read_prefixes(store, keys, prefixes)
    except RequestStoreUnavailable as error:
        snapshot = await read_prefixes(store, keys, tuple(prefix for prefix in prefixes if prefix != "streams"))
        snapshot.streams_error = error.message
        return snapshot


async def _read(store: Store, keys: Keys, prefixes: tuple[str, ...]) -> Snapshot:
    revision = 0
    filling = _Filling(Snapshot())
    for prefix in prefixes:
        try:
            listing = await store.range(getattr(keys, prefix), revision=revision)
        except StoreDenied:
            if prefix == "verdicts" and revision:  # the first release's roles, with which no gateway writes any
                continue
            raise
        revision = revision or listing.revision
        for kv in listing.kvs:
            try:
                change(filling.snapshot, keys.parts(kv.key), kv.value, kv.mod_revision)
            except BadRecord:
                filling.bad.append(kv.key)
    filling.snapshot.revision = revision
    filling.snapshot.unreadable = tuple(filling.bad)
    _drop_expired(filling.snapshot)
    return filling.snapshot


def _drop_expired(snapshot: Snapshot) -> None:
    """Leave out the verdicts whose keys have outlasted them."""
    for verdicts in (snapshot.poison_requests, snapshot.load_limits):
        for name in [name for name, verdict in verdicts.items() if verdict.has_expired(now_ms())]:
            del verdicts[name]


def list_warnings(snapshot: Snapshot) -> list[str]:
    """Say what the snapshot lacks."""
    warnings = [unreadable_warning(key) for key in snapshot.unreadable]
    if snapshot.streams_error:
        warnings.append("warning: streams are left out, because the request store is unavailable; run infctl doctor")
    return warnings


def list_missing(snapshot: Snapshot) -> list[str]:
    """Say the same for the index of a bundle."""
    missing = [f"{key}: cannot be decoded" for key in snapshot.unreadable]
    if snapshot.streams_error:
        missing.append(f"streams: {snapshot.streams_error}")
    return missing


def unreadable_warning(key: str) -> str:
    """Describe a record that was skipped, and how to repair it if it is a spec."""
    match key.split("/")[-3:]:
        case ["groups" | "pools" as kind, name, "spec"]:
            repair = f"; infctl apply replaces it, infctl delete {kind[:-1]}/{name} removes it"
        case ["nodes", name, "spec"]:
            repair = f"; infctl cordon or uncordon node/{name} replaces it"
        case _:
            repair = ""
    return f"warning: skipped unreadable record {key}{repair}"


def pick(documents: list[Doc], kind: Kind, names: list[str]) -> tuple[list[Doc], NotFound | None]:
    """Select documents by name, in order (all if `names` is empty).

    The error for missing names is returned, not raised, so that the caller can still show those that exist.
    """
    if not names:
        return documents, None
    by_name = {str(d["metadata"]["name"]): d for d in documents}
    unique_names = list(dict.fromkeys(names))
    picked = [by_name[n] for n in unique_names if n in by_name]
    missing = [n for n in unique_names if n not in by_name]
    if not missing:
        return picked, None
    suggestion = nearest(missing[0], list(by_name))
    return picked, NotFound(
        "\n".join(f"{kind.value}/{name} not found" for name in missing),
        hint=f"did you mean {kind.value}/{suggestion}?" if suggestion else f"infctl get {kind.plural}",
    )


def combine_not_found(errors: Iterable[NotFound | None]) -> NotFound | None:
    """Combine the errors into one, with the hint of the first."""
    present = [error for error in errors if error is not None]
    if not present:
        return None
    return NotFound("\n".join(error.message for error in present), hint=present[0].hint)
