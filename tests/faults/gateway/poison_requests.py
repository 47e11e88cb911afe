"""Requests that crash simulated engines, and clients that send them until they are refused."""

import asyncio

from tests.support.clients.stream_client import Seen, body, until, watch

POISON = 79  # in no prompt of a launch's own checks, and in no innocent answer, which a replay makes a prompt
SIM = ("--sim-decode-seconds", "0.05", "--sim-poison-token", str(POISON))
BAD_REQUEST = body(prompt=[5, POISON, 6])
FAST_RESTART = {"restart": {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.2, "attempts": 1000}}
SLOW_PREFILL = (*SIM, "--sim-prefill-rate=500", "--sim-keep-no-prefix")
WAITING_POOL = {"launchWaitSeconds": 200}


async def send_with_retries(url, request, group=None):
    """Return the type of the last error, if any. The client gives up when the request is refused."""
    while True:
        error = (await watch(url, request, group=group, timeout=300)).error
        if error is None or "is refused" in error["message"] or not error["retryable"]:
            return error and error["type"]
        await asyncio.sleep(0.5)


async def wait_for_crashes(cluster, count):
    async def has_crashed():
        return len(await cluster.faults()) >= count

    await until(has_crashed, 120, f"{count} crashes")


async def start_stream_whose_replay_crashes(cluster, tokens, seen=None):
    """Its output has the poison token, which harms only a prefill. Return its task, once it runs on group `a`."""
    seen = seen or Seen()
    for first in range(20, 70):
        if POISON in (await watch(cluster.url, body([first, 7], 30))).ids:
            stream = asyncio.create_task(watch(cluster.url, body([first, 7], tokens), seen, group="a", timeout=400))
            await until(lambda: len(seen.ids) > 40, 30, "it decodes")
            return stream
    raise AssertionError("no answer has the poison token")
