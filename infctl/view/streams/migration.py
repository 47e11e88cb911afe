"""Predicts from etcd records which groups each stream could migrate to. Gateways make the actual decision."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from infctl.domain.model import CONTINUED, Contract, EndpointState, Role
from infctl.store.records import EndpointRecord, StreamRecord
from infctl.view.describe.context import TERMINAL
from infctl.view.state.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class MigrationOptions:
    """The groups that could take a stream, or the reason (`stays`) why none can."""

    stream: StreamRecord
    groups: tuple[str, ...]
    stays: str = ""


def seats(s: Snapshot, streams: Sequence[StreamRecord], to: str = "", *, fault: bool = False) -> list[MigrationOptions]:
    """Return the options of each stream; `to` restricts them to one group. After a `fault`, some may restart."""
    return [_options(s, record, to, fault and record.contract == Contract.RESTART_ONLY) for record in streams]


def places(s: Snapshot, group: str) -> int:
    """Return the group's free request slots, according to the gateways' last reports."""
    endpoint = s.endpoints[group]
    loads = [gateway.launches.get(endpoint.launch) for gateway in s.gateways.values()]
    return max(0, endpoint.max_running - sum(load.streams for load in loads if load))


def _options(s: Snapshot, r: StreamRecord, to: str, restarts: bool) -> MigrationOptions:
    if r.state in TERMINAL:
        return MigrationOptions(r, (), f"it has ended: {r.state}")
    if r.contract not in CONTINUED and not restarts:
        return MigrationOptions(r, (), f"it cannot be continued elsewhere ({r.contract_reason or r.contract})")
    able = tuple(name for name, e in sorted(s.endpoints.items()) if (not to or name == to) and _takes(e, r))
    return MigrationOptions(r, able, "" if able else f"no other ready group{f' {to}' if to else ''} can take it")


def _takes(e: EndpointRecord, r: StreamRecord) -> bool:
    """Apply routing's compatibility rule to records."""
    same = (e.model, e.revision, e.tokenizer_digest) == (r.model, r.revision, r.tokenizer_digest)
    if not same or e.launch == r.launch or e.state != EndpointState.READY or e.role == Role.PREFILL:
        return False
    if r.contract in CONTINUED and not set(r.capabilities) <= set(e.capabilities):
        return False
    return r.contract != Contract.EXACT or (e.deterministic and r.engine_version in ("", e.engine_version))
