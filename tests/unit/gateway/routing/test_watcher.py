"""Which endpoints are routable, and which etcd updates remove them."""

import asyncio
import contextlib
import hashlib

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from infctl.adapters.memory_store import MemoryStore
from infctl.domain.model import EndpointState
from infctl.ports.store import Delete, Relist
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records import EndpointRecord, FaultNotice, Generation, PoolSpec, Secret
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.routing import lease_grace as grace_module
from infctl_daemon.gateway.routing.lease_grace import LeaseGrace, Liveness, UnverifiedLaunches
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from tests.support.clients.stream_client import until

KEYS = Keys()


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    write_model(folder)
    path = folder / "tokenizer.json"
    return str(path), hashlib.sha256(path.read_bytes()).hexdigest()


class World:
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
async def running(world):
    task = asyncio.create_task(world.table.run())
    try:
        await asyncio.wait_for(world.table.ready.wait(), 15)
        yield world
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.fixture
def world(tokenizer):
    return World(tokenizer)


async def test_what_was_there_before_is_listed(world):
    await world.publish()
    async with running(world):
        assert world.routable() == ["a-1"] and world.table.api_key("a-1") == "k"


async def test_an_endpoint_that_we_cannot_speak_to_gets_no_requests(world):
    await world.publish(url="https://127.0.0.1:1")
    async with running(world):
        assert [e.state for e in world.table.endpoints()] == [EndpointState.UNFIT]


async def test_news_comes_by_watch(world):
    async with running(world):
        assert world.routable() == []
        await world.publish()
        await until(lambda: world.routable() == ["a-1"], 15, "routable")
        await world.fault()
        await world.store.txn((), [Delete(KEYS.endpoint("a"))])
        await until(lambda: world.table.record("a-1") is None, 15, "gone")
        assert world.routable() == [] and world.table.api_key("a-1") == ""


async def lose_lease(world):
    """The store drops what hung on the owner's lease; nobody wrote a notice."""
    await world.store.txn((), [Delete(KEYS.endpoint("a")), Delete(KEYS.secret("a"))])
    await until(lambda: "a-1" in world.table.unverified, 15, "in doubt")


async def test_an_endpoint_whose_lease_was_lost_stays_until_a_probe_fails(world):
    await world.publish()
    async with running(world):
        await lose_lease(world)
        assert world.routable() == ["a-1"] and world.table.api_key("a-1") == "k"
        world.table.unverified.probed("a-1", Liveness.SILENT)
        assert world.routable() == ["a-1"], "one silence is no answer"
        world.table.unverified.probed("a-1", Liveness.REFUSED)
        assert world.routable() == []
        world.table.unverified.probed("a-1", Liveness.ALIVE)
        assert world.routable() == ["a-1"]
        world.table.unverified.window = -1.0
        assert world.routable() == [], "an answer counts for a moment only"


async def test_the_next_generation_of_the_same_launch_settles_the_doubt_without_a_gap(world):
    await world.publish()
    async with running(world):
        await lose_lease(world)
        raised = encode(Generation(generation=2, launch="a-1"))
        await world.store.put(KEYS.group_generation("a"), raised)
        await asyncio.sleep(0.05)
        assert world.routable() == ["a-1"], "the generation was raised for this very launch"
        await world.publish(generation=2)
        await until(lambda: "a-1" not in world.table.unverified, 15, "settled")
        assert world.routable() == ["a-1"]


async def test_a_notice_or_another_launch_ends_what_is_in_doubt(world):
    await world.publish()
    async with running(world):
        await lose_lease(world)
        await world.fault()
        await until(lambda: world.notices == ["a-1"], 15, "told")
        assert world.routable() == [] and world.table.record("a-1") is None
    other = World(world.tokenizer)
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
        self.asked = 0

    async def loads(self, request):
        self.asked += 1
        return web.Response(status=200 if request.headers["authorization"] == f"Bearer {self.key}" else 401, text="{}")


@contextlib.asynccontextmanager
async def grace(world, key="k"):
    """The worker's endpoint is published; it is in doubt and watched."""
    worker = Worker(key)
    app = web.Application()
    app.router.add_get("/v1/loads", worker.loads)
    async with TestServer(app) as server, aiohttp.ClientSession() as http, running(world):
        await world.publish(url=str(server.make_url("")).rstrip("/"))
        await until(lambda: world.routable() == ["a-1"], 15, "routable")
        task = asyncio.create_task(LeaseGrace(world.table, http, 0.5).run())
        try:
            yield worker
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


async def test_only_unverified_launches_are_probed_and_those_that_answer_stay(world, monkeypatch):
    monkeypatch.setattr(grace_module, "PROBE_INTERVAL", 0.05)
    monkeypatch.setattr(grace_module, "WINDOW", 0.3)
    async with grace(world) as worker:
        await asyncio.sleep(0.2)
        assert worker.asked == 0
        await lose_lease(world)
        await asyncio.sleep(1.0)
        # a moment after this process stood still its last answer is too old, and the next one on its way
        await until(lambda: worker.asked > 3 and world.routable() == ["a-1"], 15, "kept by its answers")


async def test_a_worker_with_another_key_gets_nothing_while_in_doubt(world, monkeypatch):
    monkeypatch.setattr(grace_module, "PROBE_INTERVAL", 0.05)
    monkeypatch.setattr(grace_module, "WINDOW", 600.0)  # only the refusal can take it out of routing
    async with grace(world, key="of another launch"):
        assert world.routable() == ["a-1"]
        await lose_lease(world)
        await until(lambda: world.routable() == [], 15, "refused")
        assert "a-1" in world.table.unverified, "it is refused, not forgotten"


async def test_what_does_not_come_back_is_forgotten_but_not_while_the_store_is_away(world, monkeypatch):
    monkeypatch.setattr(grace_module, "PROBE_INTERVAL", 0.05)
    world.table._grace = 0.5
    async with grace(world):
        world.table._interrupted.add(KEYS.endpoints)
        world.table.unverified.add("a-1", 0.5, proven=True)
        await asyncio.sleep(1.2)
        assert world.routable() == ["a-1"], "a store that is away cannot have it back"
        world.table._interrupted.clear()
        await until(lambda: world.table.record("a-1") is None, 15, "forgotten")


class Four:
    """A routing table of four launches in doubt, of which `silent` do not answer and one refuses."""

    def __init__(self, silent):
        self.unverified = UnverifiedLaunches()
        self.away = False
        self.silent = silent
        for n in range(4):
            self.unverified.add(f"l{n}", 60.0, proven=True)

    def address(self, launch):
        return (launch, "")

    def record(self, launch):
        return None

    def forget(self, launch):
        raise AssertionError("nobody's time is over")

    async def round(self, monkeypatch):
        """Who is routable after a round long after the last good answer, as (launch, routable)."""
        grace = LeaseGrace(self, None, 0.1)

        async def probe(url, key):
            await asyncio.sleep(0.2)
            return Liveness.REFUSED if url == "l3" else Liveness.SILENT if url in self.silent else Liveness.ALIVE

        monkeypatch.setattr(grace, "_probe", probe)
        self.unverified.window = 0.1  # the last good answers are too old when the round ends
        await grace._probe_all()
        return [f"l{n}" for n in range(4) if self.unverified.allows(f"l{n}")]


async def test_half_of_the_probes_silent_at_once_say_nothing_about_the_workers(monkeypatch):
    assert await Four({"l0"}).round(monkeypatch) == ["l1", "l2"], "one silent worker is that worker's matter"
    assert await Four({"l0", "l1"}).round(monkeypatch) == ["l0", "l1", "l2"], "a refusal is never held back"


async def test_while_the_watch_is_cut_the_store_counts_as_away(world):
    async with running(world):
        assert not world.table.away
        world.store.unavailable = True
        await until(lambda: world.table.away, 15, "away")
        world.store.unavailable = False
        await until(lambda: not world.table.away, 15, "back")


async def test_a_fault_notice_takes_the_launch_away_even_if_the_endpoint_stays(world):
    await world.publish()
    async with running(world):
        await world.fault()
        await until(lambda: world.notices == ["a-1"], 15, "told")
        assert world.routable() == []
        await world.publish()  # a late write of the same launch
        await asyncio.sleep(0.05)
        assert world.routable() == [] and world.notices == ["a-1"]
        await world.publish(launch="a-2", generation=2)
        await until(lambda: world.routable() == ["a-2"], 15, "the next launch")


async def test_an_endpoint_below_the_durable_generation_does_not_count(world):
    await world.publish(generation=3)
    async with running(world):
        assert world.routable() == ["a-1"]
        await world.store.put(KEYS.group_generation("a"), encode(Generation(generation=4, launch="a-2")))
        await until(lambda: world.routable() == [], 15, "old")
        await world.store.put(KEYS.group_generation("a"), encode(Generation(generation=2, launch="a-0")))
        await asyncio.sleep(0.05)
        assert world.routable() == [], "a generation never falls"


async def test_without_its_key_an_endpoint_is_not_routable(world):
    await world.publish(secret=False)
    async with running(world):
        assert world.routable() == []
        await world.store.put(KEYS.secret("a"), encode(Secret(launch="a-0", api_key="old")))
        await asyncio.sleep(0.05)
        assert world.routable() == [], "the key of another launch opens nothing"
        await world.store.put(KEYS.secret("a"), encode(Secret(launch="a-1", api_key="k")))
        await until(lambda: world.routable() == ["a-1"], 15, "complete")


async def test_what_goes_wrong_with_those_who_hear_of_a_change_does_not_end_the_table(world):
    def fails(*news):
        raise KeyError("somebody else's mistake")

    world.table.on_fault = world.table.on_capacity = world.table.on_endpoint = fails
    async with running(world):
        await world.publish()
        await until(lambda: world.routable() == ["a-1"], 15, "routable")
        await world.fault()
        await until(lambda: world.routable() == [], 15, "out of routing")
        await world.publish("a-2", 2)
        await until(lambda: world.routable() == ["a-2"], 15, "the next launch")


@pytest.mark.parametrize("last", ["endpoint", "secret", "generation"])
async def test_whoever_waits_for_room_is_told_once_it_is_there_whichever_key_comes_last(world, last):
    """Each prefix has a watch of its own: a stream that wanted to leave once missed the group that came back."""
    seen: list[list[str]] = []
    world.table.on_capacity = lambda: seen.append(world.routable())
    world.table.on_endpoint = lambda record: seen.append(world.routable())
    keys = {
        "endpoint": (KEYS.endpoint("a"), encode(world.endpoint("a-2", 2))),
        "secret": (KEYS.secret("a"), encode(Secret(launch="a-2", api_key="k"))),
        "generation": (KEYS.group_generation("a"), encode(Generation(generation=2, launch="a-2"))),
    }
    if last == "generation":  # a lower one does not keep the endpoint away; one of another launch does
        await world.store.put(KEYS.group_generation("a"), encode(Generation(generation=3, launch="a-0")))
        keys["generation"] = (KEYS.group_generation("a"), encode(Generation(generation=4, launch="a-2")))
    async with running(world):
        for name in (*(k for k in keys if k != last), last):
            before = len(seen)
            await world.store.put(*keys[name])
            await until(lambda before=before: len(seen) > before, 15, f"the {name} was told")
        assert seen[-1] == ["a-2"]


@pytest.mark.parametrize("change", [{"tokenizer_digest": "0" * 64}, {"tokenizer": "/nonexistent"}])
async def test_a_tokenizer_that_does_not_fit_is_not_routable(world, change):
    await world.publish(**change)
    async with running(world):
        assert world.routable() == []
        assert world.table.serves("m"), "the model is known all the same"


async def test_quarantine_holds_until_release_and_falls_with_the_launch(world):
    await world.publish()
    async with running(world):
        assert world.table.quarantine("a-1", "eof") is True
        assert world.table.quarantine("a-1", "again") is False
        assert world.routable() == []
        world.table.release("a-1")
        assert world.routable() == ["a-1"]


async def test_stalled_groups_stay_as_the_last_resort(world):
    launches = [f"{group}-1" for group in "abcd"]
    for launch in launches:
        group = launch[0]
        world.table.put_secret(group, Secret(launch=launch, api_key="k"))
        world.table.put_endpoint(world.endpoint(launch, group=group))
    await world.table._load_tokenizer(world.endpoint())
    assert world.table.quarantine("a-1", "silent", silent=True)
    world.table.quarantine("b-1", "silent", silent=True)
    world.table.quarantine("c-1", "refused")
    held = {e.launch: e.state for e in world.table.endpoints()}
    assert held == {"a-1": "suspect", "b-1": "suspect", "d-1": "ready"}, "what is broken is gone all the same"
    world.table.release("a-1")
    assert [e.launch for e in world.table.endpoints() if e.state == "ready"] == ["a-1", "d-1"]


async def test_a_launch_that_rests_is_the_last_resort(world):
    world.table.put_secret("a", Secret(launch="a-1", api_key="k"))
    world.table.put_endpoint(world.endpoint())
    await world.table._load_tokenizer(world.endpoint())
    world.table.open_circuits = lambda: {"a-1"}
    assert [e.state for e in world.table.endpoints()] == ["suspect"]


async def test_garbage_in_the_store_is_passed_over(world):
    await world.publish()
    await world.store.put(KEYS.endpoint("b"), b"\xff not json")
    await world.store.put(KEYS.fault("b", "b-1"), b"{}")
    async with running(world):
        assert world.routable() == ["a-1"]


async def test_a_pool_without_a_group_is_a_known_model(world):
    await world.store.put(KEYS.pool_spec("p"), encode(PoolSpec(name="p", model="big")))
    async with running(world):
        assert world.table.models() == ["big"] and not world.table.endpoints()


async def test_a_store_that_is_away_changes_nothing(world):
    await world.publish()
    async with running(world):
        world.store.unavailable = True
        await asyncio.sleep(0.1)
        assert world.routable() == ["a-1"]
        world.store.unavailable = False


async def test_a_compacted_watch_forgets_what_is_gone(world):
    """Told by a re-list: endpoints go into doubt, facts (faults, generations) stay."""
    await world.publish()
    async with running(world):
        await world.fault("a-9")
        await until(lambda: world.notices == ["a-9"], 15, "told")

        async def once():
            yield Relist((), 99)

        await world.table._follow(KEYS.endpoints, once())
        await world.table._follow(KEYS.faults, once())
        assert "a-1" in world.table.unverified and world.table.faulted("a-9") is not None and world.table.revision >= 99


async def test_no_model_is_unknown_before_anything_was_read(tokenizer):
    """A gateway that has just started would else answer 404, which tells a client never to come back."""
    world = World(tokenizer)
    await world.store.put(KEYS.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
    assert world.table.serves("m") and world.table.serves("other")
    async with running(world):
        assert world.table.serves("m") and not world.table.serves("other")
