"""Asks a group's engine how many requests it has."""

import json

import aiohttp

from tests.support.clusters.cluster import Cluster


async def _count_requests(cluster: Cluster, group: str) -> int:
    endpoint = await cluster.endpoint(group)
    key = await cluster.store.get(cluster.keys.secret(group))
    assert endpoint and key
    headers = {"authorization": "Bearer " + json.loads(key.value)["api_key"]}
    async with aiohttp.ClientSession() as http, http.get(endpoint.url + "/v1/loads", headers=headers) as answer:
        loads = (await answer.json())["loads"]
    return sum(load["num_running_reqs"] + load["num_waiting_reqs"] for load in loads)


async def is_idle(cluster: Cluster, group: str) -> bool:
    """By the engine's own count."""
    return await _count_requests(cluster, group) == 0


async def has_requests(cluster: Cluster, count: int) -> bool:
    """Whether the engine of `a` has so many requests; for a moment there may be one of its daemon, too."""
    return await _count_requests(cluster, "a") == count
