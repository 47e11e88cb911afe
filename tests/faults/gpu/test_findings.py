"""GPU findings from detection to clearing, including daemon restarts and malformed input.

The tests share one cluster with a fake NVML and the groups `a` and `b`.
"""

import asyncio
import json
import os
import tarfile
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from infctl.domain.gpu.types import normal_pci
from infctl.store.codec import decode
from infctl.store.records.cluster import Secret
from infctl.store.records.gpus import GpuRecord
from infctl_daemon.proc.exit_records import log_path
from tests.support.clients.readapi import address, ask
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.gpu.gpu_cluster import (
    FAST,
    SPEC,
    extra_group,
    gpu_at,
    gpu_is,
    gpus_of,
    kill_daemon,
    next_daemon,
    read_fault_events,
    run_cli,
    start,
    wait_for_daemon,
    wait_for_end_reason,
    wait_for_message,
    wait_for_sample,
    watching,
)
from tests.support.gpu.gpus import FakeGpus, KernelLog

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

LOST = 0  # the GPU that falls off the bus, of group a
STRANGE = "0000:99:00"  # no GPU of the stand-in has this address


@pytest.fixture(scope="module")
def gpus(tmp_path_factory: pytest.TempPathFactory) -> Any:
    fake = FakeGpus(tmp_path_factory.mktemp("gpus"), count=8)
    yield fake
    fake.close()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory, gpus: FakeGpus) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    async with running(folder, sim=FAST, gpus={"a": [0, 1], "b": [2, 3]}, **watching(folder, gpus), **SPEC) as started:
        yield started


async def serves(cluster: Cluster, group: str) -> Seen:
    response = await watch(cluster.url, body(tokens=5), group=group)
    assert response.error is None and len(response.ids) == 5
    return response


# input that nobody wrote in good faith
async def test_kernel_log_junk_is_logged_once(cluster: Cluster, gpus: FakeGpus) -> None:
    before = await cluster.ready("a", "b")
    old_log = cluster.log("noded")
    forged = f"NVRM: Xid (PCI:0000:{0x10 + 2:02x}:00): 79, GPU has fallen off the bus."
    for round_ in range(3):
        gpus.kernel.raw(os.urandom(512))
        gpus.kernel.raw(b"\0" * 64)
        gpus.kernel.raw(b"4,")
        gpus.kernel.raw(b"4,99999999999999999999999999,1,-;NVRM: Xid (PCI:0000:12:00): 79, GPU has fallen\n")
        gpus.kernel.raw(f"4,{gpus.kernel.number()},12".encode())
        gpus.kernel.raw(f"4,{gpus.kernel.number()},12,-;NVRM: Xid (PCI:0000:1".encode())
        gpus.kernel.raw(f"4,{gpus.kernel.number()},12,-;NVRM: Xid (PCI:0000:12:00): ".encode() + b"7" * 8192 + b"\n")
        gpus.kernel.write(forged, facility=1)
        gpus.kernel.write("NVRM: Xid (PCI:not:an:address): x, \udcff?".encode("utf-8", "replace").decode())
        await asyncio.sleep(0.1 * round_)
    gpus.kernel.xid(7, 63, "Row Remapper: New row marked for remapping")

    async def news() -> bool:
        record = await gpu_at(cluster, 7)
        return record is not None and any(finding.key == "xid-63" for finding in record.findings)

    await until(news, 10, "a good line behind the junk is heard")
    assert [endpoint.launch for endpoint in await cluster.ready("a", "b")] == [endpoint.launch for endpoint in before]
    record = await gpu_at(cluster, 2)
    assert record is not None and record.state == "ok" and not record.held, record
    fresh = cluster.log("noded")[len(old_log) :]
    assert fresh.count("ignoring lines from user space") == 1
    assert fresh.count("not a kernel log record") + fresh.count("malformed kernel log record") == 1
    assert "Traceback" not in fresh
    await serves(cluster, "b")


async def test_changing_gpu_count_ends_no_launch(cluster: Cluster, gpus: FakeGpus) -> None:
    before = await cluster.ready("a", "b")
    response, task = await start(cluster, 400, at=10, group="b")
    for count in (3, 8, 0, 8):
        gpus.nvml.configure(count=count)
        await wait_for_sample(cluster)
    await task
    assert response.error is None and len(response.ids) == 400
    record = await cluster.stream(response.stream)
    assert record is not None and record.migrations == 0
    assert [endpoint.launch for endpoint in await cluster.ready("a", "b")] == [endpoint.launch for endpoint in before]
    for index in range(4):
        await gpu_is(cluster, index, "ok")


async def test_fault_of_unknown_gpu_is_recorded(cluster: Cluster, gpus: FakeGpus) -> None:
    before = await cluster.ready("a", "b")
    pci = normal_pci(STRANGE)
    gpus.kernel.write(f"NVRM: Xid (PCI:{STRANGE}): 79, pid='<unknown>', name=<unknown>, GPU has fallen off the bus.")

    async def look() -> GpuRecord | None:
        return next((gpu for gpu in await gpus_of(cluster) if gpu.pci == pci and gpu.findings), None)

    record: GpuRecord = await until(look, 10, "a finding for an address that no GPU has")
    assert record.state == "lost" and record.held and record.index == -1
    assert pci in await run_cli(cluster, "gpu", "ls", "-o", "wide") or record.name in await run_cli(
        cluster, "gpu", "ls"
    )
    (finding,) = record.findings
    assert [event.kind for event in await read_fault_events(cluster, finding.id) if event.kind == "gpu.finding"] == [
        "gpu.finding"
    ]
    assert [endpoint.launch for endpoint in await cluster.ready("a", "b")] == [endpoint.launch for endpoint in before]
    await run_cli(cluster, "gpu", "clear", pci, "--reason", "the slot is empty")


# a daemon that cannot hear
async def test_unreadable_kernel_log_fails_readiness(cluster: Cluster, tmp_path: Path, gpus: FakeGpus) -> None:
    kmsg_path = tmp_path / "kmsg"
    kernel = KernelLog()
    config = gpus.write(tmp_path / "node.yaml", kernelLog=str(kmsg_path))
    (tmp_path / "bin").mkdir()
    command = ["env", f"PATH={tmp_path / 'bin'}", str(BIN / "infctl-noded"), "--node", "n2", "--config", str(config)]
    folders = ["--state-dir", str(tmp_path / "state"), "--run-dir", str(tmp_path / "run")]
    cluster.spawn("n2", [*command, *folders, "--read-api", "127.0.0.1:0"])
    try:
        url = await address(cluster.store, cluster.keys, "n2", 30)

        async def refused() -> list[str]:
            status, reply = await ask(f"{url}/ready")
            return reply["missing"] if status == 503 and "store" not in str(reply) else []

        (missing,) = await until(refused, 15, "not ready, and not for the store")
        assert str(kmsg_path) in missing and "journalctl" in missing
        assert (await ask(f"{url}/health"))[0] == 200
        os.symlink(kernel.path, kmsg_path)

        async def ready() -> bool:
            return (await ask(f"{url}/ready"))[0] == 200

        await until(ready, 20, "ready, once the log is there")
        assert cluster.log("n2").count("cannot read the kernel log; retrying") == 1
    finally:
        process = cluster.processes.pop("n2")
        process.terminate()
        await asyncio.to_thread(process.wait, 45)
        kernel.close()
    assert (await ask(f"{await wait_for_daemon(cluster)}/ready"))[0] == 200


async def test_driver_mismatch_blocks_only_new_groups(cluster: Cluster, gpus: FakeGpus) -> None:
    before = await cluster.ready("a", "b")
    response, task = await start(cluster, 400, at=10, group="b")
    gpus.nvml.configure(init=18)
    await next_daemon(cluster, await kill_daemon(cluster))
    async with extra_group(cluster, "c", 4):
        await wait_for_message(cluster, "c", "NVML cannot be used (18)")
        await task
        assert response.error is None and len(response.ids) == 400
        assert [endpoint.launch for endpoint in await cluster.ready("a", "b")] == [
            endpoint.launch for endpoint in before
        ]
        # the kernel is heard all the same, and which GPU is whose is known from before
        gpus.kernel.xid(3, 95, "Uncontained: FBHUB. RST: Yes, D-RST: No")
        assert await wait_for_end_reason(cluster, before[1].launch) == "device"
        gpus.nvml.configure(init=0)
        await cluster.ready("c", timeout=45)
    await run_cli(cluster, "gpu", "clear", "n1/3", "--reason", "the card was reset")
    (a, _) = await cluster.ready("a", "b")
    assert a.launch == before[0].launch


# one fault, to its end
@dataclass(frozen=True)
class LostGpu:
    """GPU 0 fell off the bus: the finding, the stream that was there, the launch that ended."""

    finding: str
    name: str
    stream: str
    launch: str
    key: str


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fall(cluster: Cluster, gpus: FakeGpus) -> LostGpu:
    (before,) = await cluster.ready("a")
    await cluster.ready("b")
    kv = await cluster.store.get(cluster.keys.secret("a"))
    assert kv is not None
    key = decode(Secret, kv.value).api_key
    with open(log_path(cluster.folder / "node", before.launch), "a") as log:
        log.write(f"an engine that prints its arguments: --api-key {key}\nand {key} again\nand this is the last line\n")
    response, task = await start(cluster, 400, at=40, group="a")
    gpus.nvml.gpu(LOST, ret=15)
    gpus.kernel.xid(LOST, 79, "GPU has fallen off the bus.")
    await task
    assert response.error is None and len(response.ids) == 400
    assert await wait_for_end_reason(cluster, before.launch) == "device"
    lost = await gpu_is(cluster, LOST, "lost")
    (finding,) = [finding for finding in lost.findings if finding.key == "xid-79"]
    await wait_for_message(cluster, "a", "GPU 0", "waiting for node/n1")
    await until(lambda: _moved(cluster, response.stream), 10, "the record of the end")
    return LostGpu(finding.id, lost.name, response.stream, before.launch, key)


async def _moved(cluster: Cluster, stream: str) -> bool:
    record = await cluster.stream(stream)
    return record is not None and record.migrations == 1 and record.group == "b"


async def test_the_commands_show_a_lost_gpu_and_the_group_that_waits_for_it(cluster: Cluster, fall: LostGpu) -> None:
    rows = [line for line in (await run_cli(cluster, "gpu", "ls")).splitlines() if " lost " in f" {line.lower()} "]
    assert len(rows) == 1 and "xid-79" in rows[0], rows
    page = await run_cli(cluster, "gpu", "show", "n1/0")
    assert "fallen off the bus" in page and "reboot" in page and fall.finding in page
    assert "fallen off the bus" in await run_cli(cluster, "describe", f"gpu/{fall.name}")
    group = await run_cli(cluster, "describe", "group/a")
    assert "GPU 0" in group and "waiting for node/n1" in group
    items = json.loads(await run_cli(cluster, "get", "gpus", "-o", "json"))["items"]
    statuses = {status["index"]: status for status in (item["status"] for item in items) if status["node"] == "n1"}
    assert statuses[LOST]["state"] == "lost" and statuses[LOST]["held"]
    assert {statuses[index]["state"] for index in (1, 2, 3)} == {"ok"}
    for arguments in (("gpu", "show", "n1/77"), ("describe", "gpu/nothing"), ("incident", "show", "n1-f999")):
        code, out, err = await cluster.cli(*arguments)
        assert code == 5 and out == "" and err, (arguments, code)


async def test_timeline_links_gpu_group_and_stream(cluster: Cluster, fall: LostGpu) -> None:
    lines = (await run_cli(cluster, "gpu", "events", "n1/0", "--fault", fall.finding, "--no-headers")).splitlines()
    gpu = next(n for n, line in enumerate(lines) if "gpu.finding" in line and f"gpu/{fall.name}" in line)
    group = next(n for n, line in enumerate(lines) if "fault.written" in line and "group/a" in line)
    assert gpu < group, lines
    # the gateway may have seen the closed connection before the notice: what it says then carries no id, but the launch
    moved = [event for event in await cluster.events() if event.subject == f"stream/{fall.stream}"]
    assert {event.fields["launch"] for event in moved} & {fall.launch}, moved
    if min(moved, key=lambda event: event.at).fault_id == fall.finding:
        assert group < next(n for n, line in enumerate(lines) if f"stream/{fall.stream}" in line), lines
    document = json.loads(await run_cli(cluster, "gpu", "events", "n1/0", "--fault", fall.finding, "-o", "json"))
    # a gateway may see the cut before the notice, and cannot name the fault then
    named = {item["status"]["faultId"] for item in document["items"] if "stream/" not in item["status"]["subject"]}
    assert named == {fall.finding}


async def test_the_incident_holds_what_was_seen_and_no_key(cluster: Cluster, fall: LostGpu, tmp_path: Path) -> None:
    listed = await run_cli(cluster, "incident", "ls")
    assert any(fall.finding in line and "xid-79" in line for line in listed.splitlines()), listed
    assert "fallen off the bus" in await run_cli(cluster, "incident", "show", fall.finding)
    file = tmp_path / "bundle.tar.gz"

    async def both_looks() -> dict[str, bytes]:
        await run_cli(cluster, "incident", "export", fall.finding, "-f", str(file))
        with tarfile.open(file) as tar:
            held = {member.name: tar.extractfile(member).read() for member in tar.getmembers()}  # type: ignore[union-attr]
        file.unlink()
        return held if json.loads(held["nvml.json"])["after"] else {}

    held = await until(both_looks, 15, "the second look is saved", every=0.5)
    facts = json.loads(held["incident.json"])
    assert facts["id"] == fall.finding and facts["groups"] == ["a"] and facts["launches"] == [fall.launch]
    assert b"79" in held["kernel.log"] and b"fallen off the bus" in held["kernel.log"]
    assert b"and this is the last line" in held["group-a.log"]
    assert all(fall.key.encode() not in content for content in held.values())


async def test_finding_survives_daemon_restart(cluster: Cluster, gpus: FakeGpus, fall: LostGpu) -> None:
    notices = len(await cluster.faults())
    (b,) = await cluster.ready("b")
    before = await kill_daemon(cluster)
    # what the kernel says meanwhile is news to the next one
    gpus.kernel.xid(3, 95, "Uncontained: FBHUB. RST: Yes, D-RST: No")
    fresh = await next_daemon(cluster, before)
    assert await wait_for_end_reason(cluster, b.launch) == "device"
    (notice,) = [fault for fault in await cluster.faults() if fault.launch == b.launch]
    assert "xid-95" in notice.evidence and "Uncontained" in notice.evidence, notice
    held = await gpu_is(cluster, 3, "reset")
    assert held.held and held.groups == ["b"]
    await wait_for_message(cluster, "b", "GPU 3", "waiting for node/n1")

    lost = await gpu_is(cluster, LOST, "lost")
    assert lost.name == fall.name and lost.groups == ["a"], "it is called as before, although it does not answer"
    assert lost.held and [finding.id for finding in lost.findings if finding.key == "xid-79"] == [fall.finding]
    await wait_for_message(cluster, "a", "GPU 0", "waiting for node/n1")
    assert await cluster.endpoint("a") is None
    assert len(await cluster.faults()) == notices + 1, "the one of b"
    kinds = [event.kind for event in await read_fault_events(cluster, fall.finding)]
    assert kinds.count("gpu.finding") == 1 and kinds.count("fault.written") == 1, kinds
    alarms = [line for line in fresh.splitlines() if '"gpu.finding"' in line or "gpu.finding " in line]
    assert not any(fall.finding in line for line in alarms), alarms

    # and both are given back
    gpus.nvml.gpu(LOST, ret=0)
    await run_cli(cluster, "gpu", "clear", "n1/3", "--reason", "the card was reset")
    await run_cli(cluster, "gpu", "clear", "n1/0", "--reason", "the card was reseated")
    assert (await cluster.ready("a", "b"))[0].launch != fall.launch
    assert any("the card was reseated" in event.message for event in await cluster.events("gpu.finding-closed"))
