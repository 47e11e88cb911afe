"""Draining and cordoning a node that runs ranks of another node's group."""

import asyncio
import signal
from collections.abc import AsyncIterator

import psutil
import pytest
import pytest_asyncio
import yaml

from infctl.ports.store import Delete, Put
from infctl.store.codec import decode, encode
from infctl.store.records.cluster import GroupStatus, PoolSpec
from infctl.store.records.intents import Hold, Intent, IntentStatus
from infctl_daemon.proc import kill
from infctl_daemon.proc.state_file import StateFile
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.processes.containers import remove_cgroups

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(240),
]

TOKEN_S = 0.02
SIM = ["--sim-decode-seconds", str(TOKEN_S), "--sim-load-seconds", "0.1"]
DRAIN = ("drain", "node/n2", "--yes", "--allow-below-min")


class TwoHosts:
    """`n1` owns the group `g`, `n2` has its second rank and nothing else."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    async def apply(self, name: str = "g") -> None:
        spec = {
            "pool": "tiny", "hosts": [{"node": "n1"}, {"node": "n2"}], "engine": "sim", "tensorParallel": 2,
            "modelPath": str(self.cluster.folder / "model"), "maxRunning": 16, "maxQueued": 16, "engineArgs": SIM,
            "health": {"warmup": False},
        }  # fmt: skip
        document = {"apiVersion": "infctl/v1", "kind": "Group", "metadata": {"name": name}, "spec": spec}
        file = self.cluster.folder / f"{name}.yaml"
        file.write_text(yaml.safe_dump(document))
        code, out, err = await self.cluster.cli("apply", "-f", str(file))
        assert code == 0, out + err

    def processes(self, group: str = "g") -> list[psutil.Process]:
        """Of the group's launch on both hosts, as their daemons recorded them."""
        folder = self.cluster.folder
        files = (StateFile(folder / "node"), StateFile(folder / "node2" / "parts"))
        recorded = [file.read(group).processes for file in files]
        assert all(recorded), "each host has its part"
        return [psutil.Process(p.pid) for processes in recorded for p in processes]

    async def statuses(self) -> dict[str, IntentStatus]:
        """Of the only intent, by executor."""
        keys = self.cluster.keys
        by_node = {}
        for kv in (await self.cluster.store.range(keys.intents)).kvs:
            if len(parts := keys.parts(kv.key)) == 4:
                by_node[parts[3]] = decode(IntentStatus, kv.value)
        return by_node

    async def stage(self, wanted: str) -> IntentStatus:
        async def read_status() -> IntentStatus | None:
            status = (await self.statuses()).get("n1")
            return status if status and any(g.stage == wanted for g in status.groups) else None

        reached: IntentStatus = await until(read_status, 15, f"the group is {wanted}")
        return reached

    async def wait_for_member(self) -> None:
        """The member has no group of its own to drain, and says so when it comes to it: nobody waits for that."""

        async def is_done() -> bool:
            status = (await self.statuses()).get("n2")
            return status is not None and status.state == "done"

        await until(is_done, 15, "n2 has closed the intent")

    async def stream(self, tokens: int) -> tuple[Seen, asyncio.Task[Seen]]:
        output = Seen()
        task = asyncio.create_task(watch(self.cluster.url, body(tokens=tokens), output, group="g", timeout=200))
        await until(lambda: len(output.ids) >= 3 or task.done(), 20, "3 tokens")
        return output, task

    async def hold(self) -> Hold | None:
        kv = await self.cluster.store.get(self.cluster.keys.group_hold("g"))
        return decode(Hold, kv.value) if kv else None

    async def nodes(self) -> dict[str, str]:
        """Their phases, as people see them."""
        _, out, _ = await self.cluster.cli("get", "nodes", "--no-headers")
        return {line.split()[0]: line.split()[1] for line in out.splitlines()}

    def close(self) -> None:
        daemon = self.cluster.processes["noded2"]
        state = StateFile(self.cluster.folder / "node2" / "parts")
        if daemon.poll() is None:
            daemon.terminate()
            daemon.wait(60)
        for group in state.groups():
            if processes := state.leftovers(group):
                kill.kill_recorded(processes[0].ident, frozenset(p.ident for p in processes))
        remove_cgroups(self.cluster.folder / "node2")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[TwoHosts]:
    folder = tmp_path_factory.mktemp("cluster")
    async with running(folder, []) as cluster:
        hosts = TwoHosts(cluster)
        hosts.cluster.start_other_daemon(2)
        try:
            yield hosts
        finally:
            hosts.close()


@pytest_asyncio.fixture(loop_scope="module")
async def hosts(shared: TwoHosts) -> AsyncIterator[TwoHosts]:
    """As at first, whatever the test before left: no intents, no holds, no cordons, the group serves."""
    cluster = shared.cluster
    keys = shared.cluster.keys
    pool = PoolSpec(name="tiny", model="tiny")
    await cluster.store.txn([], [Delete(keys.intents, prefix=True), Put(keys.pool_spec("tiny"), encode(pool))])
    stale_keys = [keys.node_spec("n1"), keys.node_spec("n2"), keys.disruption("tiny"), keys.group_hold("g")]
    await cluster.store.txn([], [Delete(key) for key in stale_keys])
    await shared.apply()
    await cluster.healthy("g")
    yield shared


def living_pids(processes: list[psutil.Process]) -> list[int]:
    return [p.pid for p in processes if p.is_running() and p.status() != psutil.STATUS_ZOMBIE]


async def test_member_node_drain_finishes_streams(hosts: TwoHosts) -> None:
    cluster = hosts.cluster
    keys = hosts.cluster.keys
    (before,) = await cluster.ready("g")
    processes = hosts.processes()
    tokens = await cluster.outlasts(3, TOKEN_S)
    _, task = await hosts.stream(tokens)
    draining = asyncio.create_task(cluster.cli(*DRAIN, "-m", "new fan", timeout=60))

    await hosts.stage("finishing")
    await hosts.wait_for_member()
    statuses = await hosts.statuses()
    assert {node: status.state for node, status in statuses.items()} == {"n1": "running", "n2": "done"}
    hold = await hosts.hold()
    assert hold is not None and (hold.by, hold.state, hold.reason) == ("node/n2", "draining", "new fan")
    intents = [kv for kv in (await cluster.store.range(keys.intents)).kvs if len(keys.parts(kv.key)) == 2]
    assert [decode(Intent, kv.value).executors for kv in intents] == [["n2", "n1"]]
    assert [kv.lease for kv in intents] == [0], "one of two has closed it: it stays"
    assert await hosts.nodes() == {"n1": "Ready", "n2": "Draining"}

    code, out, err = await draining
    assert (code, out) == (0, "node/n2 drained\n"), err
    assert "group/g on node/n1: ready" in err and "group/g finishing" in err
    assert living_pids(processes) == [], "on neither host"
    finished = await task
    assert finished.done and finished.error is None and len(finished.ids) == tokens
    record = await cluster.stream(finished.stream)
    assert record is not None and record.migrations == 0
    assert all(kv.lease for kv in (await cluster.store.range(keys.intents)).kvs), "what all have closed fades"
    assert await hosts.nodes() == {"n1": "Ready", "n2": "Drained"}
    assert (await cluster.status("g")).node == "n1"

    code, out, err = await cluster.cli("undrain", "node/n2")
    assert (code, out) == (0, "node/n2 undrained (node/n1: 1 group starts again)\n"), err
    await cluster.ready("g", above=before.generation)
    assert len({p.pid for p in hosts.processes()} - {p.pid for p in processes}) >= 2
    assert (await hosts.nodes(), await hosts.hold()) == ({"n1": "Ready", "n2": "Ready"}, None)
    assert (await cluster.cli("undrain", "node/n2"))[:2] == (0, "node/n2 is not drained\n")


async def test_member_node_drain_survives_owner_daemon_kill(hosts: TwoHosts) -> None:
    cluster = hosts.cluster
    processes = hosts.processes()
    tokens = await cluster.outlasts(3, TOKEN_S)
    _, task = await hosts.stream(tokens)
    draining = asyncio.create_task(cluster.cli(*DRAIN, timeout=100))
    await hosts.stage("finishing")
    await hosts.wait_for_member()
    cluster.processes["noded"].kill()
    cluster.processes["noded"].wait(45)
    cluster.start_daemon()
    code, out, err = await draining
    assert code == 0 and out.startswith("node/n2 drained"), err
    assert living_pids(processes) == []
    finished = await asyncio.wait_for(task, 60)
    assert finished.done and len(finished.ids) == tokens
    hold = await hosts.hold()
    assert hold is not None and hold.state == "drained"


async def test_member_node_undrain_loses_nothing(hosts: TwoHosts) -> None:
    cluster = hosts.cluster
    (before,) = await cluster.ready("g")
    tokens = await cluster.outlasts(3, TOKEN_S)
    _, task = await hosts.stream(tokens)
    draining = asyncio.create_task(cluster.cli(*DRAIN, timeout=60))
    await hosts.stage("finishing")
    code, out, err = await cluster.cli("undrain", "node/n2")
    assert code == 0 and out.startswith("node/n2 undrained"), out + err
    code, out, err = await draining
    assert code == 1 and "undrained" in out and "reason: Undrained" in err
    (after,) = await cluster.ready("g")
    assert (after.launch, after.generation, after.state) == (before.launch, before.generation, "ready")
    assert (await hosts.nodes(), await hosts.hold()) == ({"n1": "Ready", "n2": "Ready"}, None)
    finished = await task
    assert finished.done and len(finished.ids) == tokens


async def test_blocked_drain_names_rule_and_owner(hosts: TwoHosts) -> None:
    cluster = hosts.cluster
    pool = PoolSpec(name="tiny", model="tiny", min_ready=1)
    await cluster.store.put(cluster.keys.pool_spec("tiny"), encode(pool))
    (before,) = await cluster.ready("g")
    code, out, err = await cluster.cli("drain", "node/n2", "--yes", "--deadline", "6s", timeout=60)
    assert (code, out) == (6, ""), err
    assert "node/n1: MinReady" in err
    (after,) = await cluster.ready("g")
    assert (after.launch, after.state) == (before.launch, "ready")
    assert await hosts.hold() is None


async def test_cordoned_member_blocks_only_new_groups(hosts: TwoHosts) -> None:
    cluster = hosts.cluster
    (before,) = await cluster.ready("g")
    assert (await cluster.cli("cordon", "node/n2", "-m", "fan"))[:2] == (0, "node/n2 cordoned\n")
    await hosts.apply("new")
    hosts.processes()[-1].send_signal(signal.SIGKILL)
    await cluster.ready("g", above=before.generation)

    async def is_waiting() -> bool:
        status = await cluster.read_record(cluster.keys.group_status("new"), GroupStatus)
        return status is not None and status.message == "waiting: node/n2 is cordoned"

    await until(is_waiting, 20, "it says what it waits for")
    assert await cluster.endpoint("new") is None
    code, _, err = await cluster.cli("restart", "group/g", "--yes", timeout=30)
    assert code == 6 and "node/n2 is cordoned" in err
    assert (await cluster.cli("uncordon", "node/n2"))[:2] == (0, "node/n2 uncordoned\n")
    await cluster.ready("new")
    await cluster.store.txn([], [Delete(cluster.keys.group_spec("new"))])
