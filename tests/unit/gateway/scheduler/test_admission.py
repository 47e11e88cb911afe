"""Admission order and limits; a disconnected client frees its slot."""

import asyncio
from collections import defaultdict
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from infctl.domain.model import Endpoint, EndpointState
from infctl.domain.request.events import ErrorType
from infctl.domain.routing.candidates import Candidates
from infctl.domain.routing.queues.admission import RANK, AdmissionLimits, Priority, QueueKey
from infctl.domain.routing.queues.fair_queue import Waiter
from infctl.domain.routing.queues.peer_load import ALONE
from infctl.domain.routing.queues.slots import MeanStream
from infctl.domain.routing.tenant import Tenant
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.scheduler.queues.admission import Admission
from infctl_daemon.gateway.scheduler.queues.slot_queue import SlotQueue

QUEUE_KEY = QueueKey("m")
BOUNDS = AdmissionLimits(streams=100, wait=20.0, for_recovery=0.0, for_interactive=0.0)


class Fleet:
    def __init__(self, capacity: int) -> None:
        self.load: dict[str, int] = defaultdict(int)
        self.mean_streams = defaultdict(MeanStream)
        self.cluster_load = SimpleNamespace(load=self.load, own_load=self.load, peer_load=ALONE)
        self.endpoints = [Endpoint("a", "p", 1, "a-1", "http://x", "m", "r", "d", 4096, 100, capacity, 0)]

    def candidates(self) -> Candidates:
        return Candidates(self.endpoints)

    def serves(self, model: str) -> bool:
        return model == "m"


class Gateway:
    """Dispatches as the real one does: in the same breath as it is let in."""

    def __init__(self, capacity: int, bounds: AdmissionLimits = BOUNDS) -> None:
        self.table = Fleet(capacity)
        self.counters: dict[str, int] = defaultdict(int)
        now = asyncio.get_running_loop().time
        self.admission = Admission(
            self.table,
            SlotQueue(self.table, None, None),
            bounds,
            self.counters,
            lambda: self.table.load["a-1"],
            now,
            lambda why: None,
            2**30,
        )
        self.admission.slot_queue.on_shorter = self.admission.wake
        self.order: list[str] = []

    async def enter(self, name: str, priority: Priority = Priority.STANDARD, count: int = 1, key="") -> None:
        await self.admission.enter(QUEUE_KEY, Waiter(Tenant(RANK[priority], key), count, 10), 60.0)
        self.table.load["a-1"] += count
        capacity = self.table.endpoints[0].capacity
        assert self.table.load["a-1"] <= capacity or count > capacity
        self.order.append(name)

    def end(self, count: int = 1) -> None:
        self.table.load["a-1"] -= count
        self.admission.wake()


async def start_task(work: Any) -> asyncio.Task[None]:
    task = asyncio.create_task(work)
    await asyncio.sleep(0.01)
    return task


async def test_higher_priority_is_admitted_first() -> None:
    gateway = Gateway(2)
    for name in ("one", "two"):
        entering = gateway.enter(name)
        with pytest.raises(StopIteration):
            entering.send(None)  # not even a turn of the loop
    waiting = [
        await start_task(gateway.enter("batch", Priority.BATCH)),
        await start_task(gateway.enter("standard")),
        await start_task(gateway.enter("interactive", Priority.INTERACTIVE)),
    ]
    assert gateway.admission.stats()["waiting"] == 3
    for _ in waiting:
        gateway.end()
        await asyncio.sleep(0.01)
    await asyncio.gather(*waiting)
    assert gateway.order == ["one", "two", "interactive", "standard", "batch"]
    assert gateway.admission.stats()["waiting"] == 0


async def test_wait_timeout_has_retry_after() -> None:
    gateway = Gateway(1, replace(BOUNDS, wait=0.05))
    await gateway.enter("one")
    with pytest.raises(ClientError) as refused:
        await gateway.enter("two")
    assert (refused.value.error, refused.value.status, refused.value.retry_after) == (ErrorType.OVERLOADED, 503, 1)
    gateway.end()
    await gateway.enter("three")


async def test_disconnect_frees_its_place() -> None:
    gateway = Gateway(1)
    await gateway.enter("one")
    first = await start_task(gateway.enter("first"))
    second = await start_task(gateway.enter("second"))
    gateway.end()  # the first is called, and goes before it could begin
    first.cancel()
    await asyncio.wait_for(second, 20)
    third = await start_task(gateway.enter("third"))
    third.cancel()
    await asyncio.gather(first, third, return_exceptions=True)
    assert gateway.order == ["one", "second"] and gateway.admission.stats()["waiting"] == 0
    gateway.end()
    await gateway.enter("fourth", count=1)


async def test_disconnect_races_with_a_free_slot() -> None:
    gateway = Gateway(1)
    await gateway.enter("one")
    first = await start_task(gateway.enter("first"))
    second = await start_task(gateway.enter("second"))
    first.cancel()
    gateway.end()
    await asyncio.wait_for(second, 20)
    gateway.end()
    alone = await start_task(gateway.enter("third"))
    last = await start_task(gateway.enter("last"))
    last.cancel()
    gateway.end()  # nobody is left in the line
    with pytest.raises(asyncio.CancelledError):
        await last
    await gateway.enter("fourth")
    assert alone.done() and gateway.order == ["one", "second", "third", "fourth"]


async def test_multiple_choices_are_not_overtaken() -> None:
    gateway = Gateway(4)
    await gateway.enter("running", count=4)
    several = await start_task(gateway.enter("several", count=3))
    batch = await start_task(gateway.enter("batch", Priority.BATCH))
    for _ in range(4):
        gateway.end()
        await asyncio.sleep(0.01)
    await asyncio.gather(several, batch)
    assert gateway.order == ["running", "several", "batch"]


async def test_a_batch_larger_than_the_pool_waits_for_half_of_it() -> None:
    gateway = Gateway(20)
    await gateway.enter("running", count=11)
    batch = await start_task(gateway.enter("batch", count=50))
    assert gateway.order == ["running"]
    gateway.end()
    await batch


async def test_oversized_request_is_refused_at_once() -> None:
    gateway = Gateway(3)
    with pytest.raises(ClientError, match="limit of 100 streams"):
        await gateway.enter("too many", count=101)


@pytest.mark.parametrize(("pin", "count"), [("", 101), ("missing", 1)])
async def test_impossible_request_sheds_no_stream(pin: str, count: int) -> None:
    gateway = Gateway(3)
    gateway.table.load["a-1"] = BOUNDS.streams
    gateway.admission.slot_queue.choose_to_shed = lambda model, newcomer, excess: [newcomer] * excess.streams
    gateway.admission.slot_queue.shed = lambda *_: pytest.fail("a waiting stream was shed")
    with pytest.raises(ClientError):
        await gateway.admission.enter(
            QUEUE_KEY._replace(pin=pin), Waiter(Tenant(RANK[Priority.INTERACTIVE]), count), 1.0
        )


async def test_no_group_is_unavailable_but_a_suspect_serves() -> None:
    gateway = Gateway(1)
    ready = gateway.table.endpoints
    gateway.table.endpoints = []
    with pytest.raises(ClientError) as refused:
        await gateway.enter("one")
    assert refused.value.error is ErrorType.UNAVAILABLE and refused.value.retry_after
    gateway.table.endpoints = [Endpoint("a", "p", 1, "a-1", "", "m", "", "", 9, 9, 1, 0, EndpointState.SUSPECT)]
    await gateway.enter("one")
    gateway.table.endpoints = ready


async def test_retry_budget_is_a_share_of_admissions() -> None:
    gateway = Gateway(100_000, AdmissionLimits(streams=100_000))
    tries = 0
    for _ in range(1000):
        await gateway.admission.enter(QUEUE_KEY, Waiter(Tenant(1)), 60.0)
        tries += gateway.admission.may_retry()
    assert 0 < tries <= 100
    assert gateway.counters["retries_refused"] == 1000 - tries


async def test_a_full_queue_sheds_the_heaviest_key():
    gateway = Gateway(1, replace(BOUNDS, queued=3))
    await gateway.enter("running")
    flood = [await start_task(gateway.enter("heavy", key="heavy")) for _ in range(4)]
    light = await start_task(gateway.enter("light", key="light"))
    assert [task.done() and task.exception().status for task in flood] == [False, False, 503, 503]
    for task in (light, *flood[:2]):
        gateway.end()
        await asyncio.wait_for(task, 20)


async def test_retry_budget_is_shared_among_gateways() -> None:
    retries = []
    for gateways in (0, 1, 5):
        admission = Gateway(1).admission
        admission.update_peers(gateways)
        admission._now = lambda: 1e9  # whatever can be saved up has been
        retries.append(sum(admission.may_retry() for _ in range(100)))
        admission.update_peers(0)
        assert admission.stats()["retries_left"] <= retries[0], "the store is away: what was saved up is not ours alone"
    assert retries == [4, 20, 4]


async def test_a_long_prompt_that_cannot_fit_sheds_nothing():
    gateway = Gateway(1, replace(BOUNDS, queued_tokens=20))
    await gateway.enter("running")
    waiting = [
        await start_task(gateway.enter(priority, priority)) for priority in (Priority.INTERACTIVE, Priority.BATCH)
    ]
    with pytest.raises(ClientError, match="too many prompt tokens"):
        await gateway.admission.enter(QUEUE_KEY, Waiter(Tenant(RANK[Priority.STANDARD]), tokens=15), 60.0)
    for task in waiting:
        gateway.end()
        await asyncio.wait_for(task, 20)
