"""A client that knew newer data rejects a three-member etcd restored from a snapshot, until the client restarts.

With the same token, `etcdctl snapshot restore` keeps the cluster id, so only the revision reveals the restore. The
restored database must not end any lease, and stays rejected after its revision has overtaken the old one.
"""

import asyncio
import logging
import shutil
import subprocess
from pathlib import Path

import pytest

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_binary import EtcdBinary
from infctl.domain.errors import StoreUnavailable
from infctl.domain.lease import LeaseState
from infctl.ports.store import Interrupted
from infctl.store.lease_keeper import LeaseKeeper
from tests.support.network.proxy import proxy_to
from tests.support.store.etcd import BINARIES, ETCDCTL, LiveCluster, Reader, live_cluster, live_etcd, store_on, within

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]


def etcdctl(*arguments: str) -> None:
    command = [ETCDCTL or "etcdctl", *arguments]
    subprocess.run(command, env={"ETCDCTL_API": "3"}, check=True, capture_output=True, timeout=30)


async def restore(etcds: LiveCluster, snapshot: Path, token: str) -> None:
    """As an operator does it: every member stopped, its data replaced, started again under its own address."""
    peers = {member.server.dir.name: member.running.peer_port for member in etcds.members if member.running}
    for member in etcds.members:
        member.kill()
    initial_cluster = ",".join(f"{name}=http://127.0.0.1:{port}" for name, port in peers.items())
    for member in etcds.members:
        name = member.server.dir.name
        data = member.server.dir / "data"
        shutil.rmtree(data)
        flags = ["--name", name, "--data-dir", str(data), "--initial-cluster", initial_cluster]
        flags += ["--initial-cluster-token", token]
        flags += ["--initial-advertise-peer-urls", f"http://127.0.0.1:{peers[name]}"]
        await asyncio.to_thread(etcdctl, "snapshot", "restore", str(snapshot), *flags)
    await etcds.start()


async def assert_refused(store: EtcdStore) -> None:
    for call in (
        lambda: store.get("w/0"),
        lambda: store.range("w/"),
        lambda: store.put("w/0", b""),
        lambda: store.grant(5),
        lambda: store.keep_alive(1),
    ):
        with pytest.raises(StoreUnavailable) as caught:
            await call()
        assert caught.value.reason == "StoreReplaced" and "restart" in caught.value.hint


async def until_held(store: EtcdStore) -> None:
    while not store.is_replaced:  # noqa: ASYNC110
        await asyncio.sleep(0.02)


@pytest.mark.parametrize(
    "token",
    ["etcd-cluster", pytest.param("another", marks=pytest.mark.long)],
    ids=["same-cluster-id", "other-cluster-id"],
)
async def test_restored_snapshot_stays_refused(tmp_path: Path, token: str, caplog: pytest.LogCaptureFixture) -> None:
    await _check_restore(BINARIES[-1], tmp_path, token)
    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert any("this store is no longer used" in error for error in errors)


async def _check_restore(binary: EtcdBinary, folder: Path, token: str) -> None:
    async with (
        live_cluster(binary, folder) as etcds,
        proxy_to(etcds.endpoints[0]) as proxy,
        store_on(*etcds.endpoints) as store,
        store_on(proxy.endpoint) as disconnected,
    ):
        for n in range(5):
            await store.put(f"w/{n}", b"old")
        snapshot = folder / "snapshot"
        await asyncio.to_thread(etcdctl, "--endpoints", etcds.endpoints[0], "snapshot", "save", str(snapshot))
        keeper = LeaseKeeper(store, 20)  # must not expire before the restore, even on a busy machine
        await keeper.start()
        for n in range(20):
            last = await store.put("w/lease" if n == 10 else f"w/{n}", b"new", lease=keeper.lease_id if n == 10 else 0)
        readers = [Reader(client.watch("w/", start_revision=last)) for client in (store, disconnected)]
        for reader in readers:
            await reader.until(lambda r: r.events)
        proxy.cut()

        await restore(etcds, snapshot, token)
        await within(20, until_held(store))
        await assert_refused(store)

        async with store_on(*etcds.endpoints) as fresh:  # what a restarted process sees: it is served
            kv = await fresh.get("w/4")
            assert kv and kv.value == b"old" and await fresh.get("w/lease") is None
            while await fresh.put("w/foreign", b"") < last + 20:
                pass
        await assert_refused(store)
        assert not keeper.lost.is_set(), "the restored database does not know the lease; that ends nothing"
        await within(10, keeper.uncertain.wait())
        assert keeper.holding is LeaseState.UNCERTAIN

        # a client that was away all the time finds a higher revision, but not the change it had seen last
        await proxy.heal()
        await within(10, until_held(disconnected))
        await assert_refused(disconnected)
        await asyncio.sleep(0.3)
        for reader in readers:
            assert [event.key for event in reader.events] == ["w/19"] and not reader.relists
            assert isinstance(reader.items[-1], Interrupted) and reader.count(Interrupted) == 1
            await reader.close()
        await keeper.stop(revoke=False)


async def test_member_of_another_cluster_is_skipped(tmp_path: Path) -> None:
    """An address that was given to another cluster: what is behind it is never served, and holds up nothing."""
    binary = BINARIES[-1]
    async with live_cluster(binary, tmp_path / "ours") as etcds, live_etcd(binary, tmp_path / "theirs") as foreign_etcd:
        async with store_on(*foreign_etcd.endpoints) as foreign:
            await foreign.put("k", b"foreign")
        near, *rest = etcds.endpoints
        async with proxy_to(near) as proxy, store_on(proxy.endpoint, *rest) as store:
            await store.put("k", b"ours")
            proxy.cut()
            proxy.target = foreign_etcd.endpoints[0]
            await proxy.heal()
            await asyncio.sleep(0.5)
            with pytest.raises(StoreUnavailable) as caught:
                await store.get("k")
            assert caught.value.reason == "StoreReplaced" and store.endpoint != proxy.endpoint
            for _ in range(5):
                kv = await store.get("k")
                assert kv and kv.value == b"ours" and not store.is_replaced
