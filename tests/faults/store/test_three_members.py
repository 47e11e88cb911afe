"""Watches and leases survive when one of three etcd members dies, freezes or is cut off.

Failover between members is the client's work, so one etcd version is enough. tests/contract covers every version.
"""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from infctl.domain.errors import StoreUnavailable
from infctl.domain.lease import LeaseState
from infctl.ports.store import Interrupted, Put
from infctl.store.lease_keeper import LeaseKeeper
from tests.support.clients.stream_client import PATIENCE
from tests.support.network.net import free_ports
from tests.support.network.proxy import proxy_to
from tests.support.store.etcd import BINARIES, LiveCluster, LiveEtcd, Reader, live_cluster, live_etcd, store_on, within
from tests.support.store.numbered_writes import Ledger, ledger_on

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]
ETCD = BINARIES[-1]
FAILOVER_SECONDS = 15.0  # seconds, on a busy machine; what is swallowed without a word is silent for minutes


@contextlib.asynccontextmanager
async def scene(folder: Path, first: str) -> AsyncIterator[tuple[LiveCluster, LiveEtcd, Ledger]]:
    """A cluster, the member that the client is connected to (the leader, or a follower), and the client at work."""
    async with live_cluster(ETCD, folder) as etcds:
        leader = await etcds.leader()
        connected = leader if first == "leader" else etcds.others(leader)[0]
        rest = [member.endpoint for member in etcds.others(connected)]
        async with ledger_on(connected.endpoint, *rest, writers=rest) as ledger:
            assert ledger.store.endpoint == connected.endpoint
            yield etcds, connected, ledger


@pytest.mark.parametrize("role", ["follower", "leader"])
async def test_the_connected_member_is_killed(tmp_path: Path, role: str) -> None:
    async with scene(tmp_path, role) as (_, connected, ledger):
        await asyncio.sleep(0.5)
        killed_at = time.monotonic()
        connected.kill()
        assert await ledger.seen_after(killed_at, 8) < FAILOVER_SECONDS
        assert ledger.store.endpoint != connected.endpoint
        await asyncio.sleep(1.0)
        await connected.start()
        await ledger.settle()
        await ledger.check()
        assert ledger.changes == [] and ledger.reader.count(Interrupted) <= 2
        kv = await ledger.store.get("w/0")
        assert kv and kv.lease == ledger.keeper.lease_id and ledger.keeper.holding is LeaseState.HELD


@pytest.mark.parametrize("role", ["follower", "leader"])
async def test_the_connected_member_is_frozen_and_thawed(tmp_path: Path, role: str) -> None:
    async with scene(tmp_path, role) as (_, connected, ledger):
        await asyncio.sleep(0.5)
        frozen_at = time.monotonic()
        connected.freeze()
        assert await ledger.seen_after(frozen_at, 10) < FAILOVER_SECONDS
        assert ledger.store.endpoint != connected.endpoint
        deadline = ledger.keeper.deadline
        while ledger.keeper.deadline == deadline:  # renewed elsewhere, inside its time
            assert time.monotonic() < deadline
            await asyncio.sleep(0.05)
        connected.thaw()
        await ledger.settle()
        await ledger.check()
        assert ledger.changes == [] and ledger.reader.count(Interrupted) <= 2
        kv = await ledger.store.get("w/0")
        assert kv and kv.lease == ledger.keeper.lease_id
        assert not ledger.store.is_replaced, "a member that comes back with old state is no replaced database"


async def test_lease_survives_a_lost_quorum(tmp_path: Path) -> None:
    """Unknown is not lost: the lease outlives its own time, because the next leader gives it a full one again."""
    async with scene(tmp_path, "follower") as (etcds, connected, ledger), store_on(connected.endpoint) as near:
        await near.get("w/0")
        short = LeaseKeeper(ledger.store, 4)
        await short.start()
        await ledger.store.put("short", b"", lease=short.lease_id)
        dead = await etcds.leader()  # a leader that is only frozen ends leases by its clock when it thaws
        (frozen,) = etcds.others(connected, dead)
        dead.kill()
        frozen.freeze()
        await ledger.reader.until_interrupted(15)
        await within(15, short.uncertain.wait())
        for call in (near.get("w/0", timeout=1), near.range("w/", timeout=1), near.put("w/x", b"", timeout=1)):
            with pytest.raises(StoreUnavailable) as caught:
                await call
            assert caught.value.reason == "StoreUnavailable"
        status = await near.status(timeout=2)
        assert status.cluster_id, "the member that is left still tells about itself"
        assert not short.lost.is_set() and not ledger.keeper.lost.is_set()
        interrupted = ledger.reader.count(Interrupted)

        frozen.thaw()
        await dead.start()
        back_at = time.monotonic()
        while short.holding is not LeaseState.HELD or ledger.keeper.holding is not LeaseState.HELD:
            assert time.monotonic() - back_at < PATIENCE
            assert not short.lost.is_set() and not ledger.keeper.lost.is_set()
            await asyncio.sleep(0.05)
        await ledger.settle()
        await ledger.check()
        for key, keeper in (("short", short), ("w/0", ledger.keeper)):
            kv = await ledger.store.get(key)
            assert kv and kv.lease == keeper.lease_id, "nothing was fenced"
        assert interrupted == 1 and not ledger.store.is_replaced
        await short.stop()


@contextlib.contextmanager
def frozen_listener() -> Iterator[str]:
    """A process that listens and is stopped: the kernel takes the connection, nobody ever answers."""
    (port,) = free_ports(1)
    code = f"import socket, time; s = socket.create_server(('127.0.0.1', {port})); print(1, flush=True); time.sleep(99)"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout and process.stdout.readline()
            os.kill(process.pid, signal.SIGSTOP)
            yield f"127.0.0.1:{port}"
        finally:
            process.kill()


@contextlib.contextmanager
def full_listener() -> Iterator[str]:
    """A listener whose queue is full: the kernel drops every further SYN, as a firewall would."""
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        for _ in range(4):
            client = stack.enter_context(socket.socket())
            client.setblocking(False)
            client.connect_ex(listener.getsockname())
        yield f"127.0.0.1:{listener.getsockname()[1]}"


async def test_dead_endpoints_only_delay_the_start(tmp_path: Path) -> None:
    """Refused, stopped, or swallowed by a firewall: a lease, a write and a watch begin all the same."""
    (refused,) = free_ports(1)
    with frozen_listener() as frozen, full_listener() as full:
        async with live_etcd(ETCD, tmp_path) as etcd:

            async def check_start(*dead: str) -> None:
                began = time.monotonic()
                async with store_on(*dead, etcd.endpoint) as store, LeaseKeeper(store, 10) as keeper:
                    key = f"w/{dead[0]}"
                    revision = await store.put(key, b"", lease=keeper.lease_id)
                    reader = Reader(store.watch("w/", start_revision=revision))
                    await reader.until(lambda reader: key in [e.key for e in reader.events], 10)
                    assert store.endpoint == etcd.endpoint and not reader.count(Interrupted)
                    assert time.monotonic() - began < 3.0 * len(dead) + FAILOVER_SECONDS
                    await reader.close()

            await asyncio.gather(
                check_start(f"127.0.0.1:{refused}"),
                check_start(frozen),
                check_start(full),
                check_start(f"127.0.0.1:{refused}", full),
            )


async def test_failover_when_packets_are_dropped(tmp_path: Path) -> None:
    async with live_cluster(ETCD, tmp_path) as etcds:
        near, *rest = etcds.members
        others = [member.endpoint for member in rest]
        async with proxy_to(near.endpoint) as proxy, ledger_on(proxy.endpoint, *others, writers=others) as ledger:
            await asyncio.sleep(0.5)
            lost_at = time.monotonic()
            proxy.swallow()
            assert await ledger.seen_after(lost_at, 10) < FAILOVER_SECONDS
            await ledger.settle()
            await ledger.check()
            deadline = ledger.keeper.deadline
            while ledger.keeper.deadline == deadline:
                assert time.monotonic() < deadline
                await asyncio.sleep(0.05)
            assert ledger.changes == [] and ledger.reader.count(Interrupted) == 1


async def test_lagging_watch_fails_over(tmp_path: Path) -> None:
    total = 8000
    async with live_cluster(ETCD, tmp_path) as etcds:
        near, *rest = etcds.members
        others = [member.endpoint for member in rest]
        names = [f"w/{n:05}" for n in range(total)]
        async with store_on(*others) as writer:
            start = 0
            for n in range(0, total, 100):
                reply = await writer.txn((), tuple(Put(name, b"." * 200) for name in names[n : n + 100]), timeout=10)
                start = start or reply.revision
        async with proxy_to(near.endpoint) as proxy, store_on(proxy.endpoint, *others) as store:
            proxy.cut_after(1_000_000)
            reader = Reader(store.watch("w/", start_revision=start))
            await within(15, proxy.was_cut.wait())
            near.kill()
            await reader.until(lambda reader: reader.count(Interrupted), 10)
            index = [isinstance(item, Interrupted) for item in reader.items].index(True)
            before = sum(len(item.events) for item in reader.items[:index])  # type: ignore[union-attr]
            assert before < total, "it must die in the middle"
            await reader.until(lambda reader: len(reader.events) >= total, 30)
            await reader.until_alive()
            assert sorted(e.key for e in reader.events) == names and not reader.relists
            revisions = [e.mod_revision for e in reader.events]
            assert revisions == sorted(revisions)
            await reader.close()
