"""A pool of one group whose requests wait for its next launch."""

import asyncio
import contextlib
import json

import httpx
import openai

from infctl.store.records.cluster import GroupStatus
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, running
from tests.support.clusters.lenient_timers import LIMITS, unless_simulated

POISON = 79
STEADY = ("--sim-decode-seconds", "0.02")
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 8, "temperature": 0}


@contextlib.asynccontextmanager
async def one_group(
    folder,
    *sim,
    groups=("a",),
    wait=300,
    attempts=5,
    retry_failed=True,
    delay=0.2,
    limits=None,
    keep_alive=1,
    admission=None,
    gateway_flags=(),
    **spec,
):
    limits = unless_simulated(LIMITS) | (limits or {})
    config = folder / "gateway.yaml"
    settings = {"apiVersion": "infctl/v1", "kind": "GatewayConfig", "keepAliveSeconds": keep_alive, "limits": limits}
    settings["admission"] = admission or {}
    config.write_text(json.dumps(settings))
    delays = {"firstDelaySeconds": delay, "maxDelaySeconds": delay}
    async with running(
        folder,
        groups,
        tp=1,
        sim=(*STEADY, *sim),
        gateway=(str(BIN / "infctl-gateway"), "--config", str(config), *gateway_flags),
        pool={"launchWaitSeconds": wait},
        restart=delays | {"attempts": attempts, "retryFailed": retry_failed},
        patience=200,
        **spec,
    ) as cluster:
        yield cluster


async def start_streams(cluster, count, tokens, **fields):
    """Return the future of `count` streams, once each has tokens."""
    streams = [Seen() for _ in range(count)]
    request = body(tokens=tokens, **fields)
    results = asyncio.gather(*(watch(cluster.url, request, seen, timeout=450) for seen in streams))
    await until(lambda: all(seen.ids for seen in streams), 60, "every stream runs")
    return results


async def kill_engine(cluster):
    for process in await cluster.tree("a"):
        if "scheduler" in " ".join(process.cmdline()):
            process.kill()
            break

    async def is_down():
        status = await cluster.read_record(cluster.keys.group_status("a"), GroupStatus)
        return status.phase != "ready" and not (await cluster.get(cluster.admin + "/v1/status"))["routable"]

    await until(is_down, 60, "the group is down")


async def count_waiting(cluster, count):
    async def has_count():
        return (await cluster.get(cluster.admin + "/v1/status"))["admission"]["waiting"] == count

    await until(has_count, 60, f"{count} requests wait")


async def stream_chat(url, timeout=300, **fields):
    async with openai.AsyncOpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0, timeout=timeout) as client:
        chunks = await client.chat.completions.create(**CHAT | fields, stream=True)
        return "".join([chunk.choices[0].delta.content or "" async for chunk in chunks if chunk.choices])


async def post(url, path, fields, headers=None):
    async with httpx.AsyncClient(trust_env=False, timeout=300) as http:
        return await http.post(url + path, json=fields, headers=headers)


def assert_whole(streams, expected):
    for seen in streams:
        assert (seen.error, seen.broken, seen.done) == (None, [], True)
        assert seen.ids == expected.ids
