"""A drill's load generator. It is a separate process, so that measurement is independent of fault injection.

Input (JSON lines): the options, then `leave`, `burst` and `end`. Output: `flowing` once streams have tokens, a `beat`
every half second, an `answer` per finished request, and `ended`. It exits when its stdin closes.
"""

from __future__ import annotations

import asyncio
import json
import ssl
import sys
import time
from collections import Counter
from dataclasses import asdict
from functools import partial
from typing import Any

import httpx

from infctl.client.drill.load_client import LoadClient, LoadOptions
from infctl.domain.drill.verdict import Sender

PROMPTS = 4
BUCKET_S = 0.25
TICK_S = 0.05
BURST_ARRIVAL_S = 1.5  # for a burst to fill the queues
MAX_POOLED = 100  # httpx scans its whole pool for each request, which would hold a burst up for seconds
OVERTAKERS = 2  # requests of each kind that must overtake a burst
_FLOWING = 3  # streams with tokens


class LoadGenerator:
    """Starts `per_second` clients per second, with at most `most` running at once."""

    def __init__(self, wish: LoadOptions, per_second: float, most: int, commands: asyncio.StreamReader) -> None:
        self._wish = wish
        self._commands = commands
        self._every = 1.0 / per_second
        self._most = most
        self._running: dict[asyncio.Task[None], LoadClient] = {}
        self._references: list[list[int] | None] = [None] * PROMPTS
        self._rate: Counter[int] = Counter()
        self._number = 0
        self._late = 0.0
        self._flowing = False
        self._leaving = 0  # clients that are still to disconnect

    async def run(self) -> None:
        limits = httpx.Limits(max_connections=None)
        timeout = httpx.Timeout(None, connect=3.0)
        trust = ssl.create_default_context()
        if self._wish.ca:
            trust.load_verify_locations(self._wish.ca)
        self._open_http = partial(httpx.AsyncClient, timeout=timeout, limits=limits, verify=trust, trust_env=False)
        async with self._open_http() as self._http:
            commands = asyncio.create_task(self._listen())
            ticks = asyncio.create_task(self._tick())
            try:
                if self._wish.exact:
                    self._references = list(await asyncio.gather(*(self._reference(n) for n in range(PROMPTS))))
                arrivals = asyncio.create_task(self._arrive())
                ended = await commands
                arrivals.cancel()
                if ended and self._running:
                    await asyncio.wait(self._running, timeout=ended)
            finally:
                for task in [commands, ticks, *self._running]:
                    task.cancel()
                await asyncio.gather(*self._running, return_exceptions=True)
        last = max(self._rate, default=0)
        emit(kind="ended", late=round(self._late, 3), rate=[self._rate[n] for n in range(last + 1)], every=BUCKET_S)

    async def _arrive(self) -> None:
        """Start clients on a fixed schedule (open loop), catching up after delays."""
        due = time.monotonic()
        while True:
            while due <= time.monotonic():
                if len(self._running) < self._most:
                    self._begin()
                due += self._every
            await asyncio.sleep(max(0.0, due - time.monotonic()))

    def _begin(self, sender: Sender = Sender.USUAL) -> None:
        number = self._number
        self._number = self._number + 1
        client = LoadClient(self._wish, number, _prompt(number % PROMPTS), self._count, sender)
        task = asyncio.create_task(self._serve(client, self._references[number % PROMPTS]))
        self._running[task] = client
        task.add_done_callback(lambda done: self._running.pop(done, None))

    async def _serve(self, client: LoadClient, reference: list[int] | None) -> None:
        if len(self._running) <= MAX_POOLED:
            emit(kind="answer", **asdict(await client.run(self._http, reference)))
            return
        async with self._open_http() as http:
            emit(kind="answer", **asdict(await client.run(http, reference)))

    def _count(self, tokens: int) -> None:
        self._rate[int((time.monotonic() - self._wish.began) / BUCKET_S)] += tokens
        if not self._flowing and sum(client.tokens > 0 for client in self._running.values()) >= _FLOWING:
            self._flowing = True
            emit(kind="flowing")

    async def _tick(self) -> None:
        """Send heartbeats and measure event loop lag, which distorts all recorded times."""
        told = 0.0
        while True:
            before = time.monotonic()
            await asyncio.sleep(TICK_S)
            now = time.monotonic()
            self._late = max(self._late, now - before - TICK_S)
            self._leave()
            if now - told >= 0.5:
                told = now
                emit(kind="beat", running=len(self._running), asked=self._number, tokens=self._rate.total())

    async def _listen(self) -> float:
        """Run commands until `end` and return its grace period in seconds; 0 if stdin closes first."""
        async for line in self._commands:
            match json.loads(line):
                case {"do": "leave", "count": count}:
                    self._leaving += count
                case {"do": "burst", "count": count}:
                    await self._burst(count)
                case {"do": "end", "patience": patience}:
                    return float(patience)
        return 0.0

    async def _burst(self, count: int) -> None:
        for _ in range(count):
            self._begin()
        await asyncio.sleep(BURST_ARRIVAL_S)
        senders = [Sender.INTERACTIVE, Sender.OTHER_KEY] if self._wish.other_key else [Sender.INTERACTIVE]
        for sender in senders:
            for _ in range(OVERTAKERS):
                self._begin(sender)

    def _leave(self) -> None:
        """Disconnect the streaming clients with the fewest tokens. If too few are streaming, later ones follow."""
        begun = [(one.tokens, task) for task, one in self._running.items() if one.tokens and not task.cancelling()]
        for _, task in sorted(begun, key=lambda pair: pair[0])[: self._leaving]:
            self._leaving -= 1
            self._running[task].leave()
            task.cancel()

    async def _reference(self, prompt: int) -> list[int] | None:
        """Run the request without streaming, before any fault is injected."""
        wish = self._wish
        for n in range(3):
            address = wish.gateways[n % len(wish.gateways)]
            try:
                body = wish.body(_prompt(prompt))
                found = await self._http.post(f"{address}/v1/completions", json=body, headers=wish.headers, timeout=60)
                if found.status_code == 200:
                    ids: list[int] = found.json()["choices"][0]["token_ids"]
                    return ids
            except (httpx.HTTPError, ValueError, KeyError, IndexError, TypeError):
                pass
            await asyncio.sleep(0.5)
        return None


def _prompt(number: int) -> str:
    return f"Drill {number}: every client follows one stream, and the worker"


def emit(**fields: Any) -> None:
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


async def serve() -> None:
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    asked = json.loads(await commands.readline())
    wish = LoadOptions(**{**asked["wish"], "gateways": tuple(asked["wish"]["gateways"])})
    await LoadGenerator(wish, asked["per_second"], asked["most"], commands).run()


def main() -> int:
    try:
        asyncio.run(serve())
    except BrokenPipeError:
        return 1  # the parent has exited
    return 0


if __name__ == "__main__":
    sys.exit(main())
