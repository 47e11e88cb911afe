"""Reads a gateway's routing decisions and metrics, and the KV events that they rest on."""

import aiohttp

from infctl.store.records.cluster import Secret
from tests.support.clients.stream_client import body, until, watch
from tests.support.monitoring.scrape import scrape


async def metric(admin, name, *labels):
    return (await scrape(admin))[f"infctl_gateway_{name}", *labels]


async def complete(cluster, prompt, url="", **more):
    """Return what the client saw, and the routing decision in the stream's record."""
    seen = await watch(url or cluster.url, body(prompt, 2), **more)
    assert seen.finish == "length", seen.error

    async def recorded():
        record = await cluster.stream(seen.stream)
        return record and record.finish_reason and record.routing

    return seen, await until(recorded, 30, "the stream's record")


async def read_feed(cluster, group, key=None, query=""):
    endpoint = await cluster.endpoint(group)
    secret = await cluster.read_record(cluster.keys.secret(group), Secret)
    url = f"{endpoint.read_api}/v1/groups/{group}/launches/{endpoint.launch}/kv{query}"
    async with (
        aiohttp.ClientSession() as http,
        http.get(url, headers={"authorization": f"Bearer {key or secret.api_key}"}) as answer,
    ):
        return answer.status, await answer.json()
