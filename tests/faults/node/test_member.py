"""The daemon of a member host in a multi-host launch. The test acts as the owner."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from infctl.ports.store import Delete
from infctl.store.codec import encode
from infctl.store.records.cluster import FaultNotice, Generation, GroupSpec, Host, LaunchPlan, LaunchRecord
from infctl_daemon.engine.identity import identify
from tests.support.clusters.loopback_hosts import Hosts, hosts_cluster
from tests.support.clusters.noded import QUICK, until

pytestmark = [pytest.mark.faults, pytest.mark.simulated]
LAUNCH = "g-aaaaaaaa"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Hosts]:
    async with hosts_cluster(tmp_path, ("a",)) as cluster:
        yield cluster


async def write_plan(cluster: Hosts, launch: str = LAUNCH, *, load: float = 60.0, revision: str = "") -> LaunchPlan:
    """Node `z` owns a launch of two hosts; its engine never answers. Ours is the second."""
    spec: GroupSpec = cluster.spec(
        "g",
        node="z",
        hosts=[Host(node="z"), Host(node="a")],
        restart=msgspec.structs.replace(QUICK, load_deadline=load),
    )
    revision = revision or identify(spec.model_path, "", "", 0).content
    plan = LaunchPlan(
        launch=launch, group="g", owner="z", spec=spec, served_model="tiny", revision=revision, leader="127.0.0.1",
        rendezvous=1, url="http://127.0.0.1:1", content=revision,
    )  # fmt: skip
    keys = cluster.keys
    store = cluster.store
    await store.put(keys.group_generation("g"), encode(Generation(generation=1, launch=launch, owner="z")))
    await store.put(keys.group_launch("g", launch), encode(LaunchRecord(launch=launch, group="g", node="z")))
    await store.put(keys.launch_plan("g", launch), encode(plan))
    return plan


async def wait_for_start(cluster: Hosts, launch: str = LAUNCH) -> None:
    async def has_started() -> bool:
        return (await cluster.parts(launch)).get("a") is not None and bool(cluster.daemons["a"].living("g"))

    await until(has_started, 20, "the part has begun")


async def test_member_refuses_other_model(cluster: Hosts) -> None:
    await write_plan(cluster, revision="another")
    notice = await cluster.fault(LAUNCH, "g")
    assert notice.reason == "weights-wrong" and "another" in notice.evidence and notice.by == "node/a"
    assert not cluster.daemons["a"].part("g")


async def test_member_load_timeout_ends_launch(cluster: Hosts) -> None:
    await write_plan(cluster, load=2.0)
    notice = await cluster.fault(LAUNCH, "g")
    assert notice.reason == "load-timeout" and notice.evidence.startswith("node/a: ")
    await cluster.gone("g")


async def test_member_follows_replaced_launch(cluster: Hosts) -> None:
    await write_plan(cluster)
    await wait_for_start(cluster)
    old = cluster.daemons["a"].part("g")
    await write_plan(cluster, "g-bbbbbbbb")
    await wait_for_start(cluster, "g-bbbbbbbb")
    assert not {p.pid for p in old} & {p.pid for p in cluster.daemons["a"].living("g")}
    assert await cluster.store.get(cluster.keys.fault("g", LAUNCH)) is None


async def test_member_skips_ended_launch(cluster: Hosts) -> None:
    daemon = cluster.daemons["a"]
    notice = FaultNotice(fault_id="f1", group="g", launch=LAUNCH, generation=1, reason="process-exited", at_ms=1.0)
    await cluster.put(cluster.keys.fault("g", LAUNCH), notice)
    await write_plan(cluster)
    await asyncio.sleep(1.5)
    assert not daemon.part("g") and not await cluster.parts(LAUNCH)


async def test_planned_stop_waits_for_owner(cluster: Hosts) -> None:
    await write_plan(cluster)
    await wait_for_start(cluster)
    owner_part = cluster.keys.group_rank("g", LAUNCH, "z")
    await cluster.store.put(owner_part, encode(msgspec.structs.replace((await cluster.parts(LAUNCH))["a"], node="z")))
    notice = FaultNotice(fault_id="f1", group="g", launch=LAUNCH, generation=1, reason="drained", at_ms=1.0)
    await cluster.put(cluster.keys.fault("g", LAUNCH), notice)
    await asyncio.sleep(1.5)
    assert cluster.daemons["a"].living("g"), "node-rank 0 is still there"
    await cluster.store.txn([], [Delete(owner_part)])
    await cluster.gone("g", 5.0)


async def test_member_supervises_while_etcd_is_frozen(cluster: Hosts) -> None:
    await write_plan(cluster)
    await wait_for_start(cluster)
    daemon = cluster.daemons["a"]
    cluster.etcd.freeze()
    try:
        await asyncio.sleep(12.0)  # longer than the lease
        assert daemon.living("g")
        os.kill(daemon.rank("g"), signal.SIGKILL)
        await cluster.gone("g", 5.0)
    finally:
        cluster.etcd.thaw()
    assert (await cluster.fault(LAUNCH, "g")).reason == "process-exited"
