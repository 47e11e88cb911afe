"""Agents that send their whole conversation at each step, and keep what they saw."""

import asyncio
import contextlib
import itertools
import random
import time
from dataclasses import dataclass, field

import aiohttp

from tests.support.clients.stream_client import Seen, body, until, watch

_WORDS = range(100, 400)
_numbers = itertools.count()


def new_context(tokens):
    return random.Random(next(_numbers)).choices(_WORDS, k=tokens)


@dataclass
class Step:
    agent: int
    turn: int
    prompt: list[int]
    sent_at: float = field(default_factory=lambda: time.monotonic())  # the clock may be simulated
    seen: Seen = field(default_factory=Seen)

    @property
    def cached_share(self):
        return self.seen.cached / len(self.prompt)

    @property
    def ttft(self):
        return (self.seen.times[0] if self.seen.times else time.monotonic()) - self.sent_at


class Agents:
    """The steps of each agent go to `urls` in turn."""

    def __init__(self, urls, *, tokens=16, tool_seconds=1.0, has_sessions=False):
        self.steps = []
        self._urls = urls
        self._tokens = tokens
        self._tool_seconds = tool_seconds
        self._has_sessions = has_sessions
        self._tasks = []

    def add(self, count, context_tokens, *, shared=(), headers=None, result_tokens=4):
        for _ in range(count):
            context = [*shared, *new_context(context_tokens - len(shared))]
            self._tasks.append(asyncio.create_task(self._run(len(self._tasks), context, headers or {}, result_tokens)))

    async def _run(self, agent, context, headers, result_tokens):
        rng = random.Random(agent)
        if self._has_sessions:
            headers = headers | {"x-infctl-session": str(agent)}
        for turn in itertools.count():
            step = Step(agent, turn, context)
            self.steps.append(step)
            url = self._urls[(agent + turn) % len(self._urls)]
            await watch(url, body(context, self._tokens), step.seen, timeout=600, headers=headers)
            context = context + step.seen.ids + rng.choices(_WORDS, k=result_tokens)
            await asyncio.sleep(self._tool_seconds * rng.uniform(0.5, 1.5))

    async def wait_for_steps(self, count=2, timeout=120):
        """Wait until each agent has begun and finished so many more."""
        began = len(self.steps)

        def have_stepped():
            done = [step.agent for step in self.steps[began:] if step.seen.done]
            return all(done.count(agent) >= count for agent in range(len(self._tasks)))

        await until(have_stepped, timeout, f"each agent has had {count} more steps")

    def list_later_steps(self, since=0.0):
        """Return the finished steps, except each agent's first."""
        return [step for step in self.steps if step.turn and step.seen.done and step.sent_at >= since]

    def list_waiting(self, seconds):
        return [step for step in self.steps if not step.seen.times and step.ttft > seconds]

    async def stop(self):
        for task in self._tasks:
            task.cancel()
        for outcome in await asyncio.gather(*self._tasks, return_exceptions=True):
            assert isinstance(outcome, asyncio.CancelledError), outcome


@contextlib.asynccontextmanager
async def conversing(*urls, **options):
    """No request may fail."""
    agents = Agents(urls, **options)
    try:
        yield agents
    finally:
        await agents.stop()
    assert [(step.seen.error, step.seen.broken) for step in agents.steps if step.seen.error or step.seen.broken] == []


async def time_first_token(url, request, **options):
    began = time.monotonic()
    seen = await watch(url, request, timeout=600, **options)
    assert seen.error is None
    return round(seen.times[0] - began, 1), seen


async def complete(url, request):
    request = {name: value for name, value in request.items() if name != "stream_options"} | {"stream": False}
    async with aiohttp.ClientSession() as http, http.post(f"{url}/v1/completions", json=request) as answer:
        assert answer.status == 200, await answer.text()
        return await answer.json()


def count_cached(reply):
    return (reply["usage"].get("prompt_tokens_details") or {}).get("cached_tokens", 0)


@contextlib.asynccontextmanager
async def in_background(*coroutines):
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert [outcome for outcome in outcomes if isinstance(outcome, Exception)] == []
