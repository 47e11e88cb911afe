"""A group that spans several hosts, each with its own daemon, starts and fails as one launch."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import psutil
import pytest

from tests.support.clusters.loopback_hosts import Hosts, hosts_cluster
from tests.support.clusters.noded import QUICK, until

pytestmark = [pytest.mark.faults]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Hosts]:
    async with hosts_cluster(tmp_path) as cluster:
        yield cluster


@pytest.mark.parametrize("host", [pytest.param("a", marks=pytest.mark.simulated), "c"], ids=["owner", "member"])
async def test_dead_rank_relaunches_on_all_hosts(cluster: Hosts, host: str) -> None:
    await cluster.apply(cluster.spread())
    first = await cluster.ready("g")
    parts = await cluster.parts(first.launch)
    assert {n: (p.node_rank, p.state, p.ranks) for n, p in parts.items()} == {
        "a": (0, "loaded", 1), "b": (1, "loaded", 1), "c": (2, "loaded", 1),
    }  # fmt: skip
    assert first.node == "a"
    before = {node: {p.pid for p in daemon.part("g")} for node, daemon in cluster.daemons.items()}
    os.kill(cluster.daemons[host].rank("g"), signal.SIGKILL)
    notice = await cluster.fault(first.launch, "g")
    # the other ranks end when they miss theirs, and another host may be the first to tell
    assert notice.by in {f"node/{node}" for node in cluster.daemons}
    assert notice.reason == "process-exited" and "scheduler" in notice.evidence
    second = await cluster.ready("g", not_launch=first.launch)
    assert second.generation > first.generation
    for node, daemon in cluster.daemons.items():
        assert not before[node] & {p.pid for p in daemon.living("g")}, node
    assert set(await cluster.parts(second.launch)) == {"a", "b", "c"}
    assert not await cluster.parts(first.launch)


@pytest.mark.simulated
async def test_a_group_is_deleted_on_every_host(cluster: Hosts) -> None:
    await cluster.apply(cluster.spread())
    first = await cluster.ready("g")
    for daemon in cluster.daemons.values():
        daemon.part("g")
    await cluster.delete("g")
    await cluster.gone("g")
    assert (await cluster.fault(first.launch, "g")).reason == "deleted"

    async def no_keys() -> bool:
        return not await cluster.parts(first.launch)

    await until(no_keys, 10, "the rank keys are gone")


@pytest.mark.simulated
async def test_member_is_adopted(cluster: Hosts) -> None:
    await cluster.apply(cluster.spread())
    first = await cluster.ready("g")
    daemon = cluster.daemons["b"]
    processes = daemon.part("g")
    daemon.signal(signal.SIGKILL)
    await daemon.ended()

    async def is_unfit() -> bool:
        endpoint = await cluster.endpoint("g")
        return endpoint is not None and endpoint.state == "unfit"

    await until(is_unfit, 15, "the endpoint is out of routing when the host's lease is over")
    daemon.start()

    async def is_ready() -> bool:
        endpoint = await cluster.endpoint("g")
        return endpoint is not None and endpoint.state == "ready" and endpoint.launch == first.launch

    await until(is_ready, 20, "the endpoint is back")
    assert daemon.part("g") == processes and len(daemon.living("g")) == len(processes)
    await asyncio.sleep(1.0)
    assert (await cluster.parts(first.launch))["b"].state == "loaded"


@pytest.mark.simulated
async def test_frozen_member_rank_is_a_hang(cluster: Hosts) -> None:
    await cluster.apply(cluster.spread())
    first = await cluster.ready("g")
    old = {p.pid for daemon in cluster.daemons.values() for p in daemon.part("g")}
    os.kill(cluster.daemons["c"].rank("g"), signal.SIGSTOP)

    async def is_hang_reported() -> bool:
        # a rank that dies of the member's kill may be told of first; the cause takes its place
        notice = await cluster.fault(first.launch, "g", seconds=40.0)
        return (notice.by, notice.reason) == ("node/c", "hang")

    await until(is_hang_reported, 40.0, "the notice says why")
    await cluster.ready("g", not_launch=first.launch)
    assert not old & {p.pid for daemon in cluster.daemons.values() for p in daemon.living("g")}


@pytest.mark.simulated
async def test_members_survive_owner_daemon_kill(cluster: Hosts) -> None:
    """Its lease ends, but its engine answers the members' probes, so nothing is killed."""
    await cluster.apply(cluster.spread())
    first = await cluster.ready("g")
    parts = {node: daemon.part("g") for node, daemon in cluster.daemons.items()}
    owner = cluster.daemons["a"]
    owner.signal(signal.SIGKILL)
    await owner.ended()

    async def is_withdrawn() -> bool:
        return await cluster.endpoint("g") is None

    await until(is_withdrawn, 15, "the endpoint went with the lease")
    await asyncio.sleep(15.0)  # longer than the probes that would end it
    owner.start()
    adopted = await cluster.ready("g")
    assert adopted.launch == first.launch and adopted.generation > first.generation
    assert {node: daemon.part("g") for node, daemon in cluster.daemons.items()} == parts
    assert all(len(daemon.living("g")) == len(parts[node]) for node, daemon in cluster.daemons.items())


@pytest.mark.simulated
async def test_member_ends_launch_of_lost_owner(cluster: Hosts) -> None:
    await cluster.apply(cluster.spread())
    first = await cluster.ready("g")
    owner = cluster.daemons["a"]
    for daemon in cluster.daemons.values():
        daemon.part("g")
    owner.signal(signal.SIGKILL)
    for process in owner.part("g"):
        os.kill(process.pid, signal.SIGSTOP)  # a host that loses power closes no connection
    notice = await cluster.fault(first.launch, "g", seconds=90.0)
    assert notice.by in ("node/b", "node/c") and notice.reason == "host-lost"
    for process in owner.part("g")[::-1]:
        os.kill(process.pid, signal.SIGKILL)
    await cluster.gone("g")
    await owner.ended()
    owner.start()
    second = await cluster.ready("g", not_launch=first.launch)
    assert set(await cluster.parts(second.launch)) == {"a", "b", "c"}


@pytest.mark.simulated
async def test_load_timeout_ends_launch_on_all_hosts(cluster: Hosts) -> None:
    """Its rank is frozen while it loads; whoever's deadline is first ends it for all."""
    slow = msgspec.structs.replace(QUICK, load_deadline=12.0, attempts=0)  # its ranks are there before that
    args = ["--sim-load-seconds", "60", "--sim-decode-seconds", "0.01"]
    await cluster.apply(cluster.spread(restart=slow, engine_args=args))

    async def is_loading() -> bool:
        return any("::scheduler" in p.title for p in cluster.daemons["b"].part("g"))

    await until(is_loading, 15, "the rank on b is there")
    os.kill(cluster.daemons["b"].rank("g"), signal.SIGSTOP)
    status = await cluster.status("g", phase="failed", seconds=30.0)
    assert status.reason == "load-timeout"
    await cluster.gone("g")


@pytest.mark.simulated
@pytest.mark.parametrize("point", ["spawn", "spawned", "recorded", "part-loaded"])
async def test_member_daemon_crash_during_start(tmp_path: Path, point: str) -> None:
    async with hosts_cluster(tmp_path, ("a", "b"), crash_at={"b": point}) as cluster:
        await cluster.apply(cluster.spread(over=("a", "b")))
        daemon = cluster.daemons["b"]
        assert await daemon.ended() != 0
        for noded in cluster.daemons.values():
            noded.part("g")
        daemon.start()
        endpoint = await cluster.ready("g", seconds=40.0)
        parts = await cluster.parts(endpoint.launch)
        assert {node: part.state for node, part in parts.items()} == {"a": "loaded", "b": "loaded"}
        mains = {node: noded.part("g")[0] for node, noded in cluster.daemons.items()}
        running = {
            p.pid for p in psutil.process_iter() if "--node-rank" in _argv(p) and str(tmp_path) in " ".join(_argv(p))
        }
        assert running == {p.pid for p in mains.values()}


def _argv(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.Error:
        return []


@pytest.mark.simulated
async def test_missing_host_is_named_in_status(cluster: Hosts) -> None:
    await cluster.apply(cluster.spread(over=("a", "b", "d")))

    async def is_host_named() -> bool:
        return "node/d" in (await cluster.status("g")).message

    await until(is_host_named, 10, "the status names the host")
    assert await cluster.endpoint("g") is None
