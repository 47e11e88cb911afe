"""Admission order and limits; a disconnected client frees its slot."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from infctl.domain.model import Endpoint, EndpointState
from infctl.domain.request.events import ErrorType
from infctl.domain.routing.admission import RANK, AdmissionLimits, Priority, QueueKey
from infctl.domain.routing.candidates import Candidates
from infctl.domain.routing.fair_queue import Tenant, Waiter
from infctl.domain.routing.peer_load import ALONE
from infctl.domain.routing.slots import MeanStream
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.scheduler.admission import Admission
from infctl_daemon.gateway.scheduler.slot_queue import SlotQueue

PLACE = QueueKey("m")
BOUNDS = AdmissionLimits(streams=100, wait=20.0, for_recovery=0.0, for_interactive=0.0)


class Fleet:
    def __init__(self, capacity: int) -> None:
        self.load: dict[str, int] = defaultdict(int)
        self.mean_streams = defaultdict(MeanStream)
        self.cluster_load = SimpleNamespace(load=self.load, mine=self.load, peer_load=ALONE)
        self.all = [Endpoint("a", "p", 1, "a-1", "http://x", "m", "r", "d", 4096, 100, capacity, 0)]

    def candidates(self) -> Candidates:
        return Candidates(self.all)

    def serves(self, model: str) -> bool:
        return model == "m"


class Gateway:
    """Dispatches as the real one does: in the same breath as it is let in."""

    def __init__(self, capacity: int, bounds: AdmissionLimits = BOUNDS) -> None:
        self.table = Fleet(capacity)
        self.counters: dict[str, int] = defaultdict(int)
        now = asyncio.get_running_loop().time
        self.room = Admission(
            self.table, SlotQueue(self.table, None), bounds, self.counters, lambda: self.table.load["a-1"], now
        )
        self.order: list[str] = []

    async def come(self, name: str, priority: Priority = Priority.STANDARD, count: int = 1, key="") -> None:
        await self.room.enter(PLACE, Waiter(Tenant(RANK[priority], key), count, 10), 60.0)
        self.table.load["a-1"] += count
        assert self.table.load["a-1"] <= self.table.all[0].capacity
        self.order.append(name)

    def end(self, count: int = 1) -> None:
        self.table.load["a-1"] -= count
        self.room.wake()


async def started(work: Any) -> asyncio.Task[None]:
    task = asyncio.create_task(work)
    await asyncio.sleep(0.01)
    return task


async def test_with_room_nobody_waits_and_without_it_the_higher_class_goes_first() -> None:
    gateway = Gateway(2)
    for name in ("one", "two"):
        coming = gateway.come(name)
        with pytest.raises(StopIteration):
            coming.send(None)  # not even a turn of the loop
    waiting = [
        await started(gateway.come("batch", Priority.BATCH)),
        await started(gateway.come("standard")),
        await started(gateway.come("interactive", Priority.INTERACTIVE)),
    ]
    assert gateway.room.stats()["waiting"] == 3
    for _ in waiting:
        gateway.end()
        await asyncio.sleep(0.01)
    await asyncio.gather(*waiting)
    assert gateway.order == ["one", "two", "interactive", "standard", "batch"]
    assert gateway.room.stats()["waiting"] == 0


async def test_a_request_that_waited_in_vain_is_told_when_to_come_back() -> None:
    gateway = Gateway(1, replace(BOUNDS, wait=0.05))
    await gateway.come("one")
    with pytest.raises(ClientError) as refused:
        await gateway.come("two")
    assert (refused.value.error, refused.value.status, refused.value.retry_after) == (ErrorType.OVERLOADED, 503, 1)
    gateway.end()
    await gateway.come("three")


async def test_a_client_that_goes_leaves_no_place_behind() -> None:
    gateway = Gateway(1)
    await gateway.come("one")
    first = await started(gateway.come("first"))
    second = await started(gateway.come("second"))
    gateway.end()  # the first is called, and goes before it could begin
    first.cancel()
    await asyncio.wait_for(second, 20)
    third = await started(gateway.come("third"))
    third.cancel()
    await asyncio.gather(first, third, return_exceptions=True)
    assert gateway.order == ["one", "second"] and gateway.room.stats()["waiting"] == 0
    gateway.end()
    await gateway.come("fourth", count=1)


async def test_a_client_that_goes_in_the_turn_in_which_a_place_comes_free_leaves_it_to_the_next() -> None:
    gateway = Gateway(1)
    await gateway.come("one")
    first = await started(gateway.come("first"))
    second = await started(gateway.come("second"))
    first.cancel()
    gateway.end()
    await asyncio.wait_for(second, 20)
    gateway.end()
    alone = await started(gateway.come("third"))
    last = await started(gateway.come("last"))
    last.cancel()
    gateway.end()  # nobody is left in the line
    with pytest.raises(asyncio.CancelledError):
        await last
    await gateway.come("fourth")
    assert alone.done() and gateway.order == ["one", "second", "third", "fourth"]


async def test_nobody_overtakes_a_request_with_several_answers() -> None:
    gateway = Gateway(4)
    await gateway.come("running", count=4)
    several = await started(gateway.come("several", count=3))
    batch = await started(gateway.come("batch", Priority.BATCH))
    for _ in range(4):
        gateway.end()
        await asyncio.sleep(0.01)
    await asyncio.gather(several, batch)
    assert gateway.order == ["running", "several", "batch"]


async def test_more_answers_than_the_class_may_ever_have_are_refused_at_once() -> None:
    gateway = Gateway(20, replace(BOUNDS, for_interactive=0.1))
    with pytest.raises(ClientError, match="19 choices"):
        await gateway.come("many", count=19)
    await gateway.come("person", Priority.INTERACTIVE, count=19)


async def test_what_can_never_fit_is_refused_at_once() -> None:
    gateway = Gateway(3)
    with pytest.raises(ClientError, match="4 choices"):
        await gateway.come("many", count=4)
    with pytest.raises(ClientError, match="limit of 100 streams"):
        await gateway.come("too many", count=101)


@pytest.mark.parametrize(("pin", "count"), [("", 4), ("", 101), ("missing", 1)])
async def test_impossible_request_sheds_no_stream(pin: str, count: int) -> None:
    gateway = Gateway(3)
    gateway.table.load["a-1"] = BOUNDS.streams
    gateway.room.slot_queue.choose_to_shed = lambda model, newcomer, excess: [newcomer] * excess
    gateway.room.slot_queue.shed = lambda *_: pytest.fail("a waiting stream was shed")
    with pytest.raises(ClientError):
        await gateway.room.enter(PLACE._replace(pin=pin), Waiter(Tenant(RANK[Priority.INTERACTIVE]), count), 1.0)


async def test_where_nobody_is_ready_it_is_unavailable_and_a_suspect_group_is_the_last_resort() -> None:
    gateway = Gateway(1)
    ready = gateway.table.all
    gateway.table.all = []
    with pytest.raises(ClientError) as refused:
        await gateway.come("one")
    assert refused.value.error is ErrorType.UNAVAILABLE and refused.value.retry_after
    gateway.table.all = [Endpoint("a", "p", 1, "a-1", "", "m", "", "", 9, 9, 1, 0, EndpointState.SUSPECT)]
    await gateway.come("one")
    gateway.table.all = ready


async def test_under_overload_tries_of_refused_requests_stay_a_small_share() -> None:
    gateway = Gateway(100_000, AdmissionLimits(streams=100_000))
    tries = 0
    for _ in range(1000):
        await gateway.room.enter(PLACE, Waiter(Tenant(1)), 60.0)
        tries += gateway.room.may_retry()
    assert 0 < tries <= 100
    assert gateway.counters["retries_refused"] == 1000 - tries


async def test_a_full_queue_sheds_the_heaviest_key():
    gateway = Gateway(1, replace(BOUNDS, queued=3))
    await gateway.come("running")
    flood = [await started(gateway.come("heavy", key="heavy")) for _ in range(4)]
    light = await started(gateway.come("light", key="light"))
    assert [task.done() and task.exception().status for task in flood] == [False, False, 503, 503]
    for task in (light, *flood[:2]):
        gateway.end()
        await asyncio.wait_for(task, 20)


async def test_tries_beyond_the_floor_are_only_for_a_gateway_that_knows_how_many_share_them() -> None:
    tried = []
    for gateways in (0, 1, 5):
        room = Gateway(1).room
        room.update_peers(gateways)
        room._now = lambda: 1e9  # whatever can be saved up has been
        tried.append(sum(room.may_retry() for _ in range(100)))
        room.update_peers(0)
        assert room.stats()["retries_left"] <= tried[0], "the store is away: what was saved up is not ours alone"
    assert tried == [4, 20, 4]
