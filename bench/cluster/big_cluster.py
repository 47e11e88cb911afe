"""Generates the etcd records of a large cluster, as its daemons and gateways would write them.

By default: 1,000 nodes with eight GPUs and one group each, 20,000 running streams, ten gateways and 2,000 events.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from infctl.store.codec import Record
from infctl.store.keys import Keys
from infctl.store.records.cluster import (
    Condition,
    EndpointRecord,
    EventRecord,
    Generation,
    GroupSpec,
    GroupStatus,
    LaunchRecord,
    NodeLease,
    NodeStatus,
    PoolSpec,
    StreamRecord,
)
from infctl.store.records.gateways import GatewayRecord, LaunchLoad
from infctl.store.records.gpus import GpuRecord
from infctl.store.stamp import now_text

GPUS = 8
MIB = 2**20


@dataclass(frozen=True, slots=True)
class Size:
    nodes: int = 1000
    streams: int = 20_000
    gateways: int = 10
    events: int = 2000


def everything(keys: Keys, size: Size) -> Iterator[tuple[str, Record]]:
    yield keys.pool_spec("llama"), PoolSpec(name="llama", model="llama")
    for n in range(size.nodes):
        yield from node(keys, n)
    for n in range(size.gateways):
        yield gateway(keys, n, size)
    for n in range(size.streams):
        yield stream(keys, n, size)
    for n in range(size.events):
        yield event(keys, n)


def node(keys: Keys, n: int) -> Iterator[tuple[str, Record]]:
    """Yield the records of one node and of the group that uses all its GPUs."""
    name = f"n{n:04}"
    group = f"g{n:04}"
    at = now_text()
    lease = NodeLease(node=name, boot_id="b" * 36, incarnation="i" * 16, address="http://10.0.0.1:8070", started_at=at)
    yield keys.node_lease(name), lease
    yield node_status(keys, n)
    spec = GroupSpec(name=group, pool="llama", node=name, model_path="/models/llama", tp=GPUS, max_running=64,
                     max_queued=64, port=12000)  # fmt: skip
    yield keys.group_spec(group), spec
    yield group_status(keys, n)
    launch = launch_of(n)
    yield keys.group_generation(group), Generation(generation=3, launch=launch, owner=name, at=at)
    yield (
        keys.group_launch(group, launch),
        LaunchRecord(launch=launch, group=group, node=name, tp=GPUS, started_at=at),
    )
    yield (
        keys.endpoint(group),
        EndpointRecord(
            group=group,
            pool="llama",
            node=name,
            generation=3,
            launch=launch,
            url="http://10.0.0.1:12000",
            model="llama",
            revision="4f2a" * 16,
            tokenizer="/models/llama/tokenizer.json",
            tokenizer_digest="9b1c" * 16,
            context_length=131072,
            vocab_size=128256,
            max_running=64,
            max_queued=64,
            published_at=at,
        ),
    )


def launch_of(n: int) -> str:
    return f"g{n:04}-abcdefgh"


def node_status(keys: Keys, n: int, turn: int = 0) -> tuple[str, Record]:
    """Build a node's status. One GPU is degraded for each odd `turn`."""
    name = f"n{n:04}"
    at = now_text()
    gpus = []
    for index in range(GPUS):
        uuid = f"GPU-{n:08x}-0000-0000-0000-{index:012x}"
        is_degraded = turn % 2 == 1 and index == turn % GPUS
        gpus.append(
            GpuRecord(
                name=uuid.lower(),
                uuid=uuid,
                pci=f"00000000:{index + 16:02x}:00",
                index=index,
                model="NVIDIA H200",
                memory_total=143_771 * MIB,
                state="degraded" if is_degraded else "ok",
                reason="ecc" if is_degraded else "",
                recovery_action=0,
                groups=[f"g{n:04}"],
                since=at,
            )
        )
    status = NodeStatus(node=name, cpus=192, memory_bytes=2**41, groups=[f"g{n:04}"], gpus=gpus, gpu_driver="570.86.15",
                        updated_at=at)  # fmt: skip
    return keys.node_status(name), status


def group_status(keys: Keys, n: int, turn: int = 0) -> tuple[str, Record]:
    group = f"g{n:04}"
    at = now_text()
    conditions = [Condition(type=t, status="True", reason="Answers", message="the check passed", since=at)
                  for t in ("Live", "Progressing", "ModelServed", "AnswersRight", "Ready")]  # fmt: skip
    status = GroupStatus(group=group, node=f"n{n:04}", phase="ready", generation=3, launch=launch_of(n), pid=4000 + n,
                         processes=GPUS + 3, restarts=turn, conditions=conditions, updated_at=at)  # fmt: skip
    return keys.group_status(group), status


def gateway(keys: Keys, n: int, size: Size, turn: int = 0) -> tuple[str, Record]:
    """Build the record of a gateway that has streams on every group."""
    name = f"gw{n}"
    at = now_text()
    streams = max(1, size.streams // max(1, size.gateways * size.nodes))
    loads = {
        launch_of(g): LaunchLoad(
            streams=streams,
            tokens=streams * (900 + turn),
            oldest_at_ms=1.8e12,
            tokens_per_s=40.0 * streams + turn % 7,
            ttft_ms=180.0 + turn % 11,
            ttft_p95_ms=420.0,
            itl_ms=22.5,
        )
        for g in range(size.nodes)
    }
    record = GatewayRecord(
        gateway=name,
        incarnation="i" * 8,
        url="http://10.0.0.1:8080",
        streams=streams * size.nodes,
        snapshot_revision=1000 + turn,
        snapshot_age_ms=12.0 + turn % 5,
        launches=loads,
        started_at=at,
        updated_at=at,
        stats={"counters": {"dropped_late": 3}},
    )
    return keys.gateway(name), record


def stream(keys: Keys, n: int, size: Size, turn: int = 0) -> tuple[str, Record]:
    """Build a stream's record after `turn` migrations."""
    record = stream_record(n, now_text())
    group = n % size.nodes
    changed = {
        **{name: getattr(record, name) for name in record.__struct_fields__},
        "group": f"g{group:04}",
        "launch": launch_of(group),
        "attempt": 1 + turn,
        "committed": 1 + 50 * turn,
        "migrations": turn,
    }
    return keys.stream(record.stream), StreamRecord(**changed)


def event(keys: Keys, n: int) -> tuple[str, Record]:
    record = EventRecord(at=now_text(), kind="stream.resumed", subject=f"stream/r{n:026}", actor=f"gateway/gw{n % 10}",
                        reason="process-exited", fault_id="f1", message="stream resumed",
                        fields={"frozen_ms": 80 + n % 40, "replayed_tokens": 900})  # fmt: skip
    return keys.event(f"e{n:08}"), record


def stream_record(number: int, at: str) -> StreamRecord:
    """Build a stream record as a gateway writes it at the first token."""
    stream = f"r{number:026d}".translate(str.maketrans("0189", "abcd"))
    group = f"g{number % 40:02}"
    return StreamRecord(
        stream=stream,
        owner=f"gw{number % 4}",
        owner_url="http://10.0.0.1:8080",
        owner_peer="http://10.0.0.1:43210",
        term=1,
        attempt=1,
        state="DECODING",
        model="llama",
        contract="continuable",
        contract_reason="endpoint-not-deterministic",
        rid=f"{stream}-000100011234",
        group=group,
        launch=f"{group}-abcdefgh",
        revision="4f2a" * 16,
        tokenizer_digest="9b1c" * 16,
        prompt_tokens=900 + number % 100,
        committed=1,
        principal=f"team-{number % 7}",
        incarnation=4660,
        journal="interval",
        chain=[(1, 1)],
        started_at=at,
        updated_at=at,
        deadline_at=at,
    )
