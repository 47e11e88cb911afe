"""`infctl gpu` against a real etcd: GPU lookup, `show` with and without a daemon, `events` and `clear`."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from aiohttp import web

from infctl.adapters.etcd import EtcdStore
from infctl.domain.errors import NotFound, UsageError
from infctl.store.codec import Record, decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord, NodeLease, NodeStatus
from infctl.store.records.gpus import GpuRecord
from infctl.store.records.intents import Intent, IntentStatus
from infctl.view.gpu.sample import format_clock_reasons
from infctl.view.state.gpus import find_gpu
from infctl.view.state.snapshot import Snapshot
from tests.cli.conftest import AT, UUIDS, gpus
from tests.support.processes.command import Run

NAMES = [uuid.lower() for uuid in UUIDS]
Body = Callable[[EtcdStore], Awaitable[None]]


def with_store(endpoint: str, body: Body) -> None:
    async def run() -> None:
        store = EtcdStore([endpoint])
        try:
            await body(store)
        finally:
            await store.close()

    asyncio.run(run())


def write_cluster(endpoint: str, cluster: str, **node_records: Record) -> Keys:
    """Two GPUs on n1, and what a fault of the second led to; among it things that have nothing to do with it."""
    keys = Keys(cluster)

    def event(at: str, kind: str, subject: str, fault: str = "", message: str = "") -> EventRecord:
        return EventRecord(at=f"2026-01-02T03:04:{at}Z", kind=kind, subject=subject, actor="node/n1", fault_id=fault,
                           message=message)  # fmt: skip

    records: dict[str, Record] = {
        keys.node_status("n1"): NodeStatus(node="n1", gpus=gpus(), gpu_driver="570.86.15"),
        keys.event("e5"): event("04.500", "stream.moved", "stream/r2", "n1-f7", "from a to b"),
        keys.event("e2"): event("04.100", "gpu.finding-opened", f"gpu/{NAMES[1]}", "n1-f7", "Xid 79"),
        keys.event("e3"): event("04.200", "rank.lost", "rank/a.1", "n1-f7"),
        keys.event("e4"): event("04.300", "fault.written", "group/a", "n1-f7", "gpu-lost"),
        keys.event("e1"): event("01.000", "gpu.finding-closed", f"gpu/{NAMES[1]}", "n1-f3", "reset"),
        keys.event("e0"): event("00.000", "fault.written", "group/a", "n1-f3"),
        keys.event("e6"): event("04.250", "fault.written", "group/z", "other"),
        keys.event("e7"): event("04.260", "gpu.finding-opened", f"gpu/{NAMES[0]}", "n1-f9"),
        **{getattr(keys, name)("n1"): record for name, record in node_records.items()},
    }

    async def put(store: EtcdStore) -> None:
        for key, record in records.items():
            await store.put(key, encode(record))

    with_store(endpoint, put)
    return keys


def test_the_timeline_goes_from_the_gpu_to_the_streams(infctl: Run, endpoint: str) -> None:
    env = {"INFCTL_CLUSTER": write_cluster(endpoint, "gpu1").cluster}
    process = infctl("gpu", "events", "n1/1", "--no-headers", **env)
    assert (process.returncode, process.stderr) == (0, "")
    assert [tuple(line.split()[2:4]) for line in process.stdout.splitlines()] == [
        ("fault.written", "group/a"),
        ("gpu.finding-closed", f"gpu/{NAMES[1]}"),
        ("gpu.finding-opened", f"gpu/{NAMES[1]}"),
        ("rank.lost", "rank/a.1"),
        ("fault.written", "group/a"),
        ("stream.moved", "stream/r2"),
    ]
    document = json.loads(infctl("gpu", "events", "gpu-8a3f9", "--fault", "n1-f7", "-o", "json", **env).stdout)
    assert document["kind"] == "EventList"
    assert [item["metadata"]["name"] for item in document["items"]] == ["e2", "e3", "e4", "e5"]
    process = infctl("gpu", "events", "n1/1", "--fault", "n1-f99", **env)
    assert (process.returncode, process.stdout) == (0, "")
    assert "no events for gpu/" in process.stderr


def make_snapshot() -> Snapshot:
    snapshot = Snapshot()
    moved = GpuRecord(name=NAMES[0], uuid=UUIDS[0], pci="00000000:99:00", index=7)
    twin = GpuRecord(name="n2-pci-00000000-18-00", pci="00000000:18:00", index=0)
    snapshot.node_status = {
        "n1": NodeStatus(node="n1", gpus=gpus()),
        "n2": NodeStatus(node="n2", gpus=[twin]),
        "old": NodeStatus(node="old", gpus=[moved]),
    }
    snapshot.node_leases = {n: NodeLease(node=n, boot_id="b", incarnation="i") for n in ("n1", "n2")}
    return snapshot


@pytest.mark.parametrize(
    ("word", "at"),
    [
        (NAMES[1], ("n1", 1)),
        (UUIDS[1], ("n1", 1)),
        (f"gpu/{NAMES[1]}", ("n1", 1)),
        (NAMES[0], ("n1", 0)),  # not the record of its old node, which is not heard
        ("gpu-8a3f9", ("n1", 1)),
        ("8A3F9", ("n1", 1)),
        ("n1/0", ("n1", 0)),
        ("n2/0", ("n2", 0)),
        ("2a:00.0", ("n1", 1)),
        ("0000:2A:00.0", ("n1", 1)),
        ("n2/00000000:18:00", ("n2", 0)),
        ("n2-pci-00000000-18-00", ("n2", 0)),
    ],
)
def test_gpu_lookup(word: str, at: tuple[str, int]) -> None:
    gpu = find_gpu(make_snapshot(), word)
    assert (gpu.node, gpu.record.index) == at


@pytest.mark.parametrize("word", ["gpu-8a3f", "18:00", "gpu"])
def test_ambiguous_gpu_lists_the_matches(word: str) -> None:
    with pytest.raises(UsageError, match=r"matches [23] GPUs") as caught:
        find_gpu(make_snapshot(), word)
    assert "(n1/0)" in caught.value.message


@pytest.mark.parametrize("word", ["", "gpu-", "gpu/", "n1/9", "n9/0", "n1/", "99:99", "x" * 300, "n1/00000000000000"])
def test_unknown_gpu_is_not_found(word: str) -> None:
    with pytest.raises(NotFound, match="no GPU"):
        find_gpu(make_snapshot(), word)


def test_gpus_of_an_unresponsive_node_are_unknown(infctl: Run, endpoint: str) -> None:
    env = {"INFCTL_CLUSTER": write_cluster(endpoint, "gpu2").cluster}
    items = json.loads(infctl("get", "gpus", "-o", "json", **env).stdout)["items"]
    assert [(i["status"]["state"], i["status"]["reason"]) for i in items] == [("unknown", "LeaseGone")] * 2
    assert len(items[1]["status"]["findings"]) == 2
    process = infctl("gpu", "show", "n1/1", **env)
    assert process.returncode == 0
    assert process.stdout.startswith(
        f"gpu/{NAMES[1]}  unknown: the daemon on node/n1 is not responding; last reported state: lost"
    )
    assert process.stderr == "note: no sample: the daemon on node/n1 is not responding\n"


def test_ls_is_get_gpus(infctl: Run) -> None:
    assert infctl("gpu", "ls").stdout == infctl("get", "gpus").stdout
    assert infctl("gpu", "ls", "--node", "n1", "-o", "name").stdout == f"gpu/{NAMES[0]}\ngpu/{NAMES[1]}\n"
    assert infctl("gpu", "ls", "--node", "n2", "-o", "name").stdout == ""
    assert f"gpu/{NAMES[0]}" in infctl("get", "gpus,nodes").stdout


SAMPLE: dict[str, Any] = {
    "driver": "570.86.15",
    "sampled_at": AT,
    "age_s": 2.4,
    "more": "than we know",
    "gpus": [
        {"index": 0, "pci": "00000000:18:00", "error": 15},
        {
            "index": 1,
            "pci": "00000000:2a:00",
            "uuid": UUIDS[1],
            "memory_used": 3 * 2**30,
            "power": 312_400,
            "memory_total": 141 * 2**30,
            "power_limit": 700_000,
            "temperature": 61,
            "clock_reasons": 0x8 | 0x4000,
            "ecc_volatile_corrected": 0,
            "ecc_volatile_uncorrected": 2,
            "nvlinks": 18,
            "nvlinks_up": 17,
            "pcie_width": 8,
            "pcie_width_max": 16,
            "recovery_action": 1,
            "rows_failed": True,
            "rows_uncorrected": 9,
            "owners": [{"pid": 71, "memory": 2**30}, {"pid": 5}],
            "workers": [{"group": "a", "launch": "a-abcdefgh", "rank": 1, "pid": 71}],
            "missing": {"mig": "NOT_SUPPORTED", "fabric_state": "UNKNOWN"},
        },
    ],
}


async def run_show(endpoint: str, infctl: Run, cluster: str, body: Any, status: int = 200) -> tuple[int, str, str]:
    """`gpu show n1/1` where the daemon of n1 answers so."""

    async def answer(request: web.Request) -> web.Response:
        assert request.path == "/v1/gpus"
        return web.json_response(body, status=status, headers={"x-infctl-node": "n1"})

    app = web.Application()
    app.router.add_get("/{any:.*}", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    port = runner.addresses[0][1]
    lease = NodeLease(node="n1", boot_id="b", incarnation="i", address=f"127.0.0.1:{port}")
    try:
        await asyncio.to_thread(write_cluster, endpoint, cluster, node_lease=lease)
        process = await asyncio.to_thread(infctl, "gpu", "show", "n1/1", INFCTL_CLUSTER=cluster)
        return process.returncode, process.stdout, process.stderr
    finally:
        await runner.cleanup()


async def test_show_has_the_sample_of_the_daemon(infctl: Run, endpoint: str) -> None:
    code, out, err = await run_show(endpoint, infctl, "gpu3", SAMPLE)
    assert (code, err) == (0, "")
    assert out.startswith(f"gpu/{NAMES[1]}  lost: xid-79: GPU has fallen off the bus\n")
    lines = [" ".join(line.split()) for line in out.splitlines()]
    for line in (
        "Sample, 2s old",
        "Memory 3.0GiB of 141GiB",
        "Temperature 61 °C",
        "Power 312 W of 700 W",
        "Throttled by hardware slowdown, 0x4000",
        "Driver action gpu-reset",
        "ECC 0 corrected, 2 uncorrected since the driver was loaded",
        "Remapped rows 9 for uncorrected errors, FAILED",
        "NVLink 17 of 18 links up",
        "PCIe x8 of x16",
        "Failed queries fabric_state (UNKNOWN)",
        "71 1.0GiB group/a, rank 1, launch a-abcdefgh",
        "5 - not managed by infctl",
    ):
        assert line in lines
    assert not any(line.startswith(("MIG", "Fabric")) for line in lines)


@pytest.mark.parametrize(
    ("body", "status", "note"),
    [
        ([1], 200, "invalid response"),
        ({"gpus": [{"index": "x"}]}, 200, "invalid response"),
        ({"gpus": []}, 200, "has no sample of gpu/"),
        ({"error": {"message": "no route"}}, 404, "no route"),
        ({"error": {"message": "no"}}, 401, "denied access: no"),
    ],
    ids=["no-object", "other-types", "no-gpu", "old-daemon", "no-token"],
)
async def test_daemon_error_is_only_a_note(infctl: Run, endpoint: str, body: Any, status: int, note: str) -> None:
    code, out, err = await run_show(endpoint, infctl, "gpu4", body, status)
    assert code == 0
    assert out.startswith(f"gpu/{NAMES[1]}  lost")
    assert err.startswith("note: no sample: ")
    assert note in err


def test_clear_writes_an_intent_and_prints_its_outcome(infctl: Run, endpoint: str) -> None:
    lease = NodeLease(node="n1", boot_id="b", incarnation="i", address="127.0.0.1:1")
    keys = write_cluster(endpoint, "gpu5", node_lease=lease)
    intents: list[Intent] = []

    async def daemon(store: EtcdStore) -> None:
        command_ = asyncio.to_thread(
            infctl, "gpu", "clear", "n1/1", "--finding", "n1-f7", "-m", "card reseated", INFCTL_CLUSTER="gpu5"
        )
        running = asyncio.ensure_future(command_)
        async with asyncio.timeout(60):
            while not intents:
                intents.extend(decode(Intent, kv.value) for kv in (await store.range(keys.intents)).kvs)
                await asyncio.sleep(0.05)
            status = IntentStatus(intent=intents[0].intent, executor="node/n1", state="done", outcome="cleared",
                                  message="n1-f7")  # fmt: skip
            await store.put(keys.intent_status(intents[0].intent, "n1"), encode(status))
            process = await running
        assert (process.returncode, process.stdout) == (0, f"gpu/{NAMES[1]} cleared (n1-f7)\n")

    with_store(endpoint, daemon)
    (intent,) = intents
    assert (intent.kind, intent.target, intent.executors) == ("clear", f"gpu/{NAMES[1]}", ["n1"])
    assert intent.parameters == {"pci": "00000000:2a:00", "finding": "n1-f7"}
    assert (intent.reason, bool(intent.actor), intent.not_after_ms > 0) == ("card reseated", True, True)


def test_clear_rejects_invalid_requests(infctl: Run, endpoint: str) -> None:
    env = {"INFCTL_CLUSTER": write_cluster(endpoint, "gpu6").cluster}
    process = infctl("gpu", "clear", "n1/1", "--finding", "n1-f1", "-m", "x", **env)
    assert (process.returncode, process.stdout) == (5, "")
    assert "no open finding n1-f1" in process.stderr
    assert "n1-f7" in process.stderr
    assert infctl("gpu", "clear", "n1/0", "-m", "x", **env).returncode == 5
    assert infctl("gpu", "clear", "n1/1", **env).returncode == 2
    assert infctl("gpu", "clear", "n1/1", "-m", " ", **env).returncode == 2
    assert infctl("gpu", "clear", "gpu-8a3f", "-m", "x", **env).returncode == 2
    process = infctl("gpu", "clear", "n1/1", "-m", "x", "--no-wait", **env)
    assert process.stdout.startswith(f"gpu/{NAMES[1]} clear requested (intent ")
    assert "the daemon on node/n1 is not responding" in process.stderr


def test_unknown_throttle_bits_are_shown_in_hex() -> None:
    assert format_clock_reasons(0) == "nothing"
    assert format_clock_reasons(0x1 | 0x80) == "idle, power brake"
    assert format_clock_reasons(0x10000) == "0x10000"
