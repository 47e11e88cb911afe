"""Rank keys on the in-memory store: late, uncertain and rejected writes, new leases and concurrent removal."""

import asyncio
from collections.abc import AsyncIterator, Sequence

import msgspec
import pytest

from infctl.ports.store import Compare, Op, Put, TxnResult
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import FaultNotice, LaunchRecord, RankPart
from infctl_daemon.node.cluster import rank_keys
from infctl_daemon.node.cluster.rank_keys import RankKeys
from tests.support.clusters.noded import until
from tests.support.store.memory_store import MemoryStore

KEYS = Keys("default")
LAUNCH = "g-aaaaaaaa"
KEY = KEYS.group_rank("g", LAUNCH, "b")


class SlowStore(MemoryStore):
    """Holds every write of a rank key back while `open` is not set; `write_started` says that one is on its way."""

    def __init__(self) -> None:
        super().__init__()
        self.open = asyncio.Event()
        self.write_started = asyncio.Event()
        self.open.set()
        self.writes: list[RankPart] = []

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Op], orelse: Sequence[Op] = (), *, timeout: float = 5.0
    ) -> TxnResult:
        puts = [op for op in then if isinstance(op, Put) and "/ranks/" in op.key]
        if puts:
            self.write_started.set()
            await self.open.wait()
            self.writes.append(decode(RankPart, puts[0].value))
        return await super().txn(compares, then, orelse, timeout=timeout)


class Host:
    """Node `b` and its keys."""

    def __init__(self, store: SlowStore) -> None:
        self.store = store
        self.lease = 0
        self.keys = RankKeys(store, KEYS, lambda: self.lease)

    async def leased(self) -> None:
        self.lease = (await self.store.grant(60)).id
        self.keys.leased()

    def publish(self, state: str, launch: str = LAUNCH) -> None:
        self.keys.publish(RankPart(launch=launch, group="g", node="b", node_rank=1, state=state))

    async def read_key(self) -> RankPart | None:
        kv = await self.store.get(KEY)
        return decode(RankPart, kv.value) if kv else None

    async def wait_for_state(self, state: str) -> None:
        """Wait until the store does: a state, or "" for no key."""

        async def has_state() -> bool:
            part = await self.read_key()
            return (part.state if part else "") == state

        await until(has_state, 10, f"the key says {state!r}")

    async def wait_for_writes(self, times: int) -> None:
        async def has_writes() -> bool:
            return len(self.store.writes) == times

        await until(has_writes, 10, f"{times} writes")

    async def settle(self) -> None:
        """Nothing is left to do."""
        for _ in range(20):
            await asyncio.sleep(0)


@pytest.fixture
async def host(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    monkeypatch.setattr(rank_keys, "RETRY_SECONDS", 0.01)
    store = SlowStore()
    await store.put(KEYS.group_launch("g", LAUNCH), encode(LaunchRecord(launch=LAUNCH, group="g", node="a")))
    host = Host(store)
    await host.leased()
    running = asyncio.get_running_loop().create_task(host.keys.run())
    yield host
    assert not running.done()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await store.close()


async def test_key_uses_node_lease(host: Host) -> None:
    host.publish("loading")
    await host.wait_for_state("loading")
    kv = await host.store.get(KEY)
    assert kv is not None and kv.lease == host.lease


async def test_write_waits_for_lease(host: Host) -> None:
    host.lease = 0
    host.publish("loading")
    await host.settle()
    assert await host.read_key() is None
    await host.leased()
    await host.wait_for_state("loading")


async def test_new_lease_rewrites_keys(host: Host) -> None:
    host.publish("loaded")
    await host.wait_for_state("loaded")
    host.store.expire(host.lease)
    await host.wait_for_state("")
    await host.leased()
    await host.wait_for_state("loaded")
    kv = await host.store.get(KEY)
    assert kv is not None and kv.lease == host.lease


async def test_expired_lease_waits_for_next(host: Host) -> None:
    host.store.expire(host.lease)
    host.publish("loaded")
    await host.settle()
    assert await host.read_key() is None
    await host.leased()
    await host.wait_for_state("loaded")


async def test_write_is_retried_after_outage(host: Host) -> None:
    host.store.unavailable = True
    host.publish("loading")
    await asyncio.sleep(0.05)
    host.publish("loaded")
    host.store.unavailable = False
    await host.wait_for_state("loaded")


async def test_unconfirmed_write_is_retried(host: Host) -> None:
    host.store.unclear_writes = 1
    host.publish("loading")
    await host.wait_for_writes(2)
    assert await host.read_key() is not None


async def test_unchanged_value_is_written_once(host: Host) -> None:
    host.publish("loaded")
    await host.wait_for_state("loaded")
    host.publish("loaded")
    await host.settle()
    assert len(host.store.writes) == 1


@pytest.mark.parametrize("over", ["gone", "fault"])
async def test_ended_launch_gets_no_key_or_retry(host: Host, over: str) -> None:
    if over == "gone":
        host.publish("loading", "g-bbbbbbbb")
    else:
        notice = FaultNotice(fault_id="f1", group="g", launch=LAUNCH, generation=1, reason="drained", at_ms=1.0)
        await host.store.put(KEYS.fault("g", LAUNCH), encode(notice))
        host.publish("loading")
    await asyncio.sleep(0.05)
    assert len(host.store.writes) == 1
    assert not (await host.store.range(f"{KEYS.group('g')}ranks/")).kvs


async def test_withdraw_deletes_key(host: Host) -> None:
    host.publish("loaded")
    await host.wait_for_state("loaded")
    host.keys.withdraw("g", LAUNCH, "b")
    await host.wait_for_state("")


async def test_withdraw_wins_over_write_in_flight(host: Host) -> None:
    host.store.open.clear()
    host.publish("loaded")
    await host.store.write_started.wait()
    host.keys.withdraw("g", LAUNCH, "b")
    host.store.open.set()
    await host.wait_for_writes(1)  # it could not be held back any more
    await host.wait_for_state("")
    await host.settle()
    assert await host.read_key() is None


async def test_same_value_is_rewritten_after_withdraw(host: Host) -> None:
    """A write that came back after its withdrawal must not count as there."""
    host.store.open.clear()
    host.publish("loaded")
    await host.store.write_started.wait()
    host.keys.withdraw("g", LAUNCH, "b")
    host.store.open.set()
    await host.wait_for_writes(1)
    await host.wait_for_state("")
    host.publish("loaded")
    await host.wait_for_state("loaded")


async def test_withdraw_cancels_queued_write(host: Host) -> None:
    """Two keys wait; while the first is on its way the second one's launch ends."""
    other_launch = "g-bbbbbbbb"
    await host.store.put(
        KEYS.group_launch("g", other_launch), encode(LaunchRecord(launch=other_launch, group="g", node="a"))
    )
    host.store.open.clear()
    host.publish("loaded")
    host.publish("loading", other_launch)
    await host.store.write_started.wait()
    host.keys.withdraw("g", other_launch, "b")
    host.store.open.set()
    await host.wait_for_state("loaded")
    await host.settle()
    assert [part.launch for part in host.store.writes] == [LAUNCH]


async def test_only_newest_value_is_written(host: Host) -> None:
    other_launch = "g-bbbbbbbb"
    await host.store.put(
        KEYS.group_launch("g", other_launch), encode(LaunchRecord(launch=other_launch, group="g", node="a"))
    )
    host.store.open.clear()
    host.publish("loaded", other_launch)
    host.publish("loading")
    await host.store.write_started.wait()
    host.publish("loaded")
    host.store.open.set()
    await host.wait_for_state("loaded")
    assert [(part.launch, part.state) for part in host.store.writes] == [(other_launch, "loaded"), (LAUNCH, "loaded")]


async def test_failed_withdraw_is_retried(host: Host) -> None:
    host.publish("loaded")
    await host.wait_for_state("loaded")
    host.store.unavailable = True
    host.keys.withdraw("g", LAUNCH, "b")
    await asyncio.sleep(0.05)
    host.store.unavailable = False
    await host.wait_for_state("")


async def test_write_adds_timestamp(host: Host) -> None:
    host.publish("loaded")
    await host.wait_for_state("loaded")
    part = await host.read_key()
    assert part is not None and part.at
    assert msgspec.structs.replace(part, at="") == RankPart(
        launch=LAUNCH, group="g", node="b", node_rank=1, state="loaded"
    )
