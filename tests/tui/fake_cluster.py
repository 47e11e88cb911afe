"""Fixed records of a cluster with several faults, and a feed that shows them at a fixed time."""

import asyncio
from collections.abc import AsyncGenerator, Iterable
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from infctl.client.state.etcd_status import EtcdStatus
from infctl.store.codec import Record, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import (
    EndpointRecord,
    EventRecord,
    Generation,
    GroupSpec,
    GroupStatus,
    Host,
    NodeLease,
    NodeSpec,
    NodeStatus,
    PoolSpec,
    StreamRecord,
)
from infctl.store.records.controller import Leader, PoolStatus, RoleStatus
from infctl.store.records.gateways import GatewayRecord, LaunchLoad
from infctl.store.records.gpus import FindingRecord, GpuRecord
from infctl.store.records.intents import DrainProgress, Intent, IntentStatus
from infctl.tui.feed import FeedUpdate
from infctl.view.state.reducer import FIELDS, change
from infctl.view.state.snapshot import Snapshot

NOW = datetime(2026, 1, 2, 9, 30, tzinfo=UTC)
K = Keys("prod")
TEMPLATES = {"qwen-a": "3f9c20ab71", "qwen-b": "c81d5e04f6"}  # pool qwen is rolling out
DAY = 86400.0
HOUR = 3600.0
MINUTE = 60.0


def ago(seconds: float) -> str:
    return (NOW - timedelta(seconds=seconds)).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _gpus(node: int, groups: Iterable[str]) -> list[GpuRecord]:
    gpus = []
    for index, group in enumerate(groups):
        uuid = f"GPU-{node:02x}{index:02x}41c0-0000-0000-0000-000000000000"
        gpus.append(GpuRecord(name=uuid.lower(), uuid=uuid, pci=f"00000000:{index + 1}8:00", index=index, state="ok",
                               model="NVIDIA H200", memory_total=141 * 2**30, since=ago(12 * DAY), recovery_action=0,
                               groups=[group] if group else []))  # fmt: skip
    return gpus


def _lost_gpu(gpu: GpuRecord) -> GpuRecord:
    """Return a GPU that has fallen off the bus, with its findings."""
    import msgspec

    first = FindingRecord(id="f7", key="xid-79", fault_class="reboot", source="kernel-log", count=3, first_at=ago(400),
                          last_at=ago(390), evidence="Xid 79: GPU has fallen off the bus.")  # fmt: skip
    follow_up = FindingRecord(id="f8", key="xid-45", fault_class="app", cause="f7", settled=False, first_at=ago(399))
    return msgspec.structs.replace(gpu, state="lost", reason="xid-79", message="GPU has fallen off the bus", held=True,
                                   action="Reboot the node.", recovery_action=2, findings=[follow_up, first],
                                   since=ago(400))  # fmt: skip


class _Group:
    """What the records of one group have in common."""

    def __init__(self, name: str, node: str, phase: str, generation: int, pool: str, gpus: range, **more: str) -> None:
        self.name = name
        self.node = node
        self.phase = phase
        self.pool = pool
        self.gpus = gpus
        self.more = more
        self.generation = generation
        self.launch = f"{name}-{'kq3fh7wz'[: 8 - generation % 3]}{'abc'[: generation % 3]}"

    def records(self) -> dict[str, Record]:
        hosts = [Host(node=self.node, gpus=[str(n) for n in self.gpus])]
        by_key: dict[str, Record] = {
            K.group_spec(self.name): GroupSpec(name=self.name, pool=self.pool, node=self.node, hosts=hosts,
                                               model_path=f"/models/{self.pool}", tp=len(self.gpus), max_running=64,
                                               max_queued=32, template_hash=TEMPLATES.get(self.name, "")),
            K.group_status(self.name): GroupStatus(group=self.name, node=self.node, phase=self.phase,
                                                   launch=self.launch, generation=self.generation, pid=4321,
                                                   processes=len(self.gpus) + 2, restarts=self.generation - 1,
                                                   updated_at=ago(30), **self.more),
            K.group_generation(self.name): Generation(generation=self.generation, launch=self.launch, owner=self.node,
                                                      at=ago(5 * HOUR)),
        }  # fmt: skip
        if self.phase == "ready":
            by_key[K.endpoint(self.name)] = EndpointRecord(
                group=self.name, pool=self.pool, node=self.node, generation=self.generation, launch=self.launch,
                url="http://gpu-01:12000", model=self.pool, revision="r1", tokenizer="/m/tokenizer.json",
                tokenizer_digest="d", context_length=131072, vocab_size=128256, max_running=64, max_queued=32,
                published_at=ago(5 * HOUR), state="draining" if self.name == "llama-b" else "ready",
            )  # fmt: skip
        return by_key


GROUPS = (
    _Group("llama-a", "gpu-01", "ready", 1, "llama", range(8)),
    _Group("llama-b", "gpu-02", "ready", 4, "llama", range(4)),
    _Group("llama-c", "gpu-03", "backoff", 3, "llama", range(8), reason="gpu-lost",
           message="GPU 2 has fallen off the bus; gpu-03 needs a reboot"),
    _Group("qwen-a", "gpu-02", "ready", 2, "qwen", range(4, 8)),
    _Group("qwen-b", "gpu-04", "ready", 2, "qwen", range(4)),
)  # fmt: skip


def _nodes() -> dict[str, Record]:
    by_key: dict[str, Record] = {}
    used = {1: ["llama-a"] * 8, 2: ["llama-b"] * 4 + ["qwen-a"] * 4, 3: ["llama-c"] * 8, 4: ["qwen-b"] * 4 + [""] * 4}
    for n, groups in used.items():
        name = f"gpu-{n:02}"
        gpus = _gpus(n, groups)
        if n == 3:
            gpus[2] = _lost_gpu(gpus[2])
        by_key[K.node_status(name)] = NodeStatus(
            node=name, cpus=192, memory_bytes=2 * 2**40, gpus=gpus, gpu_driver="570.86.15", updated_at=ago(60)
        )
        if n != 4:
            by_key[K.node_lease(name)] = NodeLease(
                node=name,
                boot_id="b",
                incarnation="i",
                version="0.1.0",
                address="127.0.0.1:9",
                started_at=ago(12 * DAY),
            )
    by_key[K.node_spec("gpu-02")] = NodeSpec(cordoned=True, reason="new firmware", actor="amy")
    return by_key


def _gateways() -> dict[str, Record]:
    by_key: dict[str, Record] = {}
    busy = {"llama-a": (31, 1403.0, 182.0, 21.0), "llama-b": (6, 262.0, 240.0, 23.0), "qwen-a": (18, 2204.0, 64.0, 8.0)}
    for n, name in enumerate(("gw-1", "gw-2")):
        loads = {
            group.launch: LaunchLoad(streams=streams - n, tokens=streams * 700, tokens_per_s=rate,
                                     oldest_at_ms=(NOW.timestamp() - 74) * 1e3, ttft_ms=first,
                                     ttft_p95_ms=first * 3, itl_ms=itl_ms)
            for group in GROUPS if group.name in busy
            for streams, rate, first, itl_ms in [busy[group.name]]
        }  # fmt: skip
        stats = {
            "journal_lag": 3 * n,
            "admission": {"retries_left": 38.5},
            "quarantined": {} if n else {"llama-c-x": "reset"},
            "counters": {"dropped_epoch": 4, "dropped_launch": n},
        }
        by_key[K.gateway(name)] = GatewayRecord(
            gateway=name, incarnation="x", url="http://127.0.0.1:9", version="0.1.0", launches=loads,
            streams=sum(load.streams for load in loads.values()), queued=2 * n, snapshot_revision=88123,
            snapshot_age_ms=250.0 + n * 14_000.0, started_at=ago(3 * DAY), updated_at=ago(1), stats=stats,
        )  # fmt: skip
    return by_key


def _streams() -> dict[str, Record]:
    by_key: dict[str, Record] = {}
    running = [group for group in GROUPS if group.name in ("llama-a", "llama-b", "qwen-a")]
    for n in range(24):
        name = f"r{'0123456789abcdefghijklmn'[n]}7k2m5q8t1w4z6b9d3f0g2h5j8"
        group = running[n % 3]
        by_key[K.stream(name)] = StreamRecord(
            stream=name, owner="gw-1" if n % 2 else "gw-2", term=1, attempt=2 if n % 7 == 3 else 1, model=group.pool,
            state="PREFILLING" if n % 11 == 5 else "DECODING", contract="none" if n % 8 == 6 else "continuable",
            contract_reason="endpoint-not-deterministic", group=group.name, launch=group.launch,
            prompt_tokens=40 * n + 7, max_tokens=2048, committed=97 * n, migrations=int(n % 7 == 3),
            replayed_tokens=134 if n % 7 == 3 else 0, detached=n == 9,
            started_at=ago(3.0 * n + 2), updated_at=ago(1), deadline_at=ago(-500),
        )  # fmt: skip
    return by_key


def _events() -> dict[str, Record]:
    """Return the events of a rank failure and of the three streams that migrated."""
    events = [("launch.failed", "group/llama-c", "node/gpu-03", "gpu-lost", "GPU 2 has fallen off the bus", {})]
    for n, stream in enumerate(("r37k2m", "ra7k2m", "rh7k2m")):
        events += [
            ("stream.migrating", f"stream/{stream}", "gateway/gw-1", "", f"fault at token {291 + n}: gpu-lost", {}),
            ("stream.resumed", f"stream/{stream}", "gateway/gw-1", "", f"attempt 2 resumed at token {291 + n}",
             {"frozen_ms": 118.0 + 40 * n, "replayed_tokens": 420 + n, "prefill_ms": 61.0}),
        ]  # fmt: skip
    events.append(("node.cordoned", "node/gpu-02", "amy", "", "new firmware", {}))
    return {
        K.event(f"e{n:03}"): EventRecord(at=ago(390 - 20 * n), kind=kind, subject=subject, actor=actor, reason=reason,
                                         message=message, fields=fields)
        for n, (kind, subject, actor, reason, message, fields) in enumerate(events)
    }  # fmt: skip


def records() -> dict[str, Record]:
    """Return all records by key."""
    drain = DrainProgress(group="llama-b", stage="finishing", streams=11, waits_for="streams of gw-1, gw-2",
                          next="SIGTERM", next_at=ago(-75))  # fmt: skip
    by_key: dict[str, Record] = {
        K.pool_spec("llama"): PoolSpec(name="llama", model="llama", min_ready=2),
        K.pool_spec("qwen"): PoolSpec(name="qwen", model="qwen"),
        K.pool_status("qwen"): PoolStatus(pool="qwen", state="progressing", message="waiting for qwen-b",
                                          target=TEMPLATES["qwen-b"], stable=TEMPLATES["qwen-a"],
                                          roles={"unified": RoleStatus(desired=2, groups=2, ready=2, updated=1)}),
        K.controller_leader: Leader(node="gpu-01"),
        K.intents + "i1": Intent(intent="i1", kind="drain", target="group/llama-b", generation=4, actor="amy",
                                 reason="new firmware", at=ago(45)),
        K.intents + "i1/status/node-gpu-02": IntentStatus(intent="i1", executor="node/gpu-02", state="running",
                                                          began_at=ago(45), groups=[drain]),
    }  # fmt: skip
    for group in GROUPS:
        by_key |= group.records()
    return by_key | _nodes() | _gateways() | _streams() | _events()


def full_update() -> FeedUpdate:
    """Return a fresh update that holds the whole cluster."""
    snapshot = Snapshot(revision=88123)
    for key, record in records().items():
        change(snapshot, K.parts(key), encode(record), 88123)
    etcd = EtcdStatus(0.0021, "etcd-1", 3)
    return FeedUpdate(snapshot, frozenset((name,) for name in FIELDS), NOW, age=0.3, etcd=etcd)


class FakeFeed:
    """A feed that yields only the updates that a test queues with `queue_update`."""

    title = "prod (context prod)"

    def __init__(self, *updates: FeedUpdate) -> None:
        self._next: asyncio.Queue[FeedUpdate] = asyncio.Queue()
        self.last = full_update()
        for update in updates or (self.last,):
            self._next.put_nowait(update)

    def queue_update(self, **changes: object) -> None:
        """Queue the last update again with these fields changed."""
        self.last = replace(self.last, **{"changed": frozenset(), **changes})  # type: ignore[arg-type]
        self._next.put_nowait(self.last)

    async def updates(self) -> AsyncGenerator[FeedUpdate]:
        while True:
            yield await self._next.get()
