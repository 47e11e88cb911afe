"""Steady load from the official OpenAI client, which neither retries nor resumes, on engines that hold long streams."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import openai

from infctl.adapters.free_port import free_ports
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import Cluster, running

# in tokens
SHORT = 3
HELD_AT = 20
LONG = 40
LIMITS = "limits: {stallSeconds: 300, leaseTtlSeconds: 400}\n"  # or a gateway would take a held stream for a stall


class Engines:
    def __init__(self, cluster: Cluster, ports: dict[str, int]) -> None:
        self.cluster = cluster
        self._ports = ports

    async def hold(self, at: int = HELD_AT) -> None:
        """Make long streams wait in mid-stream; 0 lets them go on."""
        await self.cluster.healthy(*self._ports)
        async with aiohttp.ClientSession(raise_for_status=True) as http:
            for port in self._ports.values():
                (await http.post(f"http://127.0.0.1:{port}/fault", json={"kind": "hold", "at": at})).close()


@contextlib.asynccontextmanager
async def engines(folder: Path, *flags: str) -> AsyncIterator[Engines]:
    ports = dict(zip("ab", free_ports(2), strict=True))
    own = {group: ("--sim-admin-port", str(port)) for group, port in ports.items()}
    async with running(folder, tp=1, sim=("--sim-decode-seconds", "0.005", *flags), own=own) as cluster:
        yield Engines(cluster, ports)


class LongStream:
    """`task` returns the text, and fails if the stream is cut."""

    def __init__(self, url: str, tokens: int = LONG) -> None:
        self.id = ""
        self.task = asyncio.create_task(self._run(url, tokens))

    async def _run(self, url: str, tokens: int) -> str:
        async with client(url) as own:
            return await complete(own, tokens, self)

    async def started(self) -> LongStream:
        await until(lambda: self.id or self.task.done(), 60, "the long stream has a token")
        assert not self.task.done(), self.task.result()
        return self


def client(url: str) -> openai.AsyncOpenAI:
    return openai.AsyncOpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0, timeout=180)


async def complete(
    through: openai.AsyncOpenAI, tokens: int, long: LongStream | None = None, close: bool = False
) -> str:
    stream = await through.completions.create(
        model="tiny", prompt="The worker streams", max_tokens=tokens, temperature=0, stream=True,
        stream_options={"include_usage": True}, extra_body={"ignore_eos": True},
        extra_headers={"connection": "close"} if close else {},
    )  # fmt: skip
    text = ""
    received = 0
    async for chunk in stream:
        text += "".join(choice.text for choice in chunk.choices)
        received = chunk.usage.completion_tokens if chunk.usage else received
        if long is not None:
            long.id = stream.response.headers["x-infctl-request-id"]
    assert received == tokens, f"the stream ended after {text!r}"
    return text


class Load:
    def __init__(self) -> None:
        self.served = 0
        self.failures: list[BaseException] = []
        self.slowest = 0.0
        self.stopped = False

    async def run(self, url: str, kind: str) -> None:
        now = asyncio.get_running_loop().time
        async with client(url) as own:
            while not self.stopped:
                began = now()
                try:
                    if kind == "whole":  # its connection is reused
                        await own.completions.create(model="tiny", prompt="The worker", max_tokens=SHORT)
                    else:
                        await complete(own, SHORT, close=kind == "new connection")
                    self.served += 1
                except (openai.OpenAIError, AssertionError) as error:
                    self.failures.append(error)
                self.slowest = max(self.slowest, now() - began)
                await asyncio.sleep(0.05)

    async def serves_more(self) -> None:
        goal = self.served + 12
        await until(lambda: self.served >= goal or self.failures, 60, "more requests are served")
        assert not self.failures


@contextlib.asynccontextmanager
async def steady_load(url: str) -> AsyncIterator[Load]:
    """Send short requests on new and on reused connections, and check that none fails."""
    load = Load()
    tasks = [asyncio.create_task(load.run(url, kind)) for kind in ("whole", "stream", "new connection")]
    try:
        await load.serves_more()
        yield load
    finally:
        load.stopped = True
        await asyncio.gather(*tasks)
    assert not load.failures
    print(f"{load.served} requests, none failed, the slowest took {load.slowest:.2f} s")
