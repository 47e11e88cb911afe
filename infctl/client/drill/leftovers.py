"""Checks for leftovers after a drill: processes of ended launches, and abandoned engine requests."""

import asyncio
from collections.abc import Sequence

import httpx

from infctl.client.local.processes import ProcessRecord, boot_id
from infctl.client.state.read import read_prefixes
from infctl.domain.drill.plan import Process
from infctl.domain.errors import StoreError
from infctl.ports.store import Store
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import Secret

LEFT_S = 10.0
_POLL_S = 0.25
REQUESTS = ("num_running_reqs", "num_waiting_reqs")
KV_TOKENS = ("num_used_tokens",)  # without the prefix cache, which may be evicted


async def find_surviving_processes(processes: Sequence[Process]) -> tuple[str, ...]:
    """Return the processes that are still alive after `LEFT_S`."""
    boot = boot_id()
    deadline = asyncio.get_running_loop().time() + LEFT_S
    while True:
        alive = [p for p in processes if ProcessRecord(p.title, p.pid, p.start, boot).alive]
        if not alive or asyncio.get_running_loop().time() > deadline:
            return tuple(f"process {p.pid} ({p.title})" for p in alive)
        await asyncio.sleep(_POLL_S)


async def wait_until_idle(store: Store, keys: Keys, timeout: float, fields: Sequence[str] = REQUESTS) -> int | None:
    """Wait up to `timeout` seconds for the engines to go idle; return their sum of `fields`, or None if unknown."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    count = None
    async with httpx.AsyncClient(timeout=5.0, trust_env=False) as http:
        while count != 0 and loop.time() < deadline:
            try:
                count = await _sum_loads(http, store, keys, fields)
            except httpx.HTTPError, StoreError, ValueError, KeyError, TypeError:
                count = None
            if count != 0:
                await asyncio.sleep(_POLL_S)
    return count


async def _sum_loads(http: httpx.AsyncClient, store: Store, keys: Keys, fields: Sequence[str]) -> int:
    snapshot = await read_prefixes(store, keys, ("endpoints",))
    total = 0
    for group, endpoint in snapshot.endpoints.items():
        kv = await store.get(keys.secret(group))
        key = decode(Secret, kv.value).api_key if kv else ""
        response = await http.get(f"{endpoint.url}/v1/loads", headers={"authorization": f"Bearer {key}"})
        total += sum(load[field] for load in response.json()["loads"] for field in fields)
    return total
