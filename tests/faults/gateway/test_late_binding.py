"""Requests wait in the gateway, in the order of class and key, and take the first slot that is worth taking."""

import asyncio
import itertools
import random

import httpx
import pytest
import pytest_asyncio

from infctl.store.records.gateways import GatewayRecord
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.api_keys import write_keys_file
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.network.net import free_ports

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(240),
]

SLOTS = 4  # in each of two groups
QUEUED = 32
WEIGHTS = {"heavy": 1, "light": 1, "gold": 3}
ENDLESS = 20_000
SHORT = 60
SIM = ("--sim-decode-seconds", "0.02", "--sim-prefill-rate", "60000", "--max-total-tokens", "200000")
seeds = itertools.count()


def new_prompt(tokens):
    return random.Random(next(seeds)).choices(range(20, 200), k=tokens)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("late")
    write_model(folder / "model", context=160_000)
    file = write_keys_file(folder, *({"name": name, "key": name, "weight": weight} for name, weight in WEIGHTS.items()))
    # The simulator hashes a long prompt in one step. On a busy machine that is a stall, which would move streams.
    timers = lenient_timers(folder)
    timers["gateway"] += ("--keys-file", str(file))
    ports = dict(zip("ab", free_ports(2), strict=True))
    own = {group: ("--sim-admin-port", str(port)) for group, port in ports.items()}
    restart = {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000}
    spec = {"maxRunning": SLOTS, "maxQueued": QUEUED, "restart": restart}
    async with running(folder, tp=1, sim=SIM, own=own, **timers, **spec) as cluster:
        cluster.fault_ports = ports
        cluster.gateway_command = timers["gateway"]
        yield cluster


class Clients:
    def __init__(self, cluster, http):
        self.cluster = cluster
        self.http = http
        self.tasks = []

    def send(self, count=1, *, key="heavy", priority="standard", tokens=ENDLESS, prompt=None, group="", url=""):
        headers = {"authorization": f"Bearer {key}", "x-infctl-priority": priority}
        streams = [Seen() for _ in range(count)]
        for seen in streams:
            request = body(prompt or new_prompt(20), tokens)
            seen.task = asyncio.create_task(watch(url or self.cluster.url, request, seen, group, headers=headers))
            self.tasks.append(seen.task)
        return streams

    async def start(self, count=1, **options):
        streams = self.send(count, **options)
        await started(streams, count)
        return streams

    async def queue(self, count=1, **options):
        """Send requests that are admitted, but have no token yet."""
        streams = self.send(count, **options)
        await until(lambda: all(seen.status for seen in streams), 30, "they have their headers")
        assert {(seen.status, len(seen.ids)) for seen in streams} == {(200, 0)}
        return streams

    async def fill(self, **options):
        return {group: await self.start(SLOTS, group=group, **options) for group in "ab"}

    async def fault(self, group, **fault):
        await self.http.post(f"http://127.0.0.1:{self.cluster.fault_ports[group]}/fault", json=fault)

    async def status(self):
        return await self.cluster.get(self.cluster.admin + "/v1/status")

    async def group_of(self, seen):
        async def recorded():
            record = await self.cluster.stream(seen.stream)
            return record and record.group

        return await until(recorded, 30, "its group is recorded")


@pytest_asyncio.fixture(loop_scope="module")
async def clients(cluster):
    async with httpx.AsyncClient(trust_env=False, timeout=30) as http:
        clients = Clients(cluster, http)
        await cluster.healthy("a", "b")
        yield clients
        for task in clients.tasks:
            task.cancel()
        await asyncio.gather(*clients.tasks, return_exceptions=True)

        async def is_empty():
            status = await clients.status()
            return not status["streams"] and not status["admission"]["waiting_for_slot"]

        await until(is_empty, 30, "no stream is left")


def count_started(streams):
    return sum(bool(seen.ids) for seen in streams)


async def started(streams, count=1):
    await until(lambda: count_started(streams) >= count, 60, f"{count} have a token")


async def test_interactive_gets_the_next_slot_on_any_group(clients):
    on_group = await clients.fill(priority="batch")
    flood = await clients.queue(50, priority="batch")
    for group in "ba":
        standard = await clients.queue()
        interactive = await clients.queue(priority="interactive")
        on_group[group][0].task.cancel()
        await started(interactive + standard + flood)
        assert count_started(standard + flood) == 0


async def test_a_light_key_is_served_from_a_full_pool(clients):
    on_group = await clients.fill()
    flood = clients.send(2 * QUEUED + 10)
    await until(lambda: all(seen.status for seen in flood), 30, "each is admitted or refused")
    statuses = [seen.status for seen in flood]
    assert (statuses.count(200), statuses.count(503)) == (2 * QUEUED - 4, 14), "all places but the reserves"
    light = await clients.queue(key="light")
    on_group["a"][0].task.cancel()
    await started(light + flood)
    assert count_started(flood) == 0
    assert not any(seen.error for seen in flood if seen.status == 200), "they outwait queueSeconds"


@pytest.mark.parametrize(("other", "prompt_tokens"), [("gold", 2051), ("light", 1)], ids=["by weight", "by tokens"])
async def test_keys_share_the_slots(clients, other, prompt_tokens):
    """Against a key whose requests cost 3,075 tokens: three times its weight, or a third of its tokens."""
    on_group = await clients.fill()
    heavy = [clients.send(prompt=new_prompt(2051))[0] for _ in range(8)]
    others = [clients.send(key=other, prompt=new_prompt(prompt_tokens))[0] for _ in range(16)]
    await until(lambda: all(seen.status for seen in heavy + others), 30, "all are admitted")
    for freed, seen in enumerate(on_group["a"] + on_group["b"], 1):
        seen.task.cancel()
        await started(heavy + others, freed)
    assert (count_started(heavy), count_started(others)) == (2, 6)


async def test_traffic_elsewhere_puts_no_key_behind_a_flood(clients):
    on_a = await clients.start(SLOTS, group="a")
    flood = await clients.queue(12, group="a")
    for _ in range(2):
        await clients.send(key="gold", group="b", prompt=new_prompt(30_000), tokens=SHORT)[0].task
    light = await clients.queue(key="light", group="a")
    for seen in on_a:
        seen.task.cancel()
    await started(light + flood, SLOTS)
    assert count_started(light) == 1


async def test_a_waiting_stream_can_be_cancelled(clients, cluster):
    on_group = await clients.fill()
    (cancelled,) = await clients.queue()
    later = await clients.queue()
    await until(lambda: cluster.stream(cancelled.stream), 30, "it is recorded")
    assert (await cluster.get(f"{cluster.admin}/v1/streams/{cancelled.stream}"))["streams"][0]["attempts"] == []
    code, out, err = await cluster.cli("cancel", f"stream/{cancelled.stream}", "--yes")
    assert code == 0, out + err
    await cancelled.task
    assert cancelled.error["type"] == "cancelled"
    on_group["a"][0].task.cancel()
    await started(later)


async def test_a_full_kv_cache_keeps_requests_in_the_gateway(clients):
    """Of the four slots, the cache has room for two."""
    first, _ = [(await clients.start(group="a", prompt=new_prompt(80_000)))[0] for _ in range(2)]
    batch = [(await clients.queue(group="a", priority="batch", prompt=new_prompt(50_000)))[0] for _ in range(2)]
    assert not any(stream.ids for stream in batch)
    interactive = await clients.queue(group="a", priority="interactive", prompt=new_prompt(50_000))
    first.task.cancel()
    await started(interactive)
    assert not batch[1].ids


async def test_an_agent_waits_for_its_cache_and_holds_up_nobody(clients):
    history = new_prompt(120_000)
    (first_step,) = clients.send(group="b", prompt=history, tokens=SHORT)
    await first_step.task
    on_b = await clients.start(SLOTS, group="b")
    (step,) = await clients.queue(prompt=history + new_prompt(870), tokens=SHORT)
    await clients.start()
    on_b[0].task.cancel()
    await step.task
    assert step.cached >= 119_000


async def test_the_wait_for_a_cache_ends(clients):
    history = new_prompt(20_000)
    await clients.start(SLOTS, group="b", prompt=history)
    (step,) = await clients.start(prompt=history + new_prompt(870))
    assert await clients.group_of(step) == "a"


async def test_short_prompts_avoid_a_long_prefill(clients):
    await clients.start(2, group="b")
    await clients.fault("a", kind="slow", factor=6)
    try:
        await clients.queue(group="a", prompt=new_prompt(30_000))
        (short,) = await clients.start()
        assert await clients.group_of(short) == "b"
    finally:
        await clients.fault("a", kind="clear")


async def test_replays_go_first_and_take_the_relaunched_group(clients, cluster):
    on_group = await clients.fill(priority="batch")
    interactive = await clients.queue(4, priority="interactive")
    await clients.fault("a", kind="die", rank=0)
    await until(
        lambda: all("migrated" in "".join(seen.comments) for seen in on_group["a"]), 90, "the lost streams continue"
    )
    assert count_started(interactive) == 0
    assert not any(seen.error or seen.broken for seen in on_group["a"] + interactive)


async def test_waiting_streams_outlive_the_loss_of_every_group(clients):
    on_group = await clients.fill()
    waiting = await clients.queue(10, tokens=SHORT)
    for group in "ab":
        await clients.fault(group, kind="die", rank=0)
    for seen in on_group["a"] + on_group["b"]:
        seen.task.cancel()
    await asyncio.gather(*(seen.task for seen in waiting))
    assert [(seen.error, len(seen.ids)) for seen in waiting] == [(None, SHORT)] * 10


async def test_classes_hold_across_gateways(clients, cluster):
    url, admin = await cluster.spawn_gateway("gw2", "gw2", cluster.gateway_command)

    async def has_reported(gateway, streams):
        record = await cluster.read_record(cluster.keys.gateway(gateway), GatewayRecord)
        status = await cluster.get(admin + "/v1/status")
        return record and record.streams == streams and status["gateways"] == len(status["routable"]) == 2

    try:
        on_group = await clients.fill(priority="batch")  # one gateway may use the whole pool
        flood = await clients.queue(16, priority="batch")
        await until(lambda: has_reported("gw1", 24), 30, "the flood is reported")
        interactive = await clients.queue(16, priority="interactive", url=url)
        await until(lambda: has_reported("gw2", 16), 30, "the interactive requests are reported")
        for seen in on_group["a"][1:] + on_group["b"]:
            seen.task.cancel()
        await started(interactive, 7)
        for seen in [seen for seen in interactive if seen.ids]:
            seen.task.cancel()
        await started(interactive + flood, 14)
        assert count_started(flood) == 0
    finally:
        cluster.processes["gw2"].terminate()


async def test_a_refusing_group_costs_no_client_its_request(clients):
    """It has the shared prompt and is always idle, so routing would choose it every time."""
    shared = new_prompt(4000)
    await clients.send(group="a", prompt=shared, tokens=2)[0].task
    await clients.fault("a", kind="refuse", mode="503")
    streams = []
    for _ in range(80):
        streams += clients.send(prompt=shared + new_prompt(10), tokens=4)
        await asyncio.sleep(0.03)
        if len(streams) >= QUEUED:
            await streams[-QUEUED].task  # on a slow machine, the other group's queue would overflow
    await asyncio.gather(*(seen.task for seen in streams))
    await clients.fault("a", kind="clear")
    assert [(seen.status, seen.error) for seen in streams] == [(200, None)] * 80
    assert (await clients.status())["counters"]["retries"] < 40
    await started(clients.send(4 * SLOTS), 2 * SLOTS)  # it is tried again


async def test_the_last_group_finishes_what_was_admitted_before_its_drain(clients, cluster):
    async def drain(group, *flags):
        code, out, err = await cluster.cli("drain", f"group/{group}", "--yes", "-m", "test", *flags)
        assert code == 0, out + err

    async def is_draining():
        return (await cluster.endpoint("a")).state == "draining"

    await drain("b")
    on_a = await clients.start(SLOTS)
    waiting = await clients.queue(16, tokens=4)
    await drain("a", "--no-wait", "--allow-below-min", "--confirm", "a")
    await until(is_draining, 30, "it drains")
    await cluster.gateway_caught_up()
    for seen in on_a:
        seen.task.cancel()
    await asyncio.gather(*(seen.task for seen in waiting))
    assert [(seen.error, len(seen.ids)) for seen in waiting] == [(None, 4)] * 16
