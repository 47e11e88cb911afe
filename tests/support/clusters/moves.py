"""Long streams and their moves, as clients and the engines' own counters show them."""

import asyncio
import contextlib
import random

import aiohttp

from infctl.adapters.free_port import free_ports
from infctl.store.records.cluster import Secret
from infctl.store.records.intents import IntentStatus
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.stream_intents import migrate_stream

RATE = 4000  # tokens a second
PROMPT = 6000
ENDLESS = 20_000  # tokens: longer than any test
SIM = (f"--sim-prefill-rate={RATE}", "--sim-decode-seconds=0.02", "--max-total-tokens=1000000")
SIM += ("--chunked-prefill-size=1024",)  # so that no step looks like a stall
RESTART = {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.3, "attempts": 1000}
STOPPED = 1e5  # a factor of `slow` with which the step under way does not end
_random = random.Random(0)


def new_prompt(tokens=PROMPT):
    return _random.choices(range(100, 400), k=tokens)


def count_moves(seen):
    return sum("migrated" in comment for comment in seen.comments)


async def flowing(*streams):
    counts = [len(seen.ids) for seen in streams]
    for seen, count in zip(streams, counts, strict=True):
        await until(lambda seen=seen, count=count: seen.error or len(seen.ids) > count + 2, 120, "more tokens")
        assert seen.error is None


class Moves:
    def __init__(self, cluster, fault_ports=()):
        self.cluster = cluster
        self.fault_ports = dict(fault_ports)
        self.tasks = []
        self._requests = {}

    async def start(self, group, prompt, *, tokens=ENDLESS, url="", headers=None, **fields):
        seen = Seen()
        request = body(prompt, tokens, **fields)
        self.tasks.append(asyncio.create_task(watch(url or self.cluster.url, request, seen, group, headers=headers)))
        await flowing(seen)
        await until(lambda: self.cluster.stream(seen.stream), 30, "the stream has a record")
        self._requests[seen.stream] = request
        return seen

    async def stop_streams(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        self.tasks.clear()

    async def check_answers(self, group, *streams):
        """End all streams, and compare these with uninterrupted runs on the group."""
        await flowing(*streams)
        await self.stop_streams()
        await self.inject(group, "slow", factor=0.02)
        for seen in streams:
            request = self._requests[seen.stream] | {"max_tokens": len(seen.ids)}
            expected = await watch(self.cluster.url, request, group=group)
            assert (seen.error, seen.broken, seen.ids) == (None, [], expected.ids)

    async def inject(self, group, kind, **fields):
        url = f"http://127.0.0.1:{self.fault_ports[group]}/fault"
        async with aiohttp.ClientSession() as http, http.post(url, json={"kind": kind, **fields}) as response:
            assert response.status == 200, await response.text()

    async def kill(self, group):
        (await self.cluster.tree(group))[0].kill()

    async def migrate(self, stream_id):
        """Write the intent, and return a function that waits for its status."""
        cluster = self.cluster
        written = await migrate_stream(cluster.store, cluster.keys, stream_id)
        key = cluster.keys.intent_status(written.intent.intent, written.intent.executors[0])
        return lambda: until(lambda: cluster.read_record(key, IntentStatus), 120, "the intent ends")

    async def count(self, group, *names):
        """Sum these counters of the engine's schedulers."""
        endpoint = await self.cluster.endpoint(group)
        secret = await self.cluster.read_record(self.cluster.keys.secret(group), Secret)
        headers = {"authorization": f"Bearer {secret.api_key}"}
        async with aiohttp.ClientSession(headers=headers) as http, http.get(f"{endpoint.url}/v1/loads") as response:
            return sum(load[name] for load in (await response.json())["loads"] for name in names)

    async def prefilled(self, group):
        return await self.count(group, "total_prefill_uncached_tokens")

    async def wait_for_prefill(self, group, tokens):
        async def has_prefilled():
            return await self.prefilled(group) >= tokens

        await until(has_prefilled, 60, f"{group} has prefilled {tokens} tokens")

    async def wait_for_recovery(self, **expected):
        async def matches():
            status = await self.cluster.get(f"{self.cluster.admin}/v1/status")
            return expected.items() <= status["recovery"].items()

        await until(matches, 60, f"the gateway reports {expected}")

    async def wait_until_idle(self, group):
        async def is_idle():
            return not await self.count(group, "num_running_reqs", "num_waiting_reqs", "num_used_tokens")

        await until(is_idle, 60, f"{group} has no work")

    async def reset(self):
        """End streams and faults, and check that no work is left anywhere."""
        await self.stop_streams()
        for group in self.fault_ports:
            with contextlib.suppress(aiohttp.ClientError):
                await self.inject(group, "clear")
        await self.cluster.healthy(*self.fault_ports)
        await self.wait_for_recovery(waiting=0, preparing=0, tokens_in_flight=0)
        for group in self.fault_ports:
            await self.wait_until_idle(group)


@contextlib.asynccontextmanager
async def moving(folder, *engine_args, groups="ab", **spec):
    write_model(folder / "model", context=65_536, vision=True)
    ports = dict(zip(groups, free_ports(len(groups)), strict=True))
    own = {group: [f"--sim-admin-port={port}"] for group, port in ports.items()}
    spec = {"tp": 1, "restart": RESTART} | spec
    async with running(folder, groups, sim=(*SIM, *engine_args), own=own, **spec) as cluster:
        moves = Moves(cluster, ports)
        try:
            yield moves
        finally:
            await moves.stop_streams()
