"""Who leads: after a clean stop, a restart, a lost lease and a bug."""

import pytest

from infctl.store.codec import encode
from infctl.store.records.cluster import PoolSpec
from infctl_daemon.controller import driver
from tests.support.fakes.memory_cluster import K, memory_cluster


async def test_stopped_leader_resigns(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1, 1) as cluster:
        cluster.start("n2")
        await cluster.stop("n1")
        await cluster.until(lambda: cluster.leader == "n2", "n2 leads")


async def test_restarted_leader_takes_over_own_key(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1) as cluster:
        await cluster.stop("n1", kill=True)
        assert cluster.leader == "n1"
        cluster.start("n1")
        await cluster.apply(1)
        await cluster.until(cluster.is_complete, "the group runs")


async def test_lone_leader_is_reelected(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1) as cluster:
        await cluster.expire_leader()
        await cluster.apply(1)
        await cluster.until(cluster.is_complete, "the group runs")


async def test_no_plans_without_templates(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1) as cluster:
        planned_for = []
        plan = driver.plan
        monkeypatch.setattr(driver, "plan", lambda *args: planned_for.append(args[0].pools) or plan(*args))
        await cluster.store.put(K.pool_spec("plain"), encode(PoolSpec(name="plain", model="m")))
        rounds = iter(range(50, -1, -1))
        await cluster.until(lambda: not next(rounds), "the leader has seen it")
        assert not planned_for
        await cluster.apply(1)
        await cluster.until(cluster.is_complete, "the group runs")


async def test_internal_error_gives_up_lead(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1, 1) as cluster:
        cluster.connections["n1"].before_write = lambda compares, ops: 1 / 0
        cluster.start("n2")
        await cluster.apply(2)
        await cluster.until(cluster.is_complete, "the groups run")
        assert cluster.leader == "n2" and not cluster.tasks["n1"].done()
        metrics = {metric.name: rows for metric, rows in cluster.controllers["n1"].metrics()}
        assert (metrics["infctl_controller_errors"], metrics["infctl_controller_leader"]) == ({(): 1}, {(): 0})
