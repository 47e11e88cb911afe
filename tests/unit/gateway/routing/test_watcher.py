"""Which endpoints are routable, and which etcd updates remove them."""

import asyncio
import contextlib
import hashlib

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from infctl.domain.model import EndpointState
from infctl.domain.routing.health.circuit_breaker import CircuitBreaker
from infctl.ports.store import Delete
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, FaultNotice, Generation, PoolSpec, Secret
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.routing import lease_grace as grace_module
from infctl_daemon.gateway.routing.lease_grace import LeaseGrace, Liveness, UnverifiedLaunches
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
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


class Cluster:
    def __init__(self, tokenizer):
        self.store = MemoryStore()
        self.table = RoutingWatcher(self.store, KEYS, TokenizerCache())
        self.tokenizer = tokenizer
        self.notices: list[str] = []
        self.table.on_fault = lambda notice: self.notices.append(notice.launch)

    def endpoint(self, launch="a-1", generation=1, **change):
        path, digest = self.tokenizer
        fields = {
            "group": "a",
            "pool": "p",
            "node": "n",
            "generation": generation,
            "launch": launch,
            "url": "http://127.0.0.1:1",
            "model": "m",
            "revision": "r",
            "tokenizer": path,
            "tokenizer_digest": digest,
            "context_length": 100,
            "vocab_size": 50,
            "max_running": 1,
            "max_queued": 1,
        }
        return EndpointRecord(**{**fields, **change})

    async def publish(self, launch="a-1", generation=1, secret=True, **change):
        await self.store.put(KEYS.group_generation("a"), encode(Generation(generation=generation, launch=launch)))
        if secret:
            await self.store.put(KEYS.secret("a"), encode(Secret(launch=launch, api_key="k")))
        await self.store.put(KEYS.endpoint("a"), encode(self.endpoint(launch, generation, **change)))

    async def fault(self, launch="a-1"):
        notice = FaultNotice(fault_id="f", group="a", launch=launch, generation=1, reason="x")
        await self.store.put(KEYS.fault("a", launch), encode(notice))

    def routable(self):
        return [e.launch for e in self.table.endpoints()]


@contextlib.asynccontextmanager
async def running(cluster):
    task = asyncio.create_task(cluster.table.run())
    try:
        await asyncio.wait_for(cluster.table.ready.wait(), 15)
        yield cluster
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.fixture
def cluster(tokenizer):
    return Cluster(tokenizer)


async def test_existing_endpoints_are_listed(cluster):
    await cluster.publish()
    async with running(cluster):
        assert cluster.routable() == ["a-1"] and cluster.table.api_key("a-1") == "k"


async def test_tls_endpoint_without_ca_is_unfit(cluster):
    await cluster.publish(url="https://127.0.0.1:1")
    async with running(cluster):
        assert [e.state for e in cluster.table.endpoints()] == [EndpointState.UNFIT]


async def test_watch_applies_updates(cluster):
    async with running(cluster):
        assert cluster.routable() == []
        await cluster.publish()
        await until(lambda: cluster.routable() == ["a-1"], 15, "routable")
        await cluster.fault()
        await cluster.store.txn((), [Delete(KEYS.endpoint("a"))])
        await until(lambda: cluster.table.record("a-1") is None, 15, "gone")
        assert cluster.routable() == [] and cluster.table.api_key("a-1") == ""


async def lose_lease(cluster):
    """The store drops what hung on the owner's lease; nobody wrote a notice."""
    await cluster.store.txn((), [Delete(KEYS.endpoint("a")), Delete(KEYS.secret("a"))])
    await until(lambda: "a-1" in cluster.table.unverified, 15, "in doubt")


async def test_an_endpoint_whose_lease_was_lost_stays_until_a_probe_fails(cluster):
    await cluster.publish()
    async with running(cluster):
        await lose_lease(cluster)
        assert cluster.routable() == ["a-1"] and cluster.table.api_key("a-1") == "k"
        cluster.table.unverified.probed("a-1", Liveness.SILENT)
        assert cluster.routable() == ["a-1"], "one silence is no answer"
        cluster.table.unverified.probed("a-1", Liveness.REFUSED)
        assert cluster.routable() == []
        cluster.table.unverified.probed("a-1", Liveness.ALIVE)
        assert cluster.routable() == ["a-1"]
        cluster.table.unverified.set_window(-1.0)
        assert cluster.routable() == [], "an answer counts for a moment only"


async def test_new_generation_verifies_the_same_launch(cluster):
    await cluster.publish()
    async with running(cluster):
        await lose_lease(cluster)
        raised = encode(Generation(generation=2, launch="a-1"))
        await cluster.store.put(KEYS.group_generation("a"), raised)
        await asyncio.sleep(0.05)
        assert cluster.routable() == ["a-1"], "the generation was raised for this very launch"
        await cluster.publish(generation=2)
        await until(lambda: "a-1" not in cluster.table.unverified, 15, "settled")
        assert cluster.routable() == ["a-1"]


async def test_notice_or_new_launch_drops_an_unverified_one(cluster):
    await cluster.publish()
    async with running(cluster):
        await lose_lease(cluster)
        await cluster.fault()
        await until(lambda: cluster.notices == ["a-1"], 15, "told")
        assert cluster.routable() == [] and cluster.table.record("a-1") is None
    other = Cluster(cluster.tokenizer)
    await other.publish()
    async with running(other):
        await lose_lease(other)
        registered = encode(Generation(generation=2, launch="a-2"))
        await other.store.put(KEYS.group_generation("a"), registered)
        await until(lambda: other.table.record("a-1") is None, 15, "gone")
        assert other.routable() == [] and len(other.table.unverified) == 0


class Worker:
    """An engine that answers the probe to whoever has its key."""

    def __init__(self, key):
        self.key = key
        self.probe_count = 0

    async def loads(self, request):
        self.probe_count += 1
        return web.Response(status=200 if request.headers["authorization"] == f"Bearer {self.key}" else 401, text="{}")


@contextlib.asynccontextmanager
async def grace(cluster, key="k"):
    """The worker's endpoint is published; it is in doubt and watched."""
    worker = Worker(key)
    app = web.Application()
    app.router.add_get("/v1/loads", worker.loads)
    async with TestServer(app) as server, aiohttp.ClientSession() as http, running(cluster):
        await cluster.publish(url=str(server.make_url("")).rstrip("/"))
        await until(lambda: cluster.routable() == ["a-1"], 15, "routable")
        task = asyncio.create_task(LeaseGrace(cluster.table, http, 0.5).run())
        try:
            yield worker
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


async def test_only_unverified_launches_are_probed(cluster, monkeypatch):
    monkeypatch.setattr(grace_module, "PROBE_INTERVAL", 0.05)
    monkeypatch.setattr(grace_module, "PROBE_TTL_SECONDS", 0.3)
    async with grace(cluster) as worker:
        await asyncio.sleep(0.2)
        assert worker.probe_count == 0
        await lose_lease(cluster)
        await asyncio.sleep(1.0)
        # a moment after this process stood still its last answer is too old, and the next one on its way
        await until(lambda: worker.probe_count > 3 and cluster.routable() == ["a-1"], 15, "kept by its answers")


async def test_unverified_worker_with_another_key_is_unroutable(cluster, monkeypatch):
    monkeypatch.setattr(grace_module, "PROBE_INTERVAL", 0.05)
    monkeypatch.setattr(grace_module, "PROBE_TTL_SECONDS", 600.0)  # only the refusal can take it out of routing
    async with grace(cluster, key="of another launch"):
        assert cluster.routable() == ["a-1"]
        await lose_lease(cluster)
        await until(lambda: cluster.routable() == [], 15, "refused")
        assert "a-1" in cluster.table.unverified, "it is refused, not forgotten"


async def test_grace_period_pauses_in_a_store_outage(cluster, monkeypatch):
    monkeypatch.setattr(grace_module, "PROBE_INTERVAL", 0.05)
    cluster.table._grace = 0.5
    async with grace(cluster):
        cluster.table._interrupted.add(KEYS.endpoints)
        cluster.table.unverified.add("a-1", 0.5, proven=True)
        await asyncio.sleep(1.2)
        assert cluster.routable() == ["a-1"], "a store that is away cannot have it back"
        cluster.table._interrupted.clear()
        await until(lambda: cluster.table.record("a-1") is None, 15, "forgotten")


@pytest.mark.parametrize("end", ["group deleted", "pool deleted", "engine gone"])
async def test_launch_that_answers_outlasts_its_grace_period(cluster, monkeypatch, end):
    monkeypatch.setattr(grace_module, "PROBE_INTERVAL", 0.05)
    cluster.table._grace = 0.2
    await cluster.store.put(KEYS.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
    await cluster.store.put(KEYS.group_spec("a"), b"{}")
    await cluster.store.put(KEYS.endpoint("b"), encode(cluster.endpoint("b-1", group="b")))
    async with grace(cluster) as worker:
        await lose_lease(cluster)
        await until(lambda: worker.probe_count > 10, 15, "it is probed beyond its grace period")
        assert cluster.table.record("a-1")
        if end == "group deleted":
            await cluster.store.txn((), [Delete(KEYS.group_spec("a"))])
        elif end == "pool deleted":
            await cluster.store.txn((), [Delete(KEYS.pool_spec("p"))])
        else:
            worker.key = "of another launch"
        await until(lambda: cluster.table.record("a-1") is None, 15, "forgotten")


class FourLaunches:
    """A routing table of four launches in doubt, of which `silent` do not answer and one refuses."""

    def __init__(self, silent, confirmed=()):
        self.unproven = lambda: list(confirmed)
        self.unverified = UnverifiedLaunches()
        self.is_interrupted = False
        self.silent = silent
        for n in range(4):
            self.unverified.add(f"l{n}", 60.0, proven=True)

    def address(self, launch):
        return (launch, "")

    def record(self, launch):
        return None

    def forget(self, launch):
        raise AssertionError("nobody's time is over")

    async def probe_all(self, monkeypatch):
        """Who is routable after a round long after the last good answer, as (launch, routable)."""
        grace = LeaseGrace(self, None, 0.1)

        async def probe(url, key):
            await asyncio.sleep(0.2)
            return Liveness.REFUSED if url == "l3" else Liveness.SILENT if url in self.silent else Liveness.ALIVE

        monkeypatch.setattr(grace, "_probe_engine", probe)
        self.unverified.set_window(0.1)  # the last good answers are too old when the round ends
        await grace._probe_all()
        return [f"l{n}" for n in range(4) if self.unverified.allows(f"l{n}")]


async def test_half_of_probes_timing_out_blames_no_worker(monkeypatch):
    assert await FourLaunches({"l0"}).probe_all(monkeypatch) == ["l1", "l2"], (
        "one silent worker is that worker's matter"
    )
    assert await FourLaunches({"l0", "l1"}).probe_all(monkeypatch) == ["l0", "l1", "l2"], "a refusal is never held back"


async def test_silent_hosts_that_etcd_has_lost_too_get_no_requests(monkeypatch):
    assert await FourLaunches({"l0", "l1"}, confirmed=["l4"]).probe_all(monkeypatch) == ["l2"]


async def test_interrupted_watch_is_an_outage(cluster):
    async with running(cluster):
        assert not cluster.table.is_interrupted
        cluster.store.unavailable = True
        await until(lambda: cluster.table.is_interrupted, 15, "away")
        cluster.store.unavailable = False
        await until(lambda: not cluster.table.is_interrupted, 15, "back")


async def test_fault_notice_overrides_the_endpoint(cluster):
    await cluster.publish()
    async with running(cluster):
        await cluster.fault()
        await until(lambda: cluster.notices == ["a-1"], 15, "told")
        assert cluster.routable() == []
        await cluster.publish()  # a late write of the same launch
        await asyncio.sleep(0.05)
        assert cluster.routable() == [] and cluster.notices == ["a-1"]
        await cluster.publish(launch="a-2", generation=2)
        await until(lambda: cluster.routable() == ["a-2"], 15, "the next launch")


async def test_an_endpoint_below_the_durable_generation_does_not_count(cluster):
    await cluster.publish(generation=3)
    async with running(cluster):
        assert cluster.routable() == ["a-1"]
        await cluster.store.put(KEYS.group_generation("a"), encode(Generation(generation=4, launch="a-2")))
        await until(lambda: cluster.routable() == [], 15, "old")
        await cluster.store.put(KEYS.group_generation("a"), encode(Generation(generation=2, launch="a-0")))
        await asyncio.sleep(0.05)
        assert cluster.routable() == [], "a generation never falls"


async def test_without_its_key_an_endpoint_is_not_routable(cluster):
    await cluster.publish(secret=False)
    async with running(cluster):
        assert cluster.routable() == []
        await cluster.store.put(KEYS.secret("a"), encode(Secret(launch="a-0", api_key="old")))
        await asyncio.sleep(0.05)
        assert cluster.routable() == [], "the key of another launch opens nothing"
        await cluster.store.put(KEYS.secret("a"), encode(Secret(launch="a-1", api_key="k")))
        await until(lambda: cluster.routable() == ["a-1"], 15, "complete")


async def test_callback_errors_do_not_stop_the_watcher(cluster):
    def fail(*args):
        raise KeyError("somebody else's mistake")

    cluster.table.on_fault = cluster.table.on_capacity = cluster.table.on_endpoint = fail
    async with running(cluster):
        await cluster.publish()
        await until(lambda: cluster.routable() == ["a-1"], 15, "routable")
        await cluster.fault()
        await until(lambda: cluster.routable() == [], 15, "out of routing")
        await cluster.publish("a-2", 2)
        await until(lambda: cluster.routable() == ["a-2"], 15, "the next launch")


@pytest.mark.parametrize("last", ["endpoint", "secret", "generation"])
async def test_capacity_is_announced_whichever_key_is_last(cluster, last):
    """Each prefix has a watch of its own: a stream that wanted to leave once missed the group that came back."""
    notified: list[list[str]] = []
    cluster.table.on_capacity = lambda: notified.append(cluster.routable())
    cluster.table.on_endpoint = lambda record: notified.append(cluster.routable())
    keys = {
        "endpoint": (KEYS.endpoint("a"), encode(cluster.endpoint("a-2", 2))),
        "secret": (KEYS.secret("a"), encode(Secret(launch="a-2", api_key="k"))),
        "generation": (KEYS.group_generation("a"), encode(Generation(generation=2, launch="a-2"))),
    }
    if last == "generation":  # a lower one does not keep the endpoint away; one of another launch does
        await cluster.store.put(KEYS.group_generation("a"), encode(Generation(generation=3, launch="a-0")))
        keys["generation"] = (KEYS.group_generation("a"), encode(Generation(generation=4, launch="a-2")))
    async with running(cluster):
        for name in (*(k for k in keys if k != last), last):
            before = len(notified)
            await cluster.store.put(*keys[name])
            await until(lambda before=before: len(notified) > before, 15, f"the {name} was told")
        assert notified[-1] == ["a-2"]


@pytest.mark.parametrize("change", [{"tokenizer_digest": "0" * 64}, {"tokenizer": "/nonexistent"}])
async def test_a_tokenizer_that_does_not_fit_is_not_routable(cluster, change):
    await cluster.publish(**change)
    async with running(cluster):
        assert cluster.routable() == []
        assert cluster.table.serves("m"), "the model is known all the same"


async def test_quarantine_holds_until_release(cluster):
    await cluster.publish()
    async with running(cluster):
        assert cluster.table.quarantine("a-1", "eof") is True
        assert cluster.table.quarantine("a-1", "again") is False
        assert cluster.routable() == []
        cluster.table.release("a-1")
        assert cluster.routable() == ["a-1"]


async def test_stalled_groups_stay_as_the_last_resort(cluster):
    launches = [f"{group}-1" for group in "abcd"]
    for launch in launches:
        group = launch[0]
        cluster.table.put_secret(group, Secret(launch=launch, api_key="k"))
        cluster.table.put_endpoint(cluster.endpoint(launch, group=group))
    await cluster.table._load_tokenizer(cluster.endpoint())
    assert cluster.table.quarantine("a-1", "silent", silent=True)
    cluster.table.quarantine("b-1", "silent", silent=True)
    cluster.table.quarantine("c-1", "refused")
    states = {e.launch: e.state for e in cluster.table.endpoints()}
    assert states == {"a-1": "suspect", "b-1": "suspect", "d-1": "ready"}, "what is broken is gone all the same"
    cluster.table.release("a-1")
    assert [e.launch for e in cluster.table.endpoints() if e.state == "ready"] == ["a-1", "d-1"]


async def test_open_circuit_is_the_last_resort(cluster):
    cluster.table.put_secret("a", Secret(launch="a-1", api_key="k"))
    cluster.table.put_endpoint(cluster.endpoint())
    await cluster.table._load_tokenizer(cluster.endpoint())
    cluster.table.set_breaker("a-1", CircuitBreaker(closed_until=cluster.table.now() + 60))
    assert [e.state for e in cluster.table.endpoints()] == ["suspect"]


async def test_bad_records_are_skipped(cluster):
    await cluster.publish()
    await cluster.store.put(KEYS.endpoint("b"), b"\xff not json")
    await cluster.store.put(KEYS.fault("b", "b-1"), b"{}")
    async with running(cluster):
        assert cluster.routable() == ["a-1"]


async def test_a_pool_without_a_group_is_a_known_model(cluster):
    await cluster.store.put(KEYS.pool_spec("p"), encode(PoolSpec(name="p", model="big")))
    async with running(cluster):
        assert cluster.table.models() == ["big"] and not cluster.table.endpoints()


async def test_a_store_that_is_away_changes_nothing(cluster):
    await cluster.publish()
    async with running(cluster):
        cluster.store.unavailable = True
        await asyncio.sleep(0.1)
        assert cluster.routable() == ["a-1"]
        cluster.store.unavailable = False


async def test_relist_keeps_faults_and_unverifies_endpoints(cluster):
    """Told by a re-list: endpoints go into doubt, facts (faults, generations) stay."""
    await cluster.publish()
    async with running(cluster):
        await cluster.fault("a-9")
        await until(lambda: cluster.notices == ["a-9"], 15, "told")
    await cluster.store.txn([], [Delete(KEYS.endpoints, prefix=True), Delete(KEYS.faults, prefix=True)])
    async with running(cluster):
        await until(lambda: "a-1" in cluster.table.unverified, 15, "listed again")
        assert cluster.table.fault_of("a-9") is not None


async def test_no_model_is_unknown_before_anything_was_read(tokenizer):
    """A gateway that has just started would else answer 404, which tells a client never to come back."""
    cluster = Cluster(tokenizer)
    await cluster.store.put(KEYS.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
    assert cluster.table.serves("m") and cluster.table.serves("other")
    async with running(cluster):
        assert cluster.table.serves("m") and not cluster.table.serves("other")
