"""A cluster works on an etcd that reserves maintenance calls for root, as current releases do with roles on."""

import asyncio
import json
from collections import Counter

import pytest

from infctl.domain.errors import LeaseLost
from infctl.ports.store import Put
from infctl_daemon.gateway.journal import compaction
from infctl_daemon.gateway.journal.leases import KEYS_PER_LEASE
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.store.etcd import BINARIES, live_etcd, store_on
from tests.support.store.storage import make_budget
from tests.support.store.strict_etcd import strict_etcd

pytestmark = [pytest.mark.faults, pytest.mark.skipif(not BINARIES, reason="no etcd on this machine")]


async def doctor(cluster):
    return {check["check"]: check for check in json.loads((await cluster.cli("doctor", "-o", "json"))[1])["checks"]}


async def test_cluster_works_without_root_calls(tmp_path):
    async with live_etcd(BINARIES[0], tmp_path / "etcd") as etcd, strict_etcd(etcd.endpoint) as proxy:
        cluster = Cluster(tmp_path, proxy, False)
        try:
            await cluster.store.put("/another-program", b"its data")
            cluster.start_daemon()
            await asyncio.gather(cluster.start_gateway(), cluster.apply_groups(("a",), tp=1, sim=()))
            await cluster.ready("a")
            seen = await watch(cluster.url, body(tokens=8))
            assert (len(seen.ids), seen.broken, seen.done) == (8, [], True)
            assert (await cluster.cli("get", "groups", "-o", "name"))[:2] == (0, "group/a\n")
            with pytest.raises(LeaseLost):
                await cluster.store.put("/key", b"", lease=12345)

            checks = await doctor(cluster)
            assert "1 of 1 endpoints respond" in checks["etcd"]["message"]
            assert (checks["space"]["answer"], checks["compaction"]["answer"]) == ("ok", "ok")
            assert ".".join(map(str, BINARIES[0].version)) in checks["etcd version"]["message"] or BINARIES[0].warnings
            assert "only to root" in checks["alarms"]["message"]
            assert "nothing has compacted" in checks["compaction"]["message"], "the gateway leaves a shared etcd alone"
            proxy.metrics = False
            assert "cannot guard its quota" in (await doctor(cluster))["space"]["message"]
        finally:
            await cluster.close()


@pytest.mark.parametrize("binary", BINARIES, ids=lambda binary: str(binary.version))
async def test_quota_guard_works_without_root_calls(tmp_path, monkeypatch, binary):
    monkeypatch.setattr(compaction, "HISTORY_SECONDS", 0.0)
    async with (
        live_etcd(binary, tmp_path) as etcd,
        strict_etcd(etcd.endpoint) as proxy,
        store_on(*proxy.endpoints) as store,
    ):
        compactor = compaction.Compactor(store, compaction.Keys(), "always")
        guard = make_budget(store, 1 << 20, compactor)
        await guard.check()
        assert compactor.compacts and guard.has_room("amy")
        await store.put("/large", b"x" * 1_000_000)

        async def is_full():
            await guard.check()
            return not guard.has_room("amy")

        await until(is_full, 30, "the guard sees the size")
        assert proxy.refused["Compact"] == 1 and not compactor.compacts


async def test_no_lease_collects_all_streams(tmp_path):
    count = 2 * KEYS_PER_LEASE + 20
    sim = ("--sim-decode-seconds", "1")
    async with running(tmp_path, ("a",), tp=1, sim=sim, maxRunning=count, maxQueued=count) as cluster:
        tasks = [asyncio.create_task(watch(cluster.url, body(tokens=500), Seen(), timeout=200)) for _ in range(count)]

        async def largest_lease(prefix, keys):
            async def is_written():
                return len((await cluster.store.range(prefix, keys_only=True)).kvs) >= keys

            await until(is_written, 60, "every record is written")
            return max(Counter(kv.lease for kv in (await cluster.store.range(prefix, keys_only=True)).kvs).values())

        try:
            assert await largest_lease(cluster.keys.streams, count) == KEYS_PER_LEASE
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def test_a_nearly_full_etcd_gets_no_more_stream_records(tmp_path):
    config = tmp_path / "gateway.yaml"
    config.write_text("{apiVersion: infctl/v1, kind: GatewayConfig, journal: {quotaBytes: 1048576}}")
    async with running(
        tmp_path, ("a",), tp=1, gateway=(str(BIN / "infctl-gateway"), "--config", str(config))
    ) as cluster:
        await cluster.store.txn([], [Put("/another-program", b"x" * 1_000_000)])
        await until(lambda: "journal.space" in cluster.log("gateway"), 60, "the gateway notices")
        before = (await cluster.store.range(cluster.keys.streams)).kvs
        assert (await watch(cluster.url, body(tokens=20))).done
        assert (await cluster.store.range(cluster.keys.streams)).kvs == before
        await cluster.store.range("/another-program", revision=1)  # raises if its history was compacted
