"""Predicts from etcd records which groups each stream could migrate to. Gateways make the actual decision."""

from collections.abc import Sequence
from dataclasses import dataclass

from infctl.domain.model import CONTINUED, Contract, EndpointState, Role
from infctl.store.records.cluster import EndpointRecord, StreamRecord
from infctl.view.describe.context import TERMINAL
from infctl.view.state.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class MigrationOptions:
    """The groups that could take a stream, or the reason (`stays`) why none can."""

    stream: StreamRecord
    groups: tuple[str, ...]
    stays: str = ""


def migration_options(
    snapshot: Snapshot, streams: Sequence[StreamRecord], to: str = "", *, fault: bool = False
) -> list[MigrationOptions]:
    """Return the options of each stream; `to` restricts them to one group. After a `fault`, some may restart."""
    return [
        _find_options(snapshot, record, to, fault and record.contract == Contract.RESTART_ONLY) for record in streams
    ]


def free_slots(snapshot: Snapshot, group: str) -> int:
    """Return the group's free request slots, according to the gateways' last reports."""
    endpoint = snapshot.endpoints[group]
    loads = [gateway.launches.get(endpoint.launch) for gateway in snapshot.gateways.values()]
    return max(0, endpoint.max_running - sum(load.streams for load in loads if load))


def _find_options(snapshot: Snapshot, stream: StreamRecord, to: str, restarts: bool) -> MigrationOptions:
    if stream.state in TERMINAL:
        return MigrationOptions(stream, (), f"it has ended: {stream.state}")
    if stream.contract not in CONTINUED and not restarts:
        return MigrationOptions(
            stream, (), f"it cannot be continued elsewhere ({stream.contract_reason or stream.contract})"
        )
    groups = tuple(
        name
        for name, endpoint in sorted(snapshot.endpoints.items())
        if (not to or name == to) and _can_take(endpoint, stream)
    )
    return MigrationOptions(
        stream, groups, "" if groups else f"no other ready group{f' {to}' if to else ''} can take it"
    )


def _can_take(endpoint: EndpointRecord, stream: StreamRecord) -> bool:
    """Apply routing's compatibility rule to records."""
    is_same_model = (endpoint.model, endpoint.revision, endpoint.tokenizer_digest) == (
        stream.model,
        stream.revision,
        stream.tokenizer_digest,
    )
    if (
        not is_same_model
        or endpoint.launch == stream.launch
        or endpoint.state != EndpointState.READY
        or endpoint.role == Role.PREFILL
    ):
        return False
    if stream.contract in CONTINUED and not set(stream.capabilities) <= set(endpoint.capabilities):
        return False
    return stream.contract != Contract.EXACT or (
        endpoint.deterministic and stream.engine_version in ("", endpoint.engine_version)
    )
