"""From an Xid in the kernel log to the affected launches and streams, with a fake NVML."""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.gpu.gpu_cluster import (
    FAST,
    SPEC,
    gpu_at,
    gpu_is,
    read_fault_events,
    start,
    wait_for_end_reason,
    watching,
)
from tests.support.gpu.gpus import FakeGpus

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]


@pytest.fixture
async def gpus(tmp_path: Path) -> AsyncIterator[FakeGpus]:
    fake = FakeGpus(tmp_path)
    yield fake
    fake.close()


@pytest.fixture
async def cluster(tmp_path: Path, gpus: FakeGpus) -> AsyncIterator[Cluster]:
    placed = {"a": [0, 1], "b": [2, 3]}
    async with running(tmp_path / "cluster", sim=FAST, gpus=placed, **watching(tmp_path, gpus), **SPEC) as started:
        yield started


def assert_whole(response: Seen, expected: Seen) -> None:
    assert response.error is None and response.broken == []
    assert response.ids == expected.ids and response.text == expected.text
    assert response.done and response.usage == expected.usage


async def test_lost_gpu_migrates_streams_and_is_held(cluster: Cluster, gpus: FakeGpus) -> None:
    expected = await watch(cluster.url, body(tokens=400), group="b")
    (before,) = await cluster.ready("a")
    response, task = await start(cluster, 400, at=60, group="a")
    gpus.nvml.gpu(0, ret=15)
    gpus.kernel.xid(0, 79, "GPU has fallen off the bus.")
    await task
    assert_whole(response, expected)
    assert await wait_for_end_reason(cluster, before.launch) == "device"
    lost = await gpu_is(cluster, 0, "lost")
    assert lost.held and lost.groups == ["a"] and "reboot" in lost.action
    (finding,) = [finding for finding in lost.findings if finding.key == "xid-79"]

    async def waits() -> bool:
        status = await cluster.status("a")
        return "GPU 0" in status.message and "waiting for node/n1" in status.message

    await until(waits, 10, "the group says what it waits for")
    assert (await cluster.endpoint("b")) is not None, "the group on the other GPUs is not touched"
    # one timeline: GPU, group and stream under one fault id
    events = {event.kind: event.subject for event in await read_fault_events(cluster, finding.id)}
    assert events["gpu.finding"] == f"gpu/{lost.name}"
    assert events["fault.written"] == "group/a"
    (judged,) = [event for event in await read_fault_events(cluster, finding.id) if event.kind == "gpu.judged"]
    assert "rank 0 of group/a (pid " in judged.message and "rank 1" not in judged.message
    # a gateway may see the cut before the notice, and cannot name the fault then: the command puts it together
    code, out, err = await cluster.cli("gpu", "events", lost.name, "--fault", finding.id, "-o", "json")
    assert code == 0, err
    timeline = [(event["status"]["type"], event["status"]["subject"]) for event in json.loads(out)["items"]]
    moves = {(f"stream.{kind}", f"stream/{response.stream}") for kind in ("migrating", "resumed")}
    assert {("gpu.judged", f"gpu/{lost.name}"), ("fault.written", "group/a"), *moves} <= set(timeline)


async def test_application_xid_restarts_only_the_worker(cluster: Cluster, gpus: FakeGpus) -> None:
    (before,) = await cluster.ready("a")
    rank = await cluster.rank("a", 1)
    response, task = await start(cluster, 100, at=20, group="a")
    gpus.kernel.xid(1, 31, "MMU Fault: ENGINE GRAPHICS faulted", pid=rank.pid)
    await task
    assert response.error is None and len(response.ids) == 100
    assert await wait_for_end_reason(cluster, before.launch) == "xid"
    await cluster.ready("a", above=before.generation)
    # a line that names nobody means the only group on the GPU
    (again,) = await cluster.ready("a", above=before.generation)
    gpus.kernel.xid(1, 43, "Ch 00000008")
    assert await wait_for_end_reason(cluster, again.launch) == "xid"
    (last,) = await cluster.ready("a", above=again.generation)
    usable = await gpu_at(cluster, 1)
    assert usable is not None and not usable.held
    # the driver says 45 of whatever ends with work on a GPU: it explains no crash, which a request may have caused
    rank = await cluster.rank("a", 1)
    gpus.kernel.xid(1, 45, "Ch 00000008", pid=rank.pid)
    await asyncio.sleep(0.1)
    os.kill(rank.pid, signal.SIGKILL)
    assert await wait_for_end_reason(cluster, last.launch) == "process-exited"


async def test_drain_action_lets_streams_finish(cluster: Cluster, gpus: FakeGpus) -> None:
    (before,) = await cluster.ready("a")
    response, task = await start(cluster, 300, at=20, group="a")
    gpus.nvml.gpu(1, action=4)
    gpus.kernel.xid(1, 48, "An uncorrectable double bit error (DBE) has been detected")

    async def unfit() -> bool:
        endpoint = await cluster.endpoint("a")
        return endpoint is not None and endpoint.state == "unfit"

    await until(unfit, 15, "no new work")
    later = await watch(cluster.url, body(tokens=5))
    assert later.error is None and len(later.ids) == 5

    async def ran_on() -> str:
        record = await cluster.stream(later.stream)
        return record.group if record else ""

    assert await until(ran_on, 15, "the later stream is recorded") == "b"
    await task
    assert response.error is None and len(response.ids) == 300
    record = await cluster.stream(response.stream)
    assert record is not None and record.migrations == 0, "it finished where it was"
    assert await wait_for_end_reason(cluster, before.launch) == "device"
    held = await gpu_is(cluster, 1, "drain")
    assert held.held and "reset" in held.action
    # the operator has reset it: the driver says so, and the group begins again
    gpus.nvml.gpu(1, action=0)
    gpus.kernel.xid(1, 154, "GPU recovery action changed from 0x4 (Drain and Reset) to 0x0 (None)")
    await cluster.ready("a", above=before.generation)


async def test_a_gpu_that_needs_a_reset_is_found_without_any_line(cluster: Cluster, gpus: FakeGpus) -> None:
    (before,) = await cluster.ready("a")
    gpus.nvml.gpu(0, ret=16)
    assert await wait_for_end_reason(cluster, before.launch) == "device"
    assert (await gpu_is(cluster, 0, "reset")).reason == "reset-required"


async def test_a_driver_that_hangs_stops_nothing_that_runs(cluster: Cluster, gpus: FakeGpus) -> None:
    (before,) = await cluster.ready("a")
    gpus.nvml.sleeps("nvmlDeviceGetFieldValues", 600.0)
    await gpu_is(cluster, 0, "unknown", 30.0)
    gpus.kernel.write("NVRM: something of no interest")
    served = await watch(cluster.url, body(tokens=5), group="a")
    assert served.error is None
    after = await cluster.endpoint("a")
    assert after is not None and after.launch == before.launch
    await until(lambda: "driver-silent" in cluster.log("noded"), 30, "the daemon has noticed the hang")
    (await cluster.rank("a", 0)).kill()
    await cluster.ready("a", above=before.generation)
    assert (await gpu_at(cluster, 0)).state == "unknown", "a restart does not wait for the driver"
    assert not await cluster.events("launch.warning")


async def test_a_storm_of_equal_lines_is_one_finding_with_their_count(cluster: Cluster, gpus: FakeGpus) -> None:
    async def write_xid(index: int, row: str) -> None:
        while True:
            try:
                gpus.kernel.xid(index, 63, f"Row Remapper: New row{row} marked for remapping")
                return
            except BlockingIOError:  # its reader is behind
                await asyncio.sleep(0.001)

    for number in range(3000):
        await write_xid(2, f" (0x{number:016x})")
    await write_xid(3, "")

    async def both() -> list[Any]:
        records = [await gpu_at(cluster, index) for index in (2, 3)]
        counts = [gpu.findings[0].count if gpu and gpu.findings else 0 for gpu in records]
        return counts if counts == [3000, 1] else []

    assert await until(both, 30, "both findings, every line counted")
    assert len(await cluster.events("gpu.finding")) <= 2


async def test_drain_survives_daemon_restart(cluster: Cluster, gpus: FakeGpus) -> None:
    (before,) = await cluster.ready("a")
    (other,) = await cluster.ready("b")
    _, task = await start(cluster, 600, at=20, group="a")
    gpus.nvml.gpu(1, action=4)
    gpus.kernel.xid(1, 48, "An uncorrectable double bit error (DBE) has been detected")
    await gpu_is(cluster, 1, "drain")
    daemon = cluster.processes["noded"]
    daemon.send_signal(signal.SIGKILL)
    daemon.wait()
    cluster.start_daemon()
    assert await wait_for_end_reason(cluster, before.launch) == "device"
    task.cancel()
    assert (await gpu_is(cluster, 1, "drain")).held

    async def waits() -> bool:
        return "GPU 1" in (await cluster.status("a")).message

    await until(waits, 15, "the group says what it waits for")
    (same,) = await cluster.ready("b")
    assert same.launch == other.launch, "what runs elsewhere is not touched"
