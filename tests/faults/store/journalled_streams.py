"""Starts gateways and streams whose journal is in Valkey."""

import asyncio

import httpx

from tests.support.clients.stream_client import Seen, body, until, watch

SYNC = {"x-infctl-resume": "on", "x-infctl-journal": "sync"}
TOKENS = 300
ENDLESS = 30_000


async def can_journal(url):
    return (await watch(url, body(tokens=1), headers=SYNC)).finish


async def post(url, payload, headers=None):
    async with httpx.AsyncClient(timeout=60, trust_env=False) as http:
        return await http.post(url, json=payload, headers=headers)


async def start_gateway(cluster, name, command=None):
    url, _ = await cluster.spawn_gateway(name, name, command or cluster.command)
    await until(lambda: can_journal(url), 30, f"{name} serves", every=0.1)
    return url


async def start_stream(url, request, **options):
    seen = Seen()
    task = asyncio.create_task(watch(url, request, seen, **options))
    await until(lambda: len(seen.ids) >= 20, 30, "the stream runs")
    return seen, task
