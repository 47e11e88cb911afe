"""The drills' cluster of prefill/decode pairs, and the faults in each window of a request. Both engines run these."""

import asyncio
import contextlib
import itertools
import json
import os
import random
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp

from infctl.adapters.etcd import EtcdStore
from infctl.client.connect import ClusterTarget
from infctl.client.drill.inventory import read_inventory
from infctl.client.drill.kv_store import left_in_store
from infctl.client.drill.leftovers import wait_until_idle
from infctl.client.drill.target import DrillTarget
from infctl.client.local.cluster import NODED, LocalCluster, specs_of
from infctl.client.local.group_watch import GroupWatch
from infctl.client.local.paired import ROLES, cut_transfers, paired_documents, restore_transfers, transfers_cut
from infctl.client.local.plan import GATEWAY, MODEL, NODE, Engine, Layout, profile
from infctl.store.codec import decode
from infctl.store.records.cluster import EndpointRecord, Secret, StreamRecord
from infctl.store.records.gateways import GatewayRecord
from infctl_engine.kv_setup import PAGE_TOKENS
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.drills import Dev
from tests.support.clusters.kv_store import PAGES, STORED, pool_with_store, prompt_of
from tests.support.monitoring.collector import Collector
from tests.support.monitoring.log_file import whole_lines

PREFILLS, DECODES = ([name for name in ROLES if ROLES[name] == role] for role in ("prefill", "decode"))
TOKENS = 24
PROMPT = list(range(100, 164))
START_S = 600.0


class Pairs:
    """A running cluster. `expected` is the answer to `request()` without any fault."""

    def __init__(self, cluster: LocalCluster, store: EtcdStore, url: str, admin: str, roles: dict[str, str]) -> None:
        self.prefills, self.decodes = ([g for g in roles if roles[g] == role] for role in ("prefill", "decode"))
        self.groups = list(roles)
        self.cluster = cluster
        self.store = store
        self.url = url
        self.admin = admin
        self.layout = cluster.layout
        self.keys = cluster.keys
        endpoints = tuple(member.endpoint for member in cluster.etcd.running.values())
        connection = ClusterTarget(endpoints, cluster.keys.cluster, "a test")
        self.target = DrillTarget(store, cluster.keys, "a test cluster", connection, cluster)
        self.expected: list[int] = []

    def request(self, prompt=PROMPT, tokens=TOKENS, **more):
        return body(prompt, tokens, model=MODEL, **more)

    async def read(self, key, kind):
        kv = await self.store.get(key)
        return decode(kind, kv.value) if kv else None

    def logged(self, *events):
        lines = whole_lines(self.layout.logs / "gateway.log").splitlines()
        return [
            fields for line in lines if line.startswith("{") and (fields := json.loads(line)).get("event") in events
        ]

    async def get(self, url, key=""):
        async with aiohttp.ClientSession() as http, http.get(url, headers={"authorization": f"Bearer {key}"}) as answer:
            return await answer.text()

    async def counted(self, metric, outcome):
        series = f'infctl_gateway_{metric}_total{{outcome="{outcome}"}} '
        lines = (await self.get(f"{self.admin}/metrics")).splitlines()
        return next(float(line.removeprefix(series)) for line in lines if line.startswith(series))

    async def loads(self, group):
        endpoint = await self.read(self.keys.endpoint(group), EndpointRecord)
        secret = await self.read(self.keys.secret(group), Secret)
        return json.loads(await self.get(f"{endpoint.url}/v1/loads", secret.api_key))["loads"][0]

    async def idle(self, group):
        """Wait for a new snapshot of the group's load in which it holds no KV memory."""
        old = (await self.loads(group))["timestamp"]

        async def freed():
            load = await self.loads(group)
            return load["timestamp"] > old and not load["num_used_tokens"]

        await until(freed, 90, f"{group} holds no KV memory", every=0.1)

    async def settle(self):
        """Wait until every pair has passed its canary, and no engine holds a request or KV memory."""
        restore_transfers(self.layout)

        async def passed():
            groups = {
                group.name: group for group in (await read_inventory(self.target)).groups if group.ready and group.ranks
            }
            status = json.loads(await self.get(f"{self.admin}/v1/status"))
            if len(groups) < len(self.groups) or status["quarantined"]:
                return False
            last = {(line["prefill"], line["decode"]): line["event"] for line in self.logged(*_PAIR_EVENTS)}
            pairs = itertools.product(self.prefills, self.decodes)
            return all(last.get((groups[p].launch, groups[d].launch)) == "pair.passed" for p, d in pairs)

        await until(passed, START_S, "every pair has passed", every=0.2)
        assert await wait_until_idle(self.store, self.keys, 90) == 0
        await asyncio.gather(*map(self.idle, self.groups))

    async def kill(self, name):
        """Kill the group's processes, and wait until it has left routing."""
        group = next(group for group in (await read_inventory(self.target)).groups if group.name == name)
        for process in group.processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
        await until(lambda: any(line["launch"] == group.launch for line in self.logged("fault.seen")), 60, "a notice")

    async def record(self, seen, *states) -> StreamRecord:
        async def read_record():
            record = await self.read(self.keys.stream(seen.stream), StreamRecord) if seen.stream else None
            return record if record and record.state in states else None

        return await until(read_record, 60, f"the stream is {' or '.join(states)}")

    async def explained(self, seen) -> str:
        endpoints = ",".join(member.endpoint for member in self.cluster.etcd.running.values())
        arguments = "explain", f"stream/{seen.stream}", "--endpoints", endpoints
        return " ".join((await asyncio.to_thread(Dev(self.layout.logs).infctl, *arguments)).stdout.split())

    async def held(self, fault="freeze", group="", prompt=PROMPT):
        """Start a request that meets the fault, and leave the fault on its prefill group only."""
        for name in PREFILLS:
            cut_transfers(self.layout, name, fault)
        seen = Seen()
        task = asyncio.create_task(watch(self.url, self.request(prompt), seen, group))
        (source,) = await until(lambda: [g for g in PREFILLS if transfers_cut(self.layout, g)], 60, "a transfer is cut")
        for name in set(PREFILLS) - {source}:
            cut_transfers(self.layout, name, "none")
        return seen, task, await self.record(seen, "TRANSFERRING")

    async def moved(self, task, first, expected=None) -> StreamRecord:
        """Check that the request got the right answer through a new room, and return its last record."""
        seen = await task
        assert (seen.error, seen.broken, seen.ids) == (None, [], expected or self.expected), seen
        last = await self.record(seen, "COMPLETED")
        assert last.migrations >= 1 and last.transfer.room != first.transfer.room
        return last

    async def burst(self, count=8) -> list[StreamRecord]:
        """Send requests at once, check their answers and return their records."""
        answers = await asyncio.gather(*(watch(self.url, self.request()) for _ in range(count)))
        assert [(answer.error, answer.ids) for answer in answers] == [(None, self.expected)] * count
        return [await self.record(answer, "COMPLETED") for answer in answers]


_PAIR_EVENTS = ("pair.passed", "pair.suspected", "pair.failed")


@contextlib.asynccontextmanager
async def paired(
    folder: Path, engine: Engine, *args: str, spanning: bool = False, kv_store: bool = False
) -> AsyncIterator[Pairs]:
    """Start the cluster; `args` are more engine arguments.

    With `spanning` it has one pair whose halves each span two hosts, and a unified group. With `kv_store` it has a
    shared KV store, and one decode group.
    """
    cluster = LocalCluster(Layout(folder), lambda text: None, paired=True)
    if kv_store:
        args += ("--page-size", str(PAGE_TOKENS))
    if spanning:
        cluster.nodes[f"{NODED}-2"] = f"{NODE}-2"
    try:
        endpoints = await cluster.start_etcd()
        await cluster.write_sim_model()
        documents = paired_documents(profile(engine, cluster.layout), cluster.layout)
        for group in documents[1:]:
            group["spec"]["engineArgs"] += args
        if spanning:
            documents = _spanning(documents, [{"node": node} for node in cluster.nodes.values()])
        if kv_store:
            cluster.layout.kv_store.mkdir()
            documents[0]["spec"] |= pool_with_store(cluster.layout.kv_store)
            del documents[-1]
        roles = {group["metadata"]["name"]: group["spec"]["role"] for group in documents[1:]}
        store = EtcdStore(endpoints)
        try:
            groups = GroupWatch(store, cluster.keys, cluster.layout, list(roles), lambda text: None, START_S)
            running = await cluster.launch(store, endpoints, specs_of(documents), groups)
            pairs = Pairs(cluster, store, running.gateway, running.admin, roles)
            await pairs.settle()
            pairs.expected = (await watch(pairs.url, pairs.request())).ids
            assert len(pairs.expected) == TOKENS
            yield pairs
        finally:
            await store.close()
    finally:
        await cluster.stop(hurry=True)
        for child in cluster.processes._children.values():
            child.wait(60)


def _spanning(documents, hosts):
    pool, prefill, other, decoder, _ = documents
    for half in (prefill, decoder):
        del half["spec"]["node"]
        half["spec"] |= {"hosts": hosts, "tensorParallel": len(hosts)}
    unified = other | {"metadata": {"name": "unified"}, "spec": other["spec"] | {"role": "unified"}}
    return [pool, prefill, decoder, unified]


async def a_unified_group_takes_over_from_halves_on_two_hosts(pairs: Pairs) -> None:
    """Needs the `spanning` cluster."""
    through = await watch(pairs.url, pairs.request(), group=DECODES[0])
    assert through.ids == pairs.expected and (await pairs.record(through, "COMPLETED")).transfer.group == PREFILLS[0]
    _, task, first = await pairs.held(group=DECODES[0])
    await pairs.kill(first.transfer.group)
    seen = await task
    assert (seen.error, seen.ids) == (None, pairs.expected)
    last = await pairs.record(seen, "COMPLETED")
    assert (last.group, last.transfer, last.migrations) == ("unified", None, 1)
    await pairs.burst()


async def a_frozen_transfer_moves_to_another_source(pairs: Pairs) -> None:
    before = await pairs.counted("kv_transfers", "stalled")
    seen, task, first = await pairs.held()
    assert not seen.ids, "decode must not start on half of the KV cache"
    last = await pairs.moved(task, first)
    assert last.transfer.group != first.transfer.group and last.group != first.group
    assert await pairs.counted("kv_transfers", "stalled") == before + 1


async def a_cut_transfer_moves_to_another_source(pairs: Pairs) -> None:
    before = await pairs.counted("kv_transfers", "failed")
    _, task, first = await pairs.held()
    cut_transfers(pairs.layout, first.transfer.group, "reset")
    assert (await pairs.moved(task, first)).transfer.group != first.transfer.group
    assert await pairs.counted("kv_transfers", "failed") == before + 1
    again = await asyncio.gather(*(watch(pairs.url, pairs.request(), group=first.group) for _ in range(4)))
    records = [await pairs.record(answer, "COMPLETED") for answer in again]
    assert [record.migrations for record in records] == [0] * 4, "its decode worker goes on, with the other source"


async def a_client_that_leaves_frees_both_workers(pairs: Pairs, fault: str = "freeze") -> None:
    """`settle` checks the engines."""
    seen, task, _ = await pairs.held(fault)
    task.cancel()
    await pairs.record(seen, "CANCELLED")
    restore_transfers(pairs.layout)
    for tokens in (0, 2):  # as soon as it is sent, and while it streams
        seen = Seen()
        task = asyncio.create_task(watch(pairs.url, pairs.request(tokens=1500), seen))
        await until(lambda s=seen, n=tokens: s.stream and len(s.ids) >= n, 60, "it has begun", every=0.001)
        task.cancel()
        await pairs.record(seen, "CANCELLED")


async def a_prefill_worker_dies(pairs: Pairs, fault: str = "freeze") -> None:
    _, task, first = await pairs.held(fault)
    await pairs.kill(first.transfer.group)
    assert (await pairs.moved(task, first)).transfer.group != first.transfer.group


async def a_dead_prefill_workers_kv_comes_from_the_store(pairs: Pairs) -> None:
    """Needs the `kv_store` cluster. The reference has another salt, so that it shares no block with the request."""
    prompt = prompt_of("pairs")

    def blocks():
        return sum(len(names) for folder, _, names in os.walk(pairs.layout.kv_store) if "blocks" in Path(folder).parts)

    async def computed(group):
        await pairs.idle(group)
        return (await pairs.loads(group))["total_prefill_uncached_tokens"]

    before = blocks()
    expected = await watch(pairs.url, pairs.request(prompt, cache_salt="reference"))
    await until(lambda: blocks() >= before + PAGES, 60, "the reference is published")
    before = blocks()
    earlier = {group: await computed(group) for group in PREFILLS}
    _, task, first = await pairs.held(prompt=prompt)
    await until(lambda: blocks() >= before + PAGES, 60, "the prompt is published")
    await pairs.kill(first.transfer.group)
    last = await pairs.moved(task, first, expected.ids)
    assert last.transfer.shared and last.transfer.group != first.transfer.group
    recomputed = await computed(last.transfer.group) - earlier[last.transfer.group] - (len(prompt) - STORED)
    assert 0 <= recomputed < STORED // PAGES, recomputed  # no page, but a health canary may have run meanwhile


async def publishing_is_timed(pairs: Pairs, collector: Collector) -> None:
    """Needs the `kv_store` cluster, exporting traces to the collector."""
    seen = Seen()
    task = asyncio.create_task(watch(pairs.url, pairs.request(prompt_of("long"), 1500), seen, headers=traced("a")))

    async def timed():
        return (await pairs.record(seen, "DECODING", "COMPLETED")).transfer.publish_seconds

    seconds = await until(timed, 60, "its record has the time")
    assert f"Publish complete in {seconds * 1000:.0f}ms" in await pairs.explained(seen)
    task.cancel()
    assert (await watch(pairs.url, pairs.request(prompt_of("short"), 1), headers=traced("b"))).done
    for trace in "ab":

        def spans(trace=trace):
            return [span for span in collector.trace(trace * 32) if span.name in ("prefill", "publish")]

        await until(lambda: len(spans()) == 2, 60, "the trace has the prefill and its publishing")
        prefill, publish = spans()
        assert publish.parent == prefill.parent and publish.end > publish.start > prefill.start


def traced(digit: str) -> dict[str, str]:
    return {"traceparent": f"00-{digit * 32}-{digit * 16}-01"}


async def cancelled_requests_leave_no_orphan(pairs: Pairs) -> None:
    """Needs the `kv_store` cluster. Clients leave at once, in the transfer, and after their first token."""
    seen, task, _ = await pairs.held(prompt=prompt_of("held"))
    task.cancel()
    await pairs.record(seen, "CANCELLED")
    restore_transfers(pairs.layout)
    for tokens in (0, 1):
        seen = Seen()
        task = asyncio.create_task(watch(pairs.url, pairs.request(prompt_of(tokens), 1500), seen))
        await until(lambda s=seen, n=tokens: s.stream and len(s.ids) >= n, 60, "it has begun", every=0.001)
        task.cancel()
        await pairs.record(seen, "CANCELLED")
    await pairs.settle()
    assert await left_in_store(pairs.layout, pairs.keys.cluster) == 0


async def a_decode_worker_dies_in_the_transfer(pairs: Pairs) -> None:
    _, task, first = await pairs.held()
    await pairs.kill(first.group)
    restore_transfers(pairs.layout)
    assert (await pairs.moved(task, first)).group != first.group


async def a_new_pair_with_wrong_answers_gets_no_requests(pairs: Pairs) -> None:
    """The first prefill group comes back with transfers that succeed and deliver other bytes."""
    broken = PREFILLS[0]
    before = await pairs.counted("pair_canaries", "wrong")
    cut_transfers(pairs.layout, broken, "corrupt")
    await pairs.kill(broken)

    async def check_burst():
        assert {record.transfer.group for record in await pairs.burst(2)} == {PREFILLS[1]}
        return await pairs.counted("pair_canaries", "wrong") >= before + len(DECODES)

    await until(check_burst, START_S, "its pairs have failed the canary", every=0.5)
    records = await pairs.burst()
    assert {record.transfer.group for record in records} == {PREFILLS[1]} and {
        record.group for record in records
    } == set(DECODES)

    async def reported():
        loads = (await pairs.read(pairs.keys.gateway(GATEWAY), GatewayRecord)).launches
        return [launch.rpartition("-")[0] for launch, load in loads.items() if load.unpaired] == [broken]

    await until(reported, 60, "the controller can see that it has no partner", every=0.2)
    assert "the known answer is" in pairs.logged("pair.failed")[-1]["why"]


async def too_little_deadline_is_refused_unless_the_prompt_is_cached(pairs: Pairs) -> None:
    prompts = [random.Random(seed).choices(range(100, 500), k=1500) for seed in range(5)]
    for prompt in prompts[:4]:
        assert (await watch(pairs.url, pairs.request(prompt, 1))).done
    hurried = {"x-infctl-deadline": "0.001"}
    sent = await pairs.counted("kv_transfers", "completed")
    refused = await watch(pairs.url, pairs.request(prompts[4], 1), headers=hurried)
    assert refused.error["type"] == "deadline" and "cannot be prefilled" in refused.error["message"]
    assert await pairs.counted("kv_transfers", "completed") == sent
    cached = await watch(pairs.url, pairs.request(prompts[3], 1), headers=hurried)
    assert "cannot be prefilled" not in str(cached.error)
