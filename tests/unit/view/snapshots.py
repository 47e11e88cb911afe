"""Snapshots of two groups on one node, while they serve and after a fault."""

from datetime import UTC, datetime, timedelta
from typing import Any

from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import (
    EndpointRecord,
    EventRecord,
    FaultNotice,
    Generation,
    GroupSpec,
    GroupStatus,
    NodeLease,
    PoolSpec,
    StreamRecord,
)
from infctl.store.records.gateways import GatewayRecord
from infctl.view.state.reducer import change
from infctl.view.state.snapshot import Snapshot

K = Keys()
NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


def put(snapshot: Snapshot, key: str, record: Any) -> tuple[str, ...]:
    parts = K.parts(key)
    change(snapshot, parts, encode(record) if record is not None else None, 1)
    return parts


def stream(name: str, committed: int = 0, group: str = "a", **more: Any) -> StreamRecord:
    return StreamRecord(
        stream=name, owner="gw", term=1, attempt=1, state="DECODING", group=group, launch=f"{group}-1",
        committed=committed, **more,
    )  # fmt: skip


def serving_snapshot() -> Snapshot:
    """Two groups that serve on one node."""
    snapshot = Snapshot()
    put(snapshot, K.node_lease("n"), NodeLease(node="n", boot_id="b", incarnation="i"))
    put(snapshot, K.pool_spec("p"), PoolSpec(name="p", model="m"))
    for name in ("a", "b"):
        spec = GroupSpec(name=name, pool="p", node="n", model_path="/m", max_running=4, max_queued=4)
        put(snapshot, K.group_spec(name), spec)
        put(snapshot, K.group_status(name), GroupStatus(group=name, node="n", phase="ready", launch=f"{name}-1"))
        put(snapshot, K.group_generation(name), Generation(generation=3, launch=f"{name}-1"))
        put(snapshot, K.endpoint(name), endpoint(name))
    put(snapshot, K.gateway("gw"), GatewayRecord(gateway="gw", incarnation="i", url="u"))
    return snapshot


def endpoint(name: str, state: str = "ready") -> EndpointRecord:
    return EndpointRecord(
        group=name, pool="p", node="n", generation=3, launch=f"{name}-1", url="u", model="m", revision="r",
        tokenizer="t", tokenizer_digest="d", context_length=1, vocab_size=1, max_running=4, max_queued=4, state=state,
    )  # fmt: skip


def add_event(snapshot: Snapshot, ms: int, kind: str, subject: str, fault_id: str = "", **fields: Any) -> None:
    at = (NOW + timedelta(milliseconds=ms)).isoformat()
    record = EventRecord(at=at, kind=kind, subject=subject, actor="x", fault_id=fault_id, fields=fields)
    put(snapshot, K.event(f"e{ms:05}"), record)


def faulty_snapshot() -> Snapshot:
    """A GPU's finding ended a launch that had been given up under an id of its own; two streams moved, one did not."""
    snapshot = serving_snapshot()
    notice = FaultNotice(fault_id="f1", group="a", launch="a-1", generation=3, reason="process-exited",
                         evidence="rank 1: signal 9", by="node/n", at=NOW.isoformat(), at_ms=1.0,
                         caused_by="gpu-7")  # fmt: skip
    put(snapshot, K.fault("a", "a-1"), notice)
    add_event(snapshot, 0, "gpu.finding", "gpu/gpu-1", "gpu-7")
    add_event(snapshot, 5, "fault.written", "group/a", "f1", launch="a-1")
    for n, (frozen, replayed) in enumerate(((40.0, 100), (90.0, 200))):
        put(snapshot, K.stream(f"r{n}"), stream(f"r{n}", principal=f"team-{n}"))
        add_event(snapshot, 10 + n, "stream.migrating", f"stream/r{n}", "f1", launch="a-1", attempt=2)
        add_event(
            snapshot, 50 + n, "stream.resumed", f"stream/r{n}", attempt=2, frozen_ms=frozen, replayed_tokens=replayed
        )
    add_event(snapshot, 60, "stream.failed", "stream/r9", "f1", launch="a-1")
    add_event(snapshot, 70, "fault.written", "group/b", "f2", launch="b-1")
    return snapshot
