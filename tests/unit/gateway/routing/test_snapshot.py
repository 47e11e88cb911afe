"""The routing snapshot: what is written, what is rejected, and starting from it."""

import asyncio
import contextlib
import hashlib
import json
import os
import stat

import pytest

from infctl.store import stamp
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, FaultNotice, Generation, PoolSpec, Secret
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.routing import snapshot as module
from infctl_daemon.gateway.routing import watcher as watcher_module
from infctl_daemon.gateway.routing.lease_grace import Liveness
from infctl_daemon.gateway.routing.snapshot import Snapshot, SnapshotFile, SnapshotRejected, SnapshotWriter
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.server.readiness import readiness
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from tests.support.clients.stream_client import until
from tests.support.store.memory_store import MemoryStore

KEYS = Keys()


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    write_model(folder)
    path = folder / "tokenizer.json"
    return str(path), hashlib.sha256(path.read_bytes()).hexdigest()


@pytest.fixture
def file(tmp_path):
    return SnapshotFile(tmp_path / "state" / "gw.snapshot.json", "default", 900.0)


def endpoint(tokenizer, group="a", launch="a-1", generation=1):
    path, digest = tokenizer
    return EndpointRecord(
        group=group, pool="p", node="n", generation=generation, launch=launch, url="http://127.0.0.1:1", model="m",
        revision="r", tokenizer=path, tokenizer_digest=digest, context_length=100, vocab_size=50, max_running=1,
        max_queued=1,
    )  # fmt: skip


def snapshot(tokenizer, **change):
    fields = {
        "cluster": "default",
        "cluster_id": 7,
        "revision": 40,
        "taken_ms": stamp.now_ms() - 5000.0,
        "endpoints": [endpoint(tokenizer, generation=3)],
        "secrets": {"a": Secret(launch="a-1", api_key="k")},
        "generations": {"a": Generation(generation=3, launch="a-1"), "b": Generation(generation=9, launch="b-9")},
        "faults": [FaultNotice(fault_id="f", group="b", launch="b-9", generation=9, reason="x")],
        "pools": {"p": PoolSpec(name="p", model="m")},
    }
    return Snapshot(**{**fields, **change})


def test_snapshot_round_trip_and_permissions(file, tokenizer):
    file.write(snapshot(tokenizer))
    assert stat.S_IMODE(file.path.stat().st_mode) == 0o600
    assert stat.S_IMODE(file.path.parent.stat().st_mode) == 0o700
    assert file.read() == snapshot(tokenizer, taken_ms=file.read().taken_ms)
    assert [p.name for p in file.path.parent.iterdir()] == [file.path.name], "no half-written file stays"


def test_no_file_is_no_fault(file):
    assert file.read() is None


def rewrite(file, **change):
    data = json.loads(file.path.read_bytes())
    file.path.write_bytes(json.dumps({**data, **change}).encode())


@pytest.mark.parametrize(
    ("harm", "why"),
    [
        (lambda f: f.path.write_bytes(f.path.read_bytes()[:100]), "damaged"),
        (lambda f: f.path.write_bytes(b""), "damaged"),
        (lambda f: f.path.write_bytes(b"\xff" * 50), "damaged"),
        (lambda f: f.path.write_bytes(b"[" * 100_000), "damaged"),
        (lambda f: rewrite(f, endpoints=[{"group": 3}]), "damaged"),
        (lambda f: rewrite(f, v=2), "version 2"),
        (lambda f: rewrite(f, cluster="other"), "belongs to cluster 'other'"),
        (lambda f: rewrite(f, taken_ms=stamp.now_ms() + 3_600_000), "future"),
        (lambda f: f.path.chmod(0o640), "mode 0640"),
        (lambda f: f.path.chmod(0o604), "mode 0604"),
        (lambda f: (f.path.unlink(), f.path.mkdir()), "not a regular file"),
        (lambda f: (f.path.unlink(), os.mkfifo(f.path, 0o600)), "not a regular file"),
        (lambda f: (f.path.rename(f.path.with_name("x")), f.path.symlink_to(f.path.with_name("x"))), "opened"),
    ],
)
def test_untrusted_file_is_rejected(file, tokenizer, harm, why):
    file.write(snapshot(tokenizer))
    harm(file)
    with pytest.raises(SnapshotRejected, match=why):
        file.read()


class Cluster:
    def __init__(self, file):
        self.store = MemoryStore()
        self.table = RoutingWatcher(self.store, KEYS, TokenizerCache(), grace=0.5, file=file)
        self.replaced: list[str] = []
        self.table.on_replaced = self.replaced.append

    async def publish(self, tokenizer, launch="a-1", generation=1):
        await self.store.put(KEYS.group_generation("a"), encode(Generation(generation=generation, launch=launch)))
        await self.store.put(KEYS.secret("a"), encode(Secret(launch=launch, api_key="k")))
        await self.store.put(KEYS.endpoint("a"), encode(endpoint(tokenizer, launch=launch, generation=generation)))

    def routable(self):
        return [e.launch for e in self.table.endpoints()]

    def ready(self):
        return readiness(self.table, asyncio.get_running_loop().time())


@contextlib.asynccontextmanager
async def running(cluster, *coroutines):
    tasks = [asyncio.create_task(cluster.table.run()), *(asyncio.create_task(coroutine) for coroutine in coroutines)]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@pytest.fixture
def outage(file, tokenizer, monkeypatch):
    """A cluster whose store does not answer, with a file of five seconds ago."""
    monkeypatch.setattr(watcher_module, "SNAPSHOT_AFTER", 0.1)
    file.write(snapshot(tokenizer))
    cluster = Cluster(file)
    cluster.store.unavailable = True
    return cluster


async def test_snapshot_endpoint_needs_a_probe(outage, tokenizer):
    _, digest = tokenizer
    async with running(outage):
        await until(lambda: outage.table.source == "snapshot", 15, "served from the file")
        body, status = outage.ready()
        assert status == 503 and body["from_snapshot"] and "probe" in body["reason"] and outage.routable() == []
        outage.table.unverified.probed("a-1", Liveness.SILENT)
        await until(lambda: outage.table.tokenizer(digest) is not None, 15, "the tokenizer is loaded")
        assert outage.routable() == []
        outage.table.unverified.probed("a-1", Liveness.ALIVE)
        assert outage.routable() == ["a-1"]
        body, status = outage.ready()
        assert status == 200 and body["store"] == "away" and body["snapshot_revision"] == 40
        assert 5000 <= body["snapshot_age_ms"] < 15_000
        assert outage.table.fault_of("b-9") is not None


async def test_a_lower_generation_counts_once_the_snapshots_launch_is_silent(outage, tokenizer):
    async with running(outage):
        await until(lambda: outage.table.source == "snapshot", 15, "served from the file")
        outage.store.unavailable = False
        await outage.publish(tokenizer, launch="a-0", generation=2)
        await until(lambda: outage.table.source == "store", 15, "the store is read")
        await until(lambda: outage.table.record("a-0") is not None, 15, "the record is in the table")
        assert outage.routable() == ["a-0"]
        await outage.publish(tokenizer, launch="a-2", generation=4)
        await until(lambda: outage.routable() == ["a-2"], 15, "a higher one counts")


async def test_unlisted_endpoint_stays_unverified(outage, tokenizer):
    _, digest = tokenizer
    async with running(outage):
        await until(lambda: outage.table.source == "snapshot", 15, "served from the file")
        await until(lambda: outage.table.tokenizer(digest) is not None, 15, "the tokenizer is loaded")
        outage.store.unavailable = False
        await until(lambda: outage.table.source == "store", 15, "the store is read")
        outage.table.unverified.probed("a-1", Liveness.ALIVE)
        assert outage.routable() == ["a-1"] and "a-1" in outage.table.unverified, (
            "its lease ran out, its engine may live"
        )


async def test_a_snapshot_that_is_too_old_is_not_served(file, tokenizer, monkeypatch):
    monkeypatch.setattr(watcher_module, "SNAPSHOT_AFTER", 0.1)
    file.write(snapshot(tokenizer))
    file.max_age = 4.0
    cluster = Cluster(file)
    cluster.store.unavailable = True
    async with running(cluster):
        await asyncio.sleep(0.6)
        assert cluster.table.source == "" and cluster.ready()[1] == 503 and cluster.table.record("a-1") is None


async def test_available_store_wins_over_the_snapshot(file, tokenizer):
    cluster = Cluster(file)
    await cluster.publish(tokenizer, launch="a-0")
    await cluster.store.put(KEYS.group_generation("b"), encode(Generation(generation=9, launch="b-9")))
    identity = {"cluster_id": (await cluster.store.status()).cluster_id, "revision": cluster.store.revision}
    file.write(snapshot(tokenizer, **identity, generations={"b": Generation(generation=9, launch="b-9")}))
    async with running(cluster):
        await until(lambda: cluster.routable() == ["a-0"], 15, "routable at once")
        await asyncio.sleep(0.1)
        assert cluster.table.source == "store" and cluster.replaced == []


async def test_a_launch_that_etcd_has_lost_serves_while_it_answers(file, tokenizer):
    cluster = Cluster(file)
    await cluster.publish(tokenizer, launch="a-0")
    file.write(snapshot(tokenizer))
    async with running(cluster):
        await until(lambda: cluster.replaced and cluster.routable() == ["a-1"], 15, "the snapshot's launch")
        await until(lambda: cluster.routable() == ["a-0"], 15, "etcd's launch, because no probe has passed")


async def test_snapshot_writes_are_rate_limited(file, tokenizer, monkeypatch):
    monkeypatch.setattr(module, "MIN_WRITE_INTERVAL", 0.2)
    writes: list[Snapshot] = []
    original = file.write
    file.write = lambda captured: (writes.append(captured), original(captured))
    cluster = Cluster(file)
    async with running(cluster, SnapshotWriter(cluster.table, file).run()):
        await until(lambda: cluster.table.source == "store", 15, "read")
        began = asyncio.get_running_loop().time()
        for n in range(1, 50):
            await cluster.publish(tokenizer, launch=f"a-{n}", generation=n)
            await asyncio.sleep(0.01)
        await until(lambda: (on_disk := file.read()) and on_disk.revision == cluster.store.revision, 15, "on disk")
        assert len(writes) <= 2 + (asyncio.get_running_loop().time() - began) / 0.2
        on_disk = file.read()
        assert {on_disk.endpoints[0].launch, on_disk.secrets["a"].launch, on_disk.generations["a"].launch} == {"a-49"}
        assert on_disk.revision == cluster.table.revision and on_disk.age() < 20


async def test_temporary_files_are_removed(file, tokenizer):
    file.write(snapshot(tokenizer))
    leftover = file.path.with_name(f".{file.path.name}.4711.tmp")
    leftover.write_bytes(b"half")
    cluster = Cluster(file)
    async with running(cluster, SnapshotWriter(cluster.table, file).run()):
        await until(lambda: not leftover.exists(), 15, "removed")
    assert file.path.exists()


async def test_an_age_of_zero_writes_and_reads_no_file(file, tokenizer, monkeypatch):
    monkeypatch.setattr(watcher_module, "SNAPSHOT_AFTER", 0.1)
    file.write(snapshot(tokenizer))
    before = file.path.read_bytes()
    file.max_age = 0.0
    cluster = Cluster(file)
    cluster.store.unavailable = True
    async with running(cluster, SnapshotWriter(cluster.table, file).run()):
        await asyncio.sleep(0.4)
        assert cluster.table.source == ""
        cluster.store.unavailable = False
        await until(lambda: cluster.table.source == "store", 15, "read")
        await asyncio.sleep(0.3)
    assert file.path.read_bytes() == before


async def test_restored_table_is_not_written_back(outage, file):
    before = file.path.read_bytes()
    async with running(outage, SnapshotWriter(outage.table, file).run()):
        await until(lambda: outage.table.source == "snapshot", 15, "served from the file")
        await asyncio.sleep(0.5)
    assert file.path.read_bytes() == before


async def test_unchanged_snapshot_is_refreshed(file, tokenizer, monkeypatch):
    monkeypatch.setattr(module, "MIN_WRITE_INTERVAL", 0.1)
    monkeypatch.setattr(module, "REFRESH_INTERVAL", 0.2)
    cluster = Cluster(file)
    await cluster.publish(tokenizer)
    async with running(cluster, SnapshotWriter(cluster.table, file).run()):
        await until(lambda: file.read(), 15, "written")
        first = file.read().taken_ms
        for _ in range(8):
            await asyncio.sleep(0.1)
            cluster.table._advance_revision(cluster.table.revision)  # an answer without news
        await until(lambda: file.read().taken_ms > first + 300, 15, "refreshed without a change")


async def test_unwritable_folder_does_not_affect_routing(tmp_path, tokenizer):
    (tmp_path / "state").write_text("a file where the folder should be")
    file = SnapshotFile(tmp_path / "state" / "gw.json", "default", 900.0)
    cluster = Cluster(None)
    await cluster.publish(tokenizer)
    writer = SnapshotWriter(cluster.table, file)
    async with running(cluster):
        await until(lambda: cluster.routable() == ["a-1"], 15, "routable")
        await writer._write(changed=True)
        assert writer._failed and cluster.routable() == ["a-1"]
        os.unlink(tmp_path / "state")
        await writer._write(changed=True)
        assert not writer._failed and file.read() is not None
