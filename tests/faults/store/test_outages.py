"""A cluster keeps serving while etcd is frozen, full, slow or restored from a backup."""

import asyncio
import os
import signal
from pathlib import Path
from typing import Any

import psutil
import pytest

from infctl.adapters.etcd.admin import EtcdAdmin
from infctl.ports.store import Delete
from infctl.store.codec import decode
from infctl.store.records.cluster import Generation
from infctl.store.records.intents import Hold
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clients.traffic import traffic
from tests.support.clusters import noded as nodes
from tests.support.clusters.cluster import Cluster, running
from tests.support.network.delayed_proxy import late_proxy
from tests.support.store.etcd import BINARIES, fill, live_etcd, store_on
from tests.support.store.maintenance import defragment, disarm

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

STEADY = ("--sim-decode-seconds", "0.05", "--sim-first-token-seconds", "0.004")
QUICK = {"restart": {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000}}


def stream(cluster: Cluster, number: int, tokens: int, group: str) -> tuple[Seen, asyncio.Task[Seen]]:
    """A long stream that begins on `group`; streams of one number ask for the same."""
    seen = Seen()
    request = body(prompt=[11 + number, 12, 13], tokens=tokens)
    return seen, asyncio.create_task(watch(cluster.url, request, seen, group=group, timeout=200))


def alive(pids: set[int]) -> set[int]:
    return {p for p in pids if psutil.pid_exists(p) and psutil.Process(p).status() != psutil.STATUS_ZOMBIE}


async def pids(cluster: Cluster, group: str) -> set[int]:
    return {p.pid for p in await cluster.tree(group)}


@pytest.mark.parametrize(("seconds", "rate"), [(15.0, 5.0), pytest.param(60.0, 50.0, marks=pytest.mark.long)])
async def test_frozen_etcd_restarts_and_fences_nothing(tmp_path: Path, seconds: float, rate: float) -> None:
    """Every lease of the daemon runs out; meanwhile it is killed and comes back, a rank dies, and a drain is under way.

    No client notices any of it.
    """
    names = ("a", "b", "c", "d")
    async with running(tmp_path, names, tp=1, sim=STEADY, **QUICK) as cluster:
        before = {e.group: e for e in await cluster.ready(*names)}
        engines = {group: cluster.footprint(group) for group in before}
        rank = await cluster.rank("a", 0)
        async with traffic(cluster.url, rate) as load:
            tokens = int(seconds / 0.05)  # so they still run at the thaw
            doomed = [stream(cluster, n, tokens, "a") for n in range(3)]
            safe = [stream(cluster, n, tokens, "b") for n in range(3)]
            drained = stream(cluster, 0, tokens, "c")
            await until(lambda: all(len(s.ids) > 20 for s, _ in [*doomed, *safe, drained]), 20, "all long streams run")
            code, out, err = await cluster.cli("drain", "group/c", "--no-wait", "--yes")
            assert code == 0, out + err
            await until(lambda: _has_endpoint_state(cluster, "c", "draining"), 10, "group c is being drained")
            await cluster.gateway_caught_up()
            dispatched = await _count_dispatched(cluster, before["c"].launch)
            cluster.etcd.freeze()
            try:
                await asyncio.sleep(seconds / 6)
                cluster.processes["noded"].kill()
                cluster.processes["noded"].wait(5)
                cluster.start_daemon()
                await until(lambda: cluster.log("noded").count("launch.adopted") == 4, 15, "all are taken over")
                await asyncio.sleep(seconds / 6)
                rank.kill()
                await until(lambda: not engines["a"].living, 15, "the daemon ended the wounded group by itself")
                await asyncio.sleep(seconds * 2 / 3)
                # The drain's permit ends with the lease, so after the thaw the group serves until it has a new one.
                assert await _count_dispatched(cluster, before["c"].launch) == dispatched, "c got a new request"
            finally:
                cluster.etcd.thaw()
            for _, task in [*doomed, *safe, drained]:
                await task
            again = {e.group: e for e in await cluster.ready("a", "b", "d")}

            async def has_new_generations() -> bool:
                for group in again:
                    record = await cluster.endpoint(group)
                    if record is None or record.generation <= before[group].generation:
                        return False
                    again[group] = record
                return True

            await until(has_new_generations, 20, "the endpoints are back under a higher generation")
            await cluster.ready("a", "b", "d")
            await until(lambda: _has_hold_state(cluster, "c", "drained"), 30, "the drain came to its end")
            await cluster.nothing_left(engines["c"])
            served = load.served
            await until(lambda: load.served > served + 2 * rate, 20, "traffic goes on")
        assert load.failures == [] and load.served == load.sent > seconds * rate
        for (moved, _), (stayed, _) in zip(doomed, safe, strict=True):
            for seen in (moved, stayed, drained[0]):
                assert seen.error is None and seen.broken == [] and seen.done and len(seen.ids) == tokens
            assert moved.ids == stayed.ids and moved.text == stayed.text and moved.usage == stayed.usage
        assert again["a"].launch != before["a"].launch
        fresh = await watch(cluster.url, body(tokens=5), group="a")
        assert fresh.error is None and len(fresh.ids) == 5, "the new launch serves"
        for group in ("b", "d"):
            assert again[group].launch == before[group].launch
            assert cluster.footprint(group).idents == engines[group].idents, "a healthy engine was restarted"
        status = await cluster.get(cluster.admin + "/v1/status")
        assert not [name for name in status["counters"] if name.startswith("dropped")], "a frame was fenced"
        reasons = {f.launch: f.reason for f in await cluster.faults()}
        assert reasons == {before["a"].launch: "process-exited", before["c"].launch: "drained"}
        for seen in (*(s for s, _ in safe), drained[0]):
            record = await cluster.stream(seen.stream)
            assert record is not None and record.state == "COMPLETED" and record.migrations == 0
        await cluster.nothing_left(engines["a"])
        footprints = (engines["b"], engines["d"], cluster.footprint("a"))
    assert not [footprint for footprint in footprints if footprint.living or footprint.in_shm], (
        "an engine outlived its cluster"
    )


async def _has_endpoint_state(cluster: Cluster, group: str, state: str) -> bool:
    record = await cluster.endpoint(group)
    return record is not None and record.state == state


async def _has_hold_state(cluster: Cluster, group: str, state: str) -> bool:
    record = await cluster.read_record(cluster.keys.group_hold(group), Hold)
    return record is not None and record.state == state


async def _count_dispatched(cluster: Cluster, launch: str) -> object:
    launches: dict[str, Any] = await cluster.get(cluster.admin + "/v1/launches")
    return launches[launch]["dispatched"]


async def test_late_publish_of_a_dead_launch_is_refused(tmp_path: Path) -> None:
    """The write that nobody waits for any more reaches the store after the notice of its launch's end."""
    async with (
        live_etcd(BINARIES[0], tmp_path / "etcd") as etcd,
        store_on(etcd.endpoint) as store,
        late_proxy(etcd.endpoint) as proxy,
    ):
        noded = nodes.Noded(tmp_path / "n1", proxy.endpoint, limits={"leaseTtlSeconds": 20})
        cluster = nodes.Cluster(etcd, store, noded, nodes.model(tmp_path / "model"))
        try:
            noded.start()
            proxy.hold(b'"published_at"')
            await cluster.apply(cluster.spec())
            await asyncio.wait_for(proxy.holding.wait(), 25)
            kv = await store.get(cluster.keys.group_generation("a"))
            assert kv is not None
            first = decode(Generation, kv.value)
            timed_out = '"PublishEndpoint"'
            await until(lambda: timed_out in noded.log.read_text(), 15, "the daemon gives up on its publish")
            assert (await cluster.endpoint()) is None
            os.kill(noded.pid("a", "scheduler_TP1"), signal.SIGKILL)
            proxy.cut()
            notice = await cluster.fault(first.launch, seconds=15.0)
            assert notice.reason == "process-exited"
            await asyncio.sleep(0.5)
            proxy.answer = b""  # what watches told the old connection so far

            await proxy.deliver()
            await until(lambda: b"fault_id" in proxy.answer, 10, "the store ran the late publish and read back why not")
            record = await cluster.endpoint()
            assert record is None or record.launch != first.launch, "a dead launch was published"
            second = await cluster.ready(not_launch=first.launch)
            assert second.generation > first.generation
        finally:
            await noded.close()


async def test_nospace_the_dead_endpoint_still_leaves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A full database takes no notice: a lone delete and the gateway's own eyes must do, and the repair ends it."""
    monkeypatch.setattr("infctl.adapters.etcd_binary.QUOTA_BYTES", 6 << 20)
    async with running(tmp_path, ("a", "b"), sim=STEADY, **QUICK) as cluster:
        before, other = await cluster.ready("a", "b")
        filled = await fill(cluster.store, "filler/")
        rank = await cluster.rank("a", 1)
        async with traffic(cluster.url, 5.0) as load:
            seen, task = stream(cluster, 1, 100, "a")
            await until(lambda: len(seen.ids) > 20, 20, "the stream runs")
            rank.kill()
            await until(lambda: _is_withdrawn(cluster, "a"), 10, "the endpoint of the dead launch left the full store")
            await task
            status = await cluster.get(cluster.admin + "/v1/status")
            assert status["routable"] == [other.launch]
            assert await cluster.faults() == [], "there was no room for a notice"

            for n in range(filled):
                await cluster.store.txn((), (Delete(f"filler/{n}"),))
            admin = EtcdAdmin(cluster.store)
            await cluster.store.compact((await cluster.store.status()).revision, physical=True, timeout=60)
            await defragment(cluster.store)
            for alarm in await admin.alarms():
                await disarm(cluster.store, alarm)
            (again,) = await cluster.ready("a", above=before.generation)
        assert load.failures == [] and load.served == load.sent
        assert seen.error is None and seen.broken == [] and seen.done and len(seen.ids) == 100
        assert again.launch != before.launch
        fresh = await watch(cluster.url, body(tokens=5), group="a")
        assert fresh.error is None and len(fresh.ids) == 5


async def _is_withdrawn(cluster: Cluster, group: str) -> bool:
    return await cluster.endpoint(group) is None
