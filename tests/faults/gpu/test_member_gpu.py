"""GPU faults on a member host of a multi-host group, with two daemons, a gateway and fake GPUs."""

import asyncio
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from infctl.store.codec import decode
from infctl.store.records.cluster import EndpointRecord, FaultNotice, NodeStatus, RankPart
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.proc import kill
from infctl_daemon.proc.state_file import StateFile
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.engines.engine_env import ENGINE_ENV
from tests.support.gpu.gpu_cluster import watching
from tests.support.gpu.gpus import FakeGpus
from tests.support.processes.containers import remove_cgroups
from tests.support.store.etcd import Reader

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

SIM = ["--sim-decode-seconds", "0.02", "--sim-load-seconds", "0.1", "--sim-named-memory"]
RESTART = {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000}
DRAIN = {"handOverSeconds": 5.0, "deadlineSeconds": 30.0, "killGraceSeconds": 4.0}
ACTION_NONE = "GPU recovery action changed from 0x4 (Drain and Reset) to 0x0 (None)"


class TwoHosts:
    """`n1` owns the groups: `g` has its second rank on GPU 0 of `n2`, `b` runs on `n1` alone."""

    def __init__(self, cluster: Cluster, owners: FakeGpus, members: FakeGpus) -> None:
        self.cluster = cluster
        self.owners = owners
        self.members = members

    def start_member(self) -> None:
        folder = self.cluster.folder
        cluster = self.cluster
        config = self.members.write(folder / "node2.yaml")
        command = [str(BIN / "infctl-noded"), "--node", "n2", "--state-dir", str(folder / "node2")]
        command += ["--run-dir", str(folder / "run2"), "--read-api", "127.0.0.1:0", "--config", str(config)]
        before = cluster.env
        cluster.env = {**before, **self.members.nvml.env}
        try:
            cluster.spawn("noded2", command)
        finally:
            cluster.env = before

    async def apply(self) -> None:
        model = self.cluster.folder / "model"
        if not model.exists():
            write_model(model)
        head = {"apiVersion": "infctl/v1"}
        both = [{"node": "n1", "gpus": [0]}, {"node": "n2", "gpus": [0]}]
        documents: list[dict[str, Any]] = [
            {**head, "kind": "Pool", "metadata": {"name": "tiny"}, "spec": {"model": "tiny"}}
        ]
        for name, hosts in (("g", both), ("b", [{"node": "n1", "gpus": [2, 3]}])):
            spec = {
                "pool": "tiny", "hosts": hosts, "engine": "sim", "tensorParallel": 2, "modelPath": str(model),
                "maxRunning": 16, "maxQueued": 16, "engineArgs": SIM, "env": ENGINE_ENV, "restart": RESTART,
                "drain": DRAIN, "health": {"warmup": False},
            }  # fmt: skip
            documents.append({**head, "kind": "Group", "metadata": {"name": name}, "spec": spec})
        file = self.cluster.folder / "two.yaml"
        file.write_text(yaml.safe_dump_all(documents))
        code, out, err = await self.cluster.cli("apply", "-f", str(file))
        assert code == 0, out + err

    async def endpoint_is(self, state: str, seconds: float = 10.0) -> EndpointRecord:
        async def look() -> EndpointRecord | None:
            endpoint = await self.cluster.endpoint("g")
            return endpoint if endpoint is not None and endpoint.state == state else None

        endpoint: EndpointRecord = await until(look, seconds, f"the endpoint of g is {state}")
        return endpoint

    async def part(self, launch: str) -> RankPart:
        part = await self.cluster.read_record(f"{self.cluster.keys.group('g')}ranks/{launch}/n2", RankPart)
        assert isinstance(part, RankPart)
        return part

    async def notice(self, launch: str, seconds: float = 20.0) -> FaultNotice:
        """The one that says why: ranks end each other, and the owner may have told first of one that only followed."""

        async def look() -> FaultNotice | None:
            of_launch = (fault for fault in await self.cluster.faults() if fault.launch == launch)
            return next((fault for fault in of_launch if fault.reason != "process-exited"), None)

        notice: FaultNotice = await until(look, seconds, f"{launch} is ended")
        return notice

    async def waits_for(self, *words: str, seconds: float = 15.0) -> None:
        async def look() -> bool:
            message = (await self.cluster.status("g")).message
            return all(word in message for word in words)

        await until(look, seconds, f"the group says {words}")

    async def finding(self, key: str) -> str:
        """Its id, as the member's status tells."""

        async def look() -> str:
            kv = await self.cluster.store.get(self.cluster.keys.node_status("n2"))
            gpus = decode(NodeStatus, kv.value).gpus if kv else []
            return next((finding.id for gpu in gpus for finding in gpu.findings if finding.key == key), "")

        finding_id: str = await until(look, 10, f"{key} on n2")
        return finding_id

    async def stream(self, tokens: int, at: int) -> tuple[Seen, asyncio.Task[Seen]]:
        response = Seen()
        task = asyncio.create_task(watch(self.cluster.url, body(tokens=tokens), response, group="g", timeout=200))
        await until(lambda: len(response.ids) >= at or task.done(), 20, f"{at} tokens")
        return response, task

    def close(self) -> None:
        folder = self.cluster.folder
        daemon = self.cluster.processes["noded2"]
        state = StateFile(folder / "node2" / "parts")
        if daemon.poll() is None:
            daemon.terminate()
            daemon.wait(60)
        for group in state.groups():
            if processes := state.leftovers(group):
                kill.kill_recorded(processes[0].ident, frozenset(p.ident for p in processes))
        remove_cgroups(folder / "node2")


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[TwoHosts]:
    owners = FakeGpus(tmp_path)
    members = FakeGpus(_folder(tmp_path / "n2"))
    try:
        async with running(tmp_path / "cluster", [], stops_groups=False, **watching(tmp_path, owners)) as cluster:
            two_hosts = TwoHosts(cluster, owners, members)
            two_hosts.start_member()
            try:
                await two_hosts.apply()
                await cluster.ready("g", "b", timeout=40)
                yield two_hosts
            finally:
                two_hosts.close()
    finally:
        owners.close()
        members.close()


def _folder(path: Path) -> Path:
    path.mkdir()
    return path


async def test_lost_member_gpu_ends_launch_and_migrates(hosts: TwoHosts) -> None:
    cluster = hosts.cluster
    expected = await watch(cluster.url, body(tokens=200), group="b")
    (before,) = await cluster.ready("g")
    response, task = await hosts.stream(200, at=50)
    hosts.members.nvml.gpu(0, ret=15)
    hosts.members.kernel.xid(0, 79, "GPU has fallen off the bus.")
    notice = await hosts.notice(before.launch, seconds=5)
    await task
    assert response.error is None and response.broken == []
    assert response.ids == expected.ids and response.done
    assert (notice.reason, notice.by) == ("device", "node/n2")
    assert await hosts.finding("xid-79") in (notice.fault_id, notice.caused_by), "one name for all that follows from it"
    await hosts.waits_for("waiting for node/n2", "GPU 0")
    assert await cluster.endpoint("g") is None
    endpoint = await cluster.endpoint("b")
    assert endpoint is not None and endpoint.state == "ready", "the owner's other group is not touched"


async def test_suspect_member_gpu_pauses_routing(hosts: TwoHosts) -> None:
    """It may last for half a second only: every change is read, whoever stands still meanwhile."""
    (before,) = await hosts.cluster.ready("g")
    store = hosts.cluster.store
    key = hosts.cluster.keys.endpoint("g")
    kv = await store.get(key)
    assert kv is not None

    def over(reader: Reader) -> bool:
        states = [decode(EndpointRecord, event.value).state for event in reader.events if event.value]
        return "unfit" in states and states[-1] == "ready"

    reader = Reader(store.watch(key, start_revision=kv.mod_revision + 1))
    try:
        hosts.members.kernel.xid(0, 109, "Ch 00000008, errorString CTX SWITCH TIMEOUT, Info 0x1234")
        await reader.until(over, 20)
    finally:
        await reader.close()
    back = await hosts.endpoint_is("ready")
    assert (back.launch, back.generation) == (before.launch, before.generation)
    assert (await hosts.part(before.launch)).doubt == ""


async def test_member_gpu_drains_before_launch_ends(hosts: TwoHosts) -> None:
    cluster = hosts.cluster
    (before,) = await cluster.ready("g")
    response, task = await hosts.stream(250, at=20)
    hosts.members.nvml.gpu(0, action=4)
    hosts.members.kernel.xid(0, 48, "An uncorrectable double bit error (DBE) has been detected")
    await hosts.endpoint_is("unfit", 3)
    finding = await hosts.finding("xid-48")
    await task
    assert response.error is None and len(response.ids) == 250
    record = await cluster.stream(response.stream)
    assert record is not None and record.migrations == 0, "it finished where it was"
    notice = await hosts.notice(before.launch)
    assert (notice.reason, notice.by) == ("device", "node/n1") and "node/n2" in notice.evidence
    assert notice.fault_id == finding
    await hosts.waits_for("waiting for node/n2", "GPU 0")
    hosts.members.nvml.gpu(0, action=0)
    hosts.members.kernel.xid(0, 154, ACTION_NONE)
    await cluster.ready("g", above=before.generation)


@pytest.mark.long
async def test_member_recovery_cancels_drain(hosts: TwoHosts) -> None:
    cluster = hosts.cluster
    (before,) = await cluster.ready("g")
    response, task = await hosts.stream(600, at=20)
    hosts.members.nvml.gpu(0, action=4)
    hosts.members.kernel.xid(0, 48, "An uncorrectable double bit error (DBE) has been detected")

    async def drains() -> bool:
        return (await hosts.part(before.launch)).drain and bool(await cluster.events("gpu.drain"))

    await until(drains, 8, "the launch is let finish")
    hosts.members.nvml.gpu(0, action=0)
    hosts.members.kernel.xid(0, 154, ACTION_NONE)
    back = await hosts.endpoint_is("ready", 8)
    await task
    assert response.error is None and len(response.ids) == 600
    await asyncio.sleep(4.0)  # longer than an idle launch is let be
    after = await hosts.endpoint_is("ready", 1)
    assert back.launch == after.launch == before.launch


@pytest.mark.long
async def test_member_finding_survives_owner_restart(hosts: TwoHosts) -> None:
    cluster = hosts.cluster
    (before,) = await cluster.ready("g")
    _, task = await hosts.stream(900, at=5)
    hosts.members.nvml.gpu(0, action=4)
    hosts.members.kernel.xid(0, 48, "An uncorrectable double bit error (DBE) has been detected")
    await hosts.endpoint_is("unfit", 3)
    daemon = cluster.processes["noded"]
    daemon.send_signal(signal.SIGKILL)
    daemon.wait(45)
    cluster.start_daemon()
    notice = await hosts.notice(before.launch, seconds=45)
    assert notice.reason == "device" and "node/n2" in notice.evidence
    await task
    await hosts.waits_for("waiting for node/n2", "GPU 0")
