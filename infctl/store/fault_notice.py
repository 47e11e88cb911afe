"""The transaction that ends a launch: delete endpoint and secret, write the notice, the launch record and an event.

Daemons and the CLI share it, so that both leave the same keys.
"""

import msgspec

from infctl.domain.causes import is_external
from infctl.ports.store import Delete, Op, Put
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord, FaultNotice, LaunchRecord


def withdrawal_ops(keys: Keys, group: str) -> list[Op]:
    """Return the operations that take a group out of routing."""
    return [Delete(keys.endpoint(group)), Delete(keys.secret(group))]


def with_cause(launch: LaunchRecord, notice: FaultNotice) -> LaunchRecord:
    """Return the record with the cause of its end, which outlasts the notice."""
    external = is_external(notice.reason, notice.precedence)
    return msgspec.structs.replace(launch, ended_why=notice.reason, is_external=external)


def launch_end_ops(keys: Keys, notice: FaultNotice, launch: LaunchRecord, lease: int) -> list[Op]:
    """Return the writes that record the end of `launch`. Notice and event expire with `lease`."""
    record = msgspec.structs.replace(with_cause(launch, notice), ended_at=notice.at, ended_by=notice.by)
    event = EventRecord(
        at=notice.at,
        kind="fault.written",
        subject=f"group/{notice.group}",
        actor=notice.by,
        reason=notice.reason,
        fault_id=notice.fault_id,
        message=notice.evidence,
        fields={"launch": notice.launch, "generation": notice.generation},
    )
    return [
        Put(keys.fault(notice.group, notice.launch), encode(notice), lease),
        Put(keys.group_launch(notice.group, notice.launch), encode(record)),
        # named after the fault, so that a repeated notice is still one event; one GPU may end several groups
        Put(keys.event(event_of(notice)), encode(event), lease),
    ]


def event_of(notice: FaultNotice) -> str:
    """Derive a time-ordered event id from a fault id ("f…", or "gpu-…" for a finding)."""
    _, gpu_prefix, rest = notice.fault_id.partition("gpu-")
    return f"e{rest if gpu_prefix else notice.fault_id[1:]}-{notice.group}"
