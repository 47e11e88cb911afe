"""The leader fails at every single write of a rollout, and the rollout still replaces each group exactly once."""

import itertools
from collections.abc import Sequence

import pytest

from infctl.domain.errors import StoreUnavailable
from infctl.ports.store import Compare, Op
from infctl.store.records.intents import Intent
from tests.support.fakes.memory_cluster import K, MemoryCluster, memory_cluster

REPLICAS = 3
MIN_READY = 2
Write = tuple[Sequence[Compare], Sequence[Op]]


def check_invariants(cluster: MemoryCluster) -> None:
    groups = cluster.groups
    gpus = [(host.node, gpu) for group in groups.values() for host in group.hosts for gpu in host.gpus]
    assert len(gpus) == len(set(gpus)) == len(groups), "each group has a GPU of its own"
    assert len(groups) <= REPLICAS + 1, "no more than maxSurge"
    assert len(cluster.ready) >= MIN_READY


async def killed(cluster: MemoryCluster, write: Write) -> None:
    """The write is applied, and its sender never learns of it."""
    await cluster.store.txn(*write)
    await cluster.stop("n1", kill=True)
    await cluster.expire_leader()


async def frozen(cluster: MemoryCluster, write: Write) -> None:
    """The write arrives when another daemon leads but has changed nothing yet, so only the election can stop it."""
    successor = cluster.connections["n2"]
    successor.before_write = lambda compares, ops: successor.running.clear()
    await cluster.expire_leader()
    await cluster.until(lambda: cluster.leader == "n2", "n2 leads")
    assert not (await cluster.store.txn(*write)).succeeded
    successor.before_write = lambda compares, ops: None
    successor.running.set()
    cluster.connections["n1"].running.set()


async def delayed(cluster: MemoryCluster, write: Write) -> None:
    """The write timed out, and arrives after its sender has decided on the next one."""
    connection = cluster.connections["n1"]
    connection.before_write = lambda compares, ops: connection.running.clear()
    connection.running.set()
    await cluster.until(lambda: not connection.running.is_set(), "the next write")
    assert not (await cluster.store.txn(*write)).succeeded
    connection.before_write = lambda compares, ops: None
    connection.running.set()


async def roll_out(monkeypatch: pytest.MonkeyPatch, gpus: tuple[int, ...], fault: object, point: int) -> bool:
    """Return False if the rollout took no more than `point` writes."""
    async with memory_cluster(monkeypatch, *gpus) as cluster:
        await cluster.apply(REPLICAS, min_ready=MIN_READY)
        await cluster.until(cluster.is_complete, "the first groups")
        cluster.start("n2")
        connection = cluster.connections["n1"]
        count = itertools.count()
        caught = list[Write]()

        def stop_at_the_point(compares: Sequence[Compare], ops: Sequence[Op]) -> None:
            if next(count) == point:
                caught.append((compares, ops))
                connection.running.clear()
                if fault is delayed:
                    raise StoreUnavailable("no response in time")

        connection.before_write = stop_at_the_point
        cluster.check = lambda: check_invariants(cluster)
        await cluster.apply(REPLICAS, "--new", min_ready=MIN_READY)
        await cluster.until(lambda: caught or cluster.is_complete(), f"write {point}")
        if caught:
            await fault(cluster, caught[0])  # type: ignore[operator]
        await cluster.until(cluster.is_complete, f"the rollout ends after a fault at write {point}")
        events = cluster.events()
        assert (events["group.created"], events["group.removed"]) == (2 * REPLICAS, REPLICAS), point
        assert len(cluster.all(Intent, K.intents)) == REPLICAS, point
        return bool(caught)


@pytest.mark.parametrize("gpus", [(2, 2), (2, 1)], ids=["a spare GPU", "no spare GPU"])
@pytest.mark.parametrize("fault", [killed, frozen, delayed])
async def test_no_group_is_doubled_or_lost(
    monkeypatch: pytest.MonkeyPatch, gpus: tuple[int, ...], fault: object
) -> None:
    point = 0
    while await roll_out(monkeypatch, gpus, fault, point):
        point += 1
    assert point > 3 * REPLICAS, "each group is created, drained and removed"
