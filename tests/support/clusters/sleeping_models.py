"""Deploys models that sleep when idle, asks them, and waits for their state."""

import json

import aiohttp

from infctl.store.records.controller import PoolStatus
from tests.support.clients.stream_client import until


async def deploy(cluster, model, *options):
    command = ("deploy", str(cluster.folder / "model"), "--served-model-name", model, "--engine", "sim", "--gpus", "0")
    code, out, err = await cluster.cli(*command, *options, "--timeout", "3m", timeout=200)
    assert code == 0, err
    return out


async def call(cluster, path, body=None, key="all", **headers):
    async with (
        aiohttp.ClientSession(headers={"authorization": f"Bearer {key}", **headers}) as http,
        http.request("POST" if body else "GET", cluster.url + path, json=body) as response,
    ):
        return response.status, await response.text()


async def ask(cluster, model, tokens=5, **options):
    chat = {"model": model, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": tokens, "ignore_eos": True}
    return await call(cluster, "/v1/chat/completions", chat, **options)


async def assert_served(cluster, model, tokens=5):
    status, text = await ask(cluster, model, tokens)
    assert status == 200, text
    assert json.loads(text)["usage"]["completion_tokens"] == tokens


async def state_of(cluster, pool):
    return (await cluster.read_record(cluster.keys.pool_status(pool), PoolStatus)).sleep.state


async def wait_for_state(cluster, pool, state, seconds=90):
    async def has_state():
        return await state_of(cluster, pool) == state

    await until(has_state, seconds, f"pool/{pool} is {state}", 0.05)
