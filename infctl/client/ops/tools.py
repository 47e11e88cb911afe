"""`infctl tools`: reads the tool ledger, and records an operator's verdict on a call whose outcome is unknown."""

from collections.abc import Callable

from msgspec.structs import replace

from infctl.client.connect import actor
from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.uncertain_write import uncertain_write
from infctl.domain.errors import Conflict, NotFound, UsageError
from infctl.domain.tools.execution import State, resolve
from infctl.domain.tools.key import parse_key
from infctl.ports.store import Compare, Put, Store
from infctl.store.codec import BadRecord, encode
from infctl.store.keys import Keys
from infctl.store.records.tools import RECORD, ToolData, ToolEntry, calls_in, decode_data, decode_entry
from infctl.store.stamp import now_text


async def list_calls(store: Store, keys: Keys, on_unreadable: Callable[[str], None]) -> tuple[list[ToolEntry], int]:
    """Return all calls, newest first, and the revision. Raises StoreError."""
    listing = await store.range(keys.tool_calls, timeout=60.0)
    entries = []
    for call in calls_in(keys, listing.kvs):
        try:
            entries.append(decode_entry(*call))
        except BadRecord:
            on_unreadable(call[2].key)
    return sorted(entries, key=lambda entry: entry.record.created_at, reverse=True), listing.revision


async def find_call(store: Store, keys: Keys, name: str, principal: str) -> ToolEntry:
    """Find a call by its key, among those of `principal` if given. Raises UsageError, NotFound and StoreError."""
    if (key := parse_key(name.removeprefix("tool/"))) is None:
        raise UsageError(f"{name!r} is not the key of a tool call", hint="infctl tools ls")
    listing = await store.range(keys.tool_calls_of(key.request))
    calls = [call for call in calls_in(keys, listing.kvs) if call[0] == key and principal in ("", call[1])]
    if not calls:
        raise NotFound(f"{key} was never claimed, or its record has expired", hint="infctl tools ls")
    if len(calls) > 1:
        names = ", ".join(call[1] for call in calls)
        raise UsageError(f"{key} was claimed by several clients: {names}", reason="Ambiguous", hint="pass --client")
    return decode_entry(*calls[0])


async def read_data(store: Store, keys: Keys, entry: ToolEntry) -> ToolData:
    """Return a call's arguments and result. Raises StoreError and BadRecord."""
    kv = await store.get(keys.tool_data(entry.key, entry.principal))
    return decode_data(entry, kv)


def encode_resolved(entry: ToolEntry, outcome: State) -> bytes:
    """Return the call's record with the verdict. Raises Conflict if it is running or has an outcome."""
    execution = resolve(entry.record.execution, outcome, leased=bool(entry.lease))
    if execution is None:
        message = f"{entry.key} is {entry.state}; only an unknown outcome can be resolved"
        raise Conflict(message, hint=f"infctl tools show {entry.key}")
    return entry.stored.encode(replace(entry.record, execution=execution, updated_at=now_text(), resolved_by=actor()))


async def resolve_call(store: Store, keys: Keys, entry: ToolEntry, outcome: State, data: ToolData, reason: str) -> None:
    """Record the verdict, unless the call has changed since `entry` was read. Raises Conflict and StoreError."""
    record_key = keys.tool_call(entry.key, entry.principal) + RECORD
    hint = f"infctl tools show {entry.key}"
    event = operator_event("tool.resolved", f"tool/{entry.key}", reason, f"{entry.record.execution.name}: {outcome}")
    compare = Compare.unchanged(record_key, entry.stored.mod_revision)
    writes = [
        Put(record_key, encode_resolved(entry, outcome), keep_lease=True),
        Put(keys.tool_data(entry.key, entry.principal), encode(data), keep_lease=True),
    ]
    with uncertain_write(f"{entry.key} may have been resolved", hint):
        written = await audited_write(store, keys, [compare], writes, event)
    if not written:
        raise Conflict(f"{entry.key} changed meanwhile: nothing was written", reason="LostRace", hint=hint)
