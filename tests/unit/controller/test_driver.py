"""What the leader writes, and when it writes nothing."""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from infctl.domain.operations.planner import nodes
from infctl.ports.store import Compare, Delete, Op
from infctl.store.codec import encode
from infctl.store.records.cluster import Drain, FaultNotice, Generation, NodeSpec, PoolSpec
from infctl.store.records.controller import ControllerPause, Leader
from infctl.store.records.intents import Intent, IntentStatus
from tests.support.fakes.memory_cluster import K, MemoryCluster, memory_cluster


async def scale_and_settle(cluster: MemoryCluster, replicas: int) -> None:
    await cluster.apply(replicas)
    await cluster.until(cluster.is_complete, "the groups run")
    await cluster.plans("n1")


async def wait_some_rounds(cluster: MemoryCluster) -> None:
    """Give a leader that should do nothing the chance to act."""
    countdown = iter(range(50, -1, -1))
    await cluster.until(lambda: not next(countdown), "some rounds")


async def test_a_settled_pool_causes_no_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 2) as cluster:
        await scale_and_settle(cluster, 2)
        revision = cluster.store.revision
        await cluster.plans("n1")
        assert cluster.store.revision == revision
        assert cluster.events()["rollout.complete"] == 1


async def test_first_rollout_completes_when_replicas_load_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 2) as cluster:
        cluster.starts = False
        await cluster.apply(2)
        await cluster.until(lambda: len(cluster.groups) == 2, "both groups exist")
        cluster.loading = {min(cluster.groups)}
        cluster.starts = True
        await cluster.until(lambda: cluster.ready, "one group is ready")
        await cluster.plans("n1")
        cluster.loading = set()
        await scale_and_settle(cluster, 2)
        events = cluster.events()
        assert (events["rollout.progressing"], events["rollout.complete"]) == (1, 1)


async def test_scale_up_is_no_rollout(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 2) as cluster:
        await scale_and_settle(cluster, 1)
        await scale_and_settle(cluster, 2)
        events = cluster.events()
        assert (events["pool.scaled"], events["rollout.progressing"], events["rollout.complete"]) == (1, 1, 1)


@pytest.mark.parametrize("change", ["pause", "scale", "cordon"])
async def test_stale_write_fails(monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    async with memory_cluster(monkeypatch, 2) as cluster:
        await scale_and_settle(cluster, 1)
        connection = cluster.connections["n1"]

        def freeze_at_a_create(compares: Sequence[Compare], ops: Sequence[Op]) -> None:
            if any(op.key.startswith(K.groups) for op in ops):
                connection.running.clear()

        connection.before_write = freeze_at_a_create
        await cluster.apply(2)
        await cluster.until(lambda: not connection.running.is_set(), "a create is under way")
        if change == "pause":
            await cluster.store.put(K.controller_pause, encode(ControllerPause()))
        elif change == "scale":
            await cluster.apply(1)
        else:
            await cluster.store.put(K.node_spec("n1"), encode(NodeSpec(cordoned=True)))
        connection.before_write = lambda compares, ops: None
        connection.running.set()
        await wait_some_rounds(cluster)
        assert cluster.events()["group.created"] == 1
        await cluster.store.txn([], [Delete(K.controller_pause), Delete(K.node_spec("n1"))])
        await cluster.until(cluster.is_complete, "the controller goes on")


async def test_relist_after_outage_and_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 3) as cluster:
        await scale_and_settle(cluster, 1)
        cluster.store.unavailable = True
        await wait_some_rounds(cluster)
        cluster.store.unavailable = False
        await cluster.apply(3)
        await cluster.store.compact(cluster.store.revision)
        await cluster.until(cluster.is_complete, "the new groups run")
        assert cluster.events()["group.created"] == 3 and cluster.leader == "n1"


@pytest.mark.parametrize("record", ["pool", "group", "status", "node"])
async def test_an_unreadable_record_changes_nothing(monkeypatch: pytest.MonkeyPatch, record: str) -> None:
    async with memory_cluster(monkeypatch, 3, 3) as cluster:
        await scale_and_settle(cluster, 2)
        group = next(iter(cluster.groups.values()))
        keys = {"pool": K.pool_spec("p"), "group": K.group_spec(group.name), "status": K.pool_status("p")}
        revision = await cluster.store.put(keys.get(record, K.node_status(group.node)), b"{broken")
        await cluster.plans("n1")
        written = [event.key for event in cluster.store.history if event.mod_revision > revision]
        assert [key for key in written if not key.startswith(K.events)] == []
        assert cluster.events()["controller.unreadable"] == 1
        if record in ("pool", "status"):
            await scale_and_settle(cluster, 2)
            assert cluster.events()["group.created"] == 2


async def test_a_deleted_pool_leaves_only_generations(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 2) as cluster:
        await scale_and_settle(cluster, 2)
        await cluster.store.txn([], [Delete(K.pools, prefix=True)])
        await cluster.store.put(K.pool_answer("p"), b"{}")  # as a daemon may afterwards
        await cluster.until(lambda: not list(cluster.store.under(K.pools)), "the pool is gone")
        assert [kv.key.rpartition("/")[2] for kv in cluster.store.under(K.groups)] == ["generation"] * 2
        assert cluster.events()["group.draining"] == 2


async def test_a_pool_that_loses_its_template_keeps_its_spec(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1) as cluster:
        await scale_and_settle(cluster, 1)
        await cluster.store.put(K.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
        await cluster.until(lambda: not cluster.groups and cluster.status is None, "groups and status are gone")
        assert await cluster.store.get(K.pool_spec("p"))


async def test_drain_settings_change_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(monkeypatch, 1) as cluster:
        await scale_and_settle(cluster, 1)
        (before,) = cluster.groups.values()
        role = cluster.pool.roles["unified"]
        role = replace(role, template=replace(role.template, drain=Drain(deadline=77.0)))
        await cluster.apply(1, roles={"unified": role})
        await cluster.until(lambda: cluster.groups[before.name] == replace(before, drain=role.template.drain), "copied")


async def test_a_group_on_a_lost_node_is_fenced_and_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "LOST_AFTER", 0.0)
    async with memory_cluster(monkeypatch, 0, 1, 0, 0) as cluster:
        await scale_and_settle(cluster, 1)
        (lost,) = cluster.groups
        await cluster.add_node("n5", 1)
        cluster.starts = False
        cluster.store.expire(cluster.leases["n2"])
        await cluster.until(lambda: len(cluster.groups) == 2, "a replacement")
        assert cluster.all(Generation, K.groups, "/generation")[lost].fenced
        waiting = Intent(intent="i1", kind="drill", target=f"group/{lost}")
        await cluster.store.put(K.intent("i1"), encode(waiting))
        cluster.starts = True
        await cluster.until(cluster.is_complete, "the replacement runs")
        assert [group.node for group in cluster.groups.values()] == ["n5"]
        assert [(notice.group, notice.reason) for notice in cluster.all(FaultNotice, K.faults).values()] == [
            (lost, "host-lost")
        ]
        assert [status.state for status in cluster.all(IntentStatus, K.intents).values()] == ["expired"]


async def test_many_lost_nodes_are_replaced_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "LOST_AFTER", 0.0)
    async with memory_cluster(monkeypatch, 0, 1, 1) as cluster:
        await scale_and_settle(cluster, 2)
        await cluster.add_node("n4", 2)
        for node in ("n2", "n3"):
            cluster.store.expire(cluster.leases[node])
        await cluster.until(lambda: cluster.events()["controller.blocked"], "it says so")
        await cluster.plans("n1")
        assert cluster.all(Leader, K.controller_leader)[""].blocked
        assert [cluster.events()[f"group.{kind}"] for kind in ("created", "fenced", "removed")] == [3, 0, 0]
