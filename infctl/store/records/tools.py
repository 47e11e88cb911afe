"""The records of the tool ledger, and how to read them."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from infctl.domain.tools.execution import Execution, State
from infctl.domain.tools.key import ToolKey, parse_key
from infctl.ports.store import KeyValue
from infctl.store.codec import Record, Stored, decode, decode_stored
from infctl.store.keys import Keys

# the keys under `Keys.tool_call`
RECORD = "record"
LEASE = "lease"


class ToolRecord(Record, frozen=True, kw_only=True):
    """`…/record`: one tool call. While its executor is alive, `…/lease` exists beside it."""

    execution: Execution
    lease_seconds: float
    created_at: str
    updated_at: str
    resolved_by: str = ""


class ToolRun(Record, frozen=True, kw_only=True):
    """`tools/runs/<principal>/<ending>`: of the requests whose ids end alike, the one whose calls may be claimed."""

    request: str


class ToolData(Record, frozen=True, kw_only=True):
    """`tool-data/…`: what only the call's principal and operators may read. `arguments` is JSON, and may be cut."""

    arguments: str = ""
    result: Any = None
    result_omitted: bool = False
    error: str = ""


@dataclass(frozen=True, slots=True)
class ToolEntry:
    """`lease` is the id of the executor's lease, or 0."""

    key: ToolKey
    principal: str
    stored: Stored[ToolRecord]
    lease: int

    @property
    def record(self) -> ToolRecord:
        return self.stored.record

    @property
    def state(self) -> State:
        return self.record.execution.current_state(leased=bool(self.lease))


def calls_in(keys: Keys, kvs: Sequence[KeyValue]) -> list[tuple[ToolKey, str, KeyValue, int]]:
    """Return the key, principal, undecoded record and lease of each call in a listing under `Keys.tool_calls`."""
    leases = {kv.key.removesuffix(LEASE): kv.lease for kv in kvs if kv.key.endswith(LEASE)}
    calls = []
    for kv in kvs:
        *_, principal, name, suffix = keys.parts(kv.key)
        if suffix == RECORD and (key := parse_key(name)):
            calls.append((key, principal, kv, leases.get(kv.key.removesuffix(RECORD), 0)))
    return calls


def decode_data(entry: ToolEntry | None, kv: KeyValue | None) -> ToolData:
    """A snapshot keeps the call's record, but not its data. Raises BadRecord."""
    if kv is None:
        return ToolData(result_omitted=entry is not None and entry.state is State.SUCCEEDED)
    return decode(ToolData, kv.value)


def decode_entry(key: ToolKey, principal: str, record: KeyValue, lease: int) -> ToolEntry:
    """Raises BadRecord."""
    return ToolEntry(key, principal, decode_stored(ToolRecord, record.value, record.mod_revision), lease)
