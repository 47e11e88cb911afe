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
_MIN_FLOWING_STREAMS = 3  # streams with tokens


class LoadGenerator:
    """Starts `per_second` clients per second, with at most `max_running` running at once."""

    def __init__(
        self, options: LoadOptions, per_second: float, max_running: int, commands: asyncio.StreamReader
    ) -> None:
        self._options = options
        self._commands = commands
        self._interval = 1.0 / per_second
        self._max_running = max_running
        self._running: dict[asyncio.Task[None], LoadClient] = {}
        self._references: list[list[int] | None] = [None] * PROMPTS
        self._tokens_by_bucket: Counter[int] = Counter()
        self._started_count = 0
        self._max_lag = 0.0
        self._flowing = False
        self._leaving = 0  # clients that are still to disconnect

    async def run(self) -> None:
        limits = httpx.Limits(max_connections=None)
        timeout = httpx.Timeout(None, connect=3.0)
        trust = ssl.create_default_context()
        if self._options.ca:
            trust.load_verify_locations(self._options.ca)
        self._open_http = partial(httpx.AsyncClient, timeout=timeout, limits=limits, verify=trust, trust_env=False)
        async with self._open_http() as self._http:
            commands = asyncio.create_task(self._run_commands())
            ticks = asyncio.create_task(self._tick())
            try:
                if self._options.exact:
                    self._references = list(await asyncio.gather(*(self._fetch_reference(n) for n in range(PROMPTS))))
                arrivals = asyncio.create_task(self._start_clients())
                grace_period = await commands
                arrivals.cancel()
                if grace_period and self._running:
                    await asyncio.wait(self._running, timeout=grace_period)
            finally:
                for task in [commands, ticks, *self._running]:
                    task.cancel()
                await asyncio.gather(*self._running, return_exceptions=True)
        last_bucket = max(self._tokens_by_bucket, default=0)
        emit(
            kind="ended",
            late=round(self._max_lag, 3),
            rate=[self._tokens_by_bucket[n] for n in range(last_bucket + 1)],
            every=BUCKET_S,
        )

    async def _start_clients(self) -> None:
        """Start clients on a fixed schedule (open loop), catching up after delays."""
        due = time.monotonic()
        while True:
            while due <= time.monotonic():
                if len(self._running) < self._max_running:
                    self._start_client()
                due += self._interval
            await asyncio.sleep(max(0.0, due - time.monotonic()))

    def _start_client(self, sender: Sender = Sender.USUAL) -> None:
        number = self._started_count
        self._started_count = self._started_count + 1
        client = LoadClient(self._options, number, _prompt(number % PROMPTS), self._count_tokens, sender)
        task = asyncio.create_task(self._run_client(client, self._references[number % PROMPTS]))
        self._running[task] = client
        task.add_done_callback(lambda done: self._running.pop(done, None))

    async def _run_client(self, client: LoadClient, reference: list[int] | None) -> None:
        if len(self._running) <= MAX_POOLED:
            emit(kind="answer", **asdict(await client.run(self._http, reference)))
            return
        async with self._open_http() as http:
            emit(kind="answer", **asdict(await client.run(http, reference)))

    def _count_tokens(self, tokens: int) -> None:
        self._tokens_by_bucket[int((time.monotonic() - self._options.began) / BUCKET_S)] += tokens
        if not self._flowing and sum(client.tokens > 0 for client in self._running.values()) >= _MIN_FLOWING_STREAMS:
            self._flowing = True
            emit(kind="flowing")

    async def _tick(self) -> None:
        """Send heartbeats and measure event loop lag, which distorts all recorded times."""
        reported_at = 0.0
        while True:
            before = time.monotonic()
            await asyncio.sleep(TICK_S)
            now = time.monotonic()
            self._max_lag = max(self._max_lag, now - before - TICK_S)
            self._disconnect_clients()
            if now - reported_at >= 0.5:
                reported_at = now
                emit(
                    kind="beat",
                    running=len(self._running),
                    started_at=self._started_count,
                    tokens=self._tokens_by_bucket.total(),
                )

    async def _run_commands(self) -> float:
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
            self._start_client()
        await asyncio.sleep(BURST_ARRIVAL_S)
        senders = [Sender.INTERACTIVE, Sender.OTHER_KEY] if self._options.other_key else [Sender.INTERACTIVE]
        for sender in senders:
            for _ in range(OVERTAKERS):
                self._start_client(sender)

    def _disconnect_clients(self) -> None:
        """Disconnect the streaming clients with the fewest tokens. If too few are streaming, later ones follow."""
        streaming = [
            (client.tokens, task) for task, client in self._running.items() if client.tokens and not task.cancelling()
        ]
        for _, task in sorted(streaming, key=lambda pair: pair[0])[: self._leaving]:
            self._leaving -= 1
            self._running[task].leave()
            task.cancel()

    async def _fetch_reference(self, prompt: int) -> list[int] | None:
        """Run the request without streaming, before any fault is injected."""
        options = self._options
        for attempt in range(3):
            address = options.gateways[attempt % len(options.gateways)]
            try:
                body = options.body(_prompt(prompt))
                response = await self._http.post(
                    f"{address}/v1/completions", json=body, headers=options.headers, timeout=60
                )
                if response.status_code == 200:
                    ids: list[int] = response.json()["choices"][0]["token_ids"]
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
    settings = json.loads(await commands.readline())
    options = LoadOptions(**{**settings["wish"], "gateways": tuple(settings["wish"]["gateways"])})
    await LoadGenerator(options, settings["per_second"], settings["most"], commands).run()


def main() -> int:
    try:
        asyncio.run(serve())
    except BrokenPipeError:
        return 1  # the parent has exited
    return 0


if __name__ == "__main__":
    sys.exit(main())
