"""Clients that arrive at a steady rate and hang up after a fixed time."""

import asyncio
import time
from typing import NamedTuple

import aiohttp

from tests.support.clients.stream_client import body


class Outcome(NamedTuple):
    """`kind` is served, refused (with a status and `Retry-After`), shed (in a stream), hung up or failed."""

    kind: str
    seconds: float


async def ask(http, url, request, timeout, key):
    began = time.monotonic()
    headers = {"authorization": f"Bearer {key}"} if key else {}
    try:
        async with asyncio.timeout(timeout), http.post(f"{url}/v1/completions", json=request, headers=headers) as reply:
            text = await reply.text()
    except TimeoutError:
        return Outcome("hung up", timeout)
    kind = "served" if reply.status == 200 and '"error"' not in text else "failed"
    if '"overloaded"' in text:
        kind = "refused" if reply.status == 503 and int(reply.headers["retry-after"]) > 0 else "shed"
    return Outcome(kind, time.monotonic() - began)


async def offer(url, *, per_second, count, tokens, timeout, stream=False, key=""):
    """Return the outcomes in the order of the requests."""
    unbounded = {"connector": aiohttp.TCPConnector(limit=0), "timeout": aiohttp.ClientTimeout()}
    began = time.monotonic()
    async with aiohttp.ClientSession(**unbounded) as http, asyncio.TaskGroup() as group:
        tasks = []
        for number in range(count):
            await asyncio.sleep(began + number / per_second - time.monotonic())
            request = body(f"Question {number}", tokens, stream=stream, stream_options=None)
            tasks.append(group.create_task(ask(http, url, request, timeout, key)))
    return [task.result() for task in tasks]
