"""`infctl top` sums counts over gateways, shows the slowest gateway's latencies, and null for missing values."""

from datetime import UTC, datetime

import msgspec

from infctl.store.records.gateways import LaunchLoad
from infctl.store.records.gpus import GpuRecord
from infctl.view.gpu.sample import LiveGpu, LiveGpus
from infctl.view.state.snapshot import Snapshot
from infctl.view.top.columns import COLUMNS
from infctl.view.top.loads import TopKind, loads
from tests.unit.view.describe.healthy_group import LAUNCH, healthy_snapshot

NOW = datetime(2026, 1, 2, 3, 5, tzinfo=UTC)


def loaded_snapshot() -> Snapshot:
    """Two gateways on one launch, and one GPU."""
    snapshot = healthy_snapshot()
    first = LaunchLoad(streams=2, tokens=10, tokens_per_s=40.0, ttft_ms=120.0, ttft_p95_ms=1500.0, itl_ms=9.0)
    old = LaunchLoad(streams=7, tokens_per_s=99.0)
    snapshot.gateways["g"] = msgspec.structs.replace(
        snapshot.gateways["g"], streams=3, launches={LAUNCH: first, "a-old": old}
    )
    second = LaunchLoad(streams=1, tokens=5, tokens_per_s=2.5, ttft_ms=80.0)
    snapshot.gateways["h"] = msgspec.structs.replace(
        snapshot.gateways["g"], gateway="h", launches={LAUNCH: second}, stats={}
    )
    snapshot.node_status["n"] = msgspec.structs.replace(
        snapshot.node_status["n"], gpus=[GpuRecord(name="gpu-1", pci="0", index=0, state="ok", memory_total=8 << 30)]
    )
    return snapshot


def test_group_sums_counts_and_takes_slowest_latency() -> None:
    (group,) = loads(loaded_snapshot(), TopKind.GROUPS, {})
    status = group["status"]
    assert (status["streams"], status["capacity"], status["tokensPerSecond"]) == (3, 2, 42.5)
    assert (status["firstTokenSeconds"], status["firstTokenP95Seconds"]) == (0.12, 1.5)
    cells = [column.cell(group, NOW) for column in COLUMNS[TopKind.GROUPS]]
    assert cells[:7] == ["a", "Ready", "3/2", "42.5", "120ms", "1.50s", "9ms"]


def test_unreported_values_are_null() -> None:
    (gpu,) = loads(loaded_snapshot(), TopKind.GPUS, {})
    assert (gpu["status"]["memoryUsedBytes"], gpu["status"]["celsius"]) == (None, None)
    row = dict(
        zip([c.title for c in COLUMNS[TopKind.GPUS]], [c.cell(gpu, NOW) for c in COLUMNS[TopKind.GPUS]], strict=True)
    )
    assert (row["MEMORY"], row["TEMP"], row["GROUPS"]) == ("-/8.0GiB", "-", "-")
    (node,) = loads(loaded_snapshot(), TopKind.NODES, {})
    assert (node["status"]["streams"], node["status"]["gpus"]) == (3, None)
    silent = loads(loaded_snapshot(), TopKind.GATEWAYS, {})[1]
    assert (silent["status"]["retriesLeft"], silent["status"]["keptOut"]) == (None, None)


def test_gpu_sample_fills_gpu_and_node() -> None:
    sample = LiveGpu(index=0, pci="0", memory_total=8 << 30, memory_used=2 << 30, temperature=61, power=300_000)
    live = {"n": LiveGpus((sample,), age_s=0.5)}
    (gpu,) = loads(loaded_snapshot(), TopKind.GPUS, live)
    assert (gpu["status"]["celsius"], gpu["status"]["powerWatts"]) == (61, 300.0)
    (node,) = loads(loaded_snapshot(), TopKind.NODES, live)
    assert (node["status"]["gpuMemoryUsedBytes"], node["status"]["hottestGpuCelsius"]) == (2 << 30, 61)
