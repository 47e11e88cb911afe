"""A drill's load generator. It is a separate process, so that measurement is independent of fault injection.

Input (JSON lines): the options, then `leave`, `burst`, `converse` and `end`. Output: `flowing` once streams have
tokens, a `beat` every half second, an `answer` per finished request, and `ended`. It exits when its stdin closes.
"""

import asyncio
import json
import random
import sys
import time
from collections import Counter
from dataclasses import asdict, replace
from functools import partial
from itertools import zip_longest

import httpx

from infctl.client.api.gateway_tls import make_context
from infctl.client.drill.child_process import emit
from infctl.client.drill.load_client import LoadClient, LoadOptions, fetch_reference
from infctl.domain.drill.verdict import RequestResult, Sender

PROMPTS = 4
BUCKET_S = 0.25
TICK_S = 0.05
BURST_ARRIVAL_S = 1.5  # for a burst to fill the queues
MAX_POOLED = 100  # httpx scans its whole pool for each request, which would hold a burst up for seconds
OVERTAKERS = 2  # requests of each kind that must overtake a burst
MIN_FLOWING_STREAMS = 3  # streams with tokens
TOOL_SECONDS = 0.5  # between two steps of a conversation
COMPARED_CONVERSATIONS = 4  # their last steps run again; each may cost a whole prefill
_WORDS = range(100, 356)  # ids that every vocabulary has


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
        self._conversations: list[asyncio.Task[None]] = []
        self._returned = 0  # conversations that have had two steps
        self._is_ending = False

    async def run(self) -> None:
        limits = httpx.Limits(max_connections=None)
        timeout = httpx.Timeout(None, connect=3.0)
        trust = make_context(self._options.ca, self._options.certificates)
        self._open_http = partial(httpx.AsyncClient, timeout=timeout, limits=limits, verify=trust, trust_env=False)
        async with self._open_http() as self._http:
            commands = asyncio.create_task(self._run_commands())
            ticks = asyncio.create_task(self._tick())
            try:
                if self._options.exact and not self._options.conversation_percent:
                    prompts = map(_prompt, range(PROMPTS))
                    self._references = list(await asyncio.gather(*map(self._fetch_reference, prompts)))
                arrivals = asyncio.create_task(self._start_clients())
                grace_period = await commands
                arrivals.cancel()
                self._is_ending = True
                if grace_period and (self._running or self._conversations):
                    await asyncio.wait([*self._running, *self._conversations], timeout=grace_period)
            finally:
                for task in [commands, ticks, *self._running, *self._conversations]:
                    task.cancel()
                await asyncio.gather(*self._running, *self._conversations, return_exceptions=True)
        last_bucket = max(self._tokens_by_bucket, default=0)
        emit(
            kind="ended",
            late=round(self._max_lag, 3),
            rate=[self._tokens_by_bucket[n] for n in range(last_bucket + 1)],
            every=BUCKET_S,
        )

    async def _start_clients(self) -> None:
        """Start clients on a fixed schedule (open loop), catching up after delays."""
        if self._options.conversation_percent:
            self._add_conversations(self._options.conversation_percent)
            return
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

    def _add_conversations(self, percent: int) -> None:
        """Start conversations until their first prompts need so much of the caches."""
        wanted = max(2, self._options.cache_tokens * percent // 100 // max(1, self._options.context_tokens))
        for number in range(len(self._conversations), wanted):
            self._conversations.append(asyncio.create_task(self._converse(number)))

    async def _converse(self, conversation: int) -> None:
        """Send step after step, each with the answers so far, while the engine's context has room for them."""
        options = self._options
        context = random.choices(_WORDS, k=options.context_tokens)
        for turn in range(1, options.context_tokens // options.tokens):
            client = LoadClient(options, self._started_count, context, self._count_tokens)
            self._started_count += 1
            result = replace(await client.run(self._http, None), turn=turn)
            if result.ended == "done":
                await asyncio.sleep(TOOL_SECONDS)
            is_last = self._is_ending or result.ended != "done"
            if self._is_ending and result.ended == "done" and options.exact and conversation < COMPARED_CONVERSATIONS:
                result = await self._compare(result, context, client.ids)
            emit(kind="answer", **asdict(result))
            self._returned += turn == 2
            if not self._flowing and (is_last or self._returned == len(self._conversations)):
                self._flowing = True
                emit(kind="flowing")
            if is_last:
                return
            context = context + client.ids

    async def _compare(self, result: RequestResult, prompt: list[int], ids: list[int]) -> RequestResult:
        if (reference := await self._fetch_reference(prompt)) is None:
            return result
        differences = (index for index, pair in enumerate(zip_longest(ids, reference)) if pair[0] != pair[1])
        return replace(result, compared=True, differs=next(differences, -1))

    def _count_tokens(self, tokens: int, text: str) -> None:
        self._tokens_by_bucket[int((time.monotonic() - self._options.began) / BUCKET_S)] += tokens
        if not self._flowing and sum(client.tokens > 0 for client in self._running.values()) >= MIN_FLOWING_STREAMS:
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
                case {"do": "converse", "percent": percent}:
                    self._add_conversations(percent)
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

    async def _fetch_reference(self, prompt: str | list[int]) -> list[int] | None:
        return await fetch_reference(self._http, self._options, prompt, timeout=60.0)


def _prompt(number: int) -> str:
    return f"Drill {number}: every client follows one stream, and the worker"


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
