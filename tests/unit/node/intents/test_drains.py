"""A drain of a multi-host group completes only when its processes have exited on every host."""

import asyncio
from types import SimpleNamespace
from typing import Any

import structlog

from infctl.domain.group.machine import Group, Phase
from infctl.domain.operations.drain import DrainSchedule, Result, Stage
from infctl.store.keys import Keys
from infctl.store.records.cluster import RankPart
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.counters import NodeCounters
from infctl_daemon.node.intents.disruption_budget import DisruptionBudget
from infctl_daemon.node.intents.drain_view import ClusterDrainView
from infctl_daemon.node.intents.drains import DrainRequest, GroupDrain, progress_of
from infctl_daemon.runtime.recorder import Recorder
from tests.support.store.memory_store import MemoryStore

K = Keys()
LAUNCH = "g-aaaaaaaa"


class Loop:
    """A group whose launch ends."""

    name = "g"

    def __init__(self) -> None:
        self.state = Group("g", launch=LAUNCH, phase=Phase.ENDING)
        self.listeners: set[Any] = set()
        self.executor = SimpleNamespace(draining=False)
        self.post = self.ignore

    def ignore(self, event: object) -> None:
        pass

    async def caught_up(self) -> None:
        pass

    def notify(self) -> None:
        for listener in tuple(self.listeners):
            listener()


async def test_drain_waits_for_last_host() -> None:
    store = MemoryStore()
    log = structlog.get_logger()
    loop = Loop()
    cluster = ClusterSnapshot()
    for node in ("n1", "n2"):
        part = RankPart(launch=LAUNCH, group="g", node=node, node_rank=0, state="loaded")
        cluster.set_part(LAUNCH, node, part)
    context: Any = SimpleNamespace(
        node="n1", store=store, keys=K, log=log, cluster=cluster, recorder=Recorder("drain"), counters=NodeCounters()
    )
    request = DrainRequest("i1", began=asyncio.get_running_loop().time(), schedule=DrainSchedule.of(900.0))
    group_loop: Any = loop
    budget = DisruptionBudget(store, K, "n1")
    view = ClusterDrainView(store, K, log)
    drain = GroupDrain(context, group_loop, request, view, budget, lambda: None, lambda group: None)
    running = asyncio.create_task(drain.run())
    await asyncio.sleep(0.01)
    assert drain.state.stage is Stage.STOPPING

    loop.state = Group("g", launch=LAUNCH, phase=Phase.IDLE)
    loop.notify()
    await asyncio.sleep(0.01)
    assert not running.done()
    assert progress_of(drain, context).waits_for == "its processes to exit, also on node/n2"

    cluster.set_part(LAUNCH, "n2", None)
    loop.notify()
    async with asyncio.timeout(5):
        assert (await running).result is Result.DRAINED
    assert progress_of(drain, context).waits_for == ""
    await view.close()
