"""Who leads: after a clean stop, a restart, a lost lease and a bug."""

from __future__ import annotations

import pytest

from infctl.store.codec import encode
from infctl.store.records import PoolSpec
from infctl_daemon.controller import driver
from tests.support.fakes.memory_cluster import K, memory_cluster


async def test_a_stopped_leader_hands_over_without_waiting_for_its_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1, 1) as cluster:
        cluster.start("n2")
        await cluster.stop("n1")
        await cluster.until(lambda: cluster.leader == "n2", "n2 leads")


async def test_a_restarted_leader_does_not_wait_for_its_old_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1) as cluster:
        await cluster.stop("n1", kill=True)
        assert cluster.leader == "n1"
        cluster.start("n1")
        await cluster.apply(1)
        await cluster.until(cluster.is_complete, "the group runs")


async def test_a_lone_leader_that_lost_its_lease_leads_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1) as cluster:
        await cluster.expire_leader()
        await cluster.apply(1)
        await cluster.until(cluster.is_complete, "the group runs")


async def test_without_templates_nothing_is_planned_until_one_appears(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1) as cluster:
        planned_for = []
        plan = driver.plan
        monkeypatch.setattr(driver, "plan", lambda *given: planned_for.append(given[0].pools) or plan(*given))
        await cluster.store.put(K.pool_spec("plain"), encode(PoolSpec(name="plain", model="m")))
        rounds = iter(range(50, -1, -1))
        await cluster.until(lambda: not next(rounds), "the leader has seen it")
        assert not planned_for
        await cluster.apply(1)
        await cluster.until(cluster.is_complete, "the group runs")


async def test_a_leader_with_a_bug_makes_way_and_keeps_running(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1, 1) as cluster:
        cluster.connections["n1"].before_write = lambda compares, ops: 1 / 0
        cluster.start("n2")
        await cluster.apply(2)
        await cluster.until(cluster.is_complete, "the groups run")
        assert cluster.leader == "n2" and not cluster.tasks["n1"].done()
        metrics = {metric.name: rows for metric, rows in cluster.controllers["n1"].metrics()}
        assert (metrics["infctl_controller_errors"], metrics["infctl_controller_leader"]) == ({(): 1}, {(): 0})
