"""Chats keep their contexts cached on the real SGLang, through a restart and with caches that are too small."""

import asyncio
import json
import random
import time
from statistics import fmean
from typing import NamedTuple

import openai
import pytest

from tests.support.clusters.serve import Home, serving
from tests.support.engines.real_engine import REAL_MODEL, fast_python, need_sglang

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(1800)]
CACHE_TOKENS = 5000  # of each replica; six contexts fit, with their growth
WORDS = ("river", "stone", "cloud", "garden", "window", "market", "winter", "candle", "bridge", "forest", "letter")


class Step(NamedTuple):
    chat: int
    messages: list
    answer: str
    cached_share: float
    id: str
    seconds: float


class Chats:
    def __init__(self, home):
        self.home = home
        self.client = openai.AsyncOpenAI(base_url=f"{home.url}/v1", api_key="none", max_retries=0)
        self.steps = []
        self.tasks = []

    async def ask(self, messages, **extra):
        response = await self.client.chat.completions.with_raw_response.create(
            model=self.home.model, messages=messages, max_tokens=4, temperature=0, extra_body=extra
        )
        reply = response.parse()
        details = reply.usage.prompt_tokens_details
        cached_share = (details.cached_tokens if details else 0) / reply.usage.prompt_tokens
        return reply.choices[0].message.content, cached_share, response.headers["x-infctl-request-id"]

    async def _run(self, chat):
        notes = " ".join(random.Random(chat).choices(WORDS, k=620))
        messages = [{"role": "user", "content": f"Notes {chat}: {notes}. Name a word."}]
        while True:
            sent_at = time.monotonic()
            answer, cached_share, request_id = await self.ask(messages)
            self.steps.append(Step(chat, messages, answer, cached_share, request_id, time.monotonic() - sent_at))
            messages = [*messages, {"role": "assistant", "content": answer}, {"role": "user", "content": "More."}]
            await asyncio.sleep(2)

    def grow_to(self, count):
        self.tasks += [asyncio.create_task(self._run(chat)) for chat in range(len(self.tasks), count)]

    async def wait_for_steps(self, count):
        """Wait until each chat has had so many more."""
        began = len(self.steps)
        deadline = time.monotonic() + 600
        while any(sum(step.chat == chat for step in self.steps[began:]) < count for chat in range(len(self.tasks))):
            assert time.monotonic() < deadline and not any(task.done() for task in self.tasks), self.tasks
            await asyncio.sleep(0.5)

    async def end(self):
        """Return the steps after each chat's first."""
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        return [step for step in self.steps if len(step.messages) > 1]

    async def check_answers(self, steps):
        """The salt keeps these runs from all that was cached. Each chat's next step finds its last one."""
        for step in sorted(steps, key=lambda step: step.chat):
            assert (await self.ask(step.messages, cache_salt="undisturbed"))[0] == step.answer


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    need_sglang()
    home = Home(tmp_path_factory.mktemp("chats"))
    python = fast_python(home.folder / "sglang", fork=True)
    flags = ("--replicas", "2", "--device", "cpu", "--dtype", "float32", "--python", str(python))
    with serving(home, REAL_MODEL, *flags, "--max-total-tokens", str(CACHE_TOKENS), "--enable-cache-report"):
        yield home


@pytest.fixture
async def chats(home):
    chats = Chats(home)
    async with chats.client:
        yield chats
        await chats.end()


async def test_every_step_is_warm_through_a_restart(home, chats):
    chats.grow_to(4)
    await chats.wait_for_steps(2)
    await asyncio.to_thread(home.infctl, "restart", "group/smollm2-0", "--yes")
    await chats.wait_for_steps(2)
    steps = await chats.end()
    print(f"{len(steps)} steps found at least {min(step.cached_share for step in steps):.1%} cached")
    assert min(step.cached_share for step in steps) >= 0.9
    await chats.check_answers(steps[::5])


async def measure_fill(home):
    """The pool's own ratio leaves out a replica that a long prefill has stalled."""
    (pool,) = json.loads(await asyncio.to_thread(home.infctl, "top", "pools", "-o", "json"))["items"]
    return pool["status"]["liveContextTokens"] / (2 * CACHE_TOKENS)


async def test_nobody_waits_while_the_contexts_fit(home, chats):
    chats.grow_to(12)
    await chats.wait_for_steps(2)
    ratio = 0.0
    while ratio < 0.95:
        await chats.wait_for_steps(1)
        ratio = await measure_fill(home)
    steps = await chats.end()
    print(f"{len(steps)} steps found {fmean(step.cached_share for step in steps):.1%} cached, up to {ratio:.0%}")
    assert min(step.cached_share for step in steps) >= 0.9
    slowest = max(steps[-24:], key=lambda step: step.seconds)
    assert "Turn" not in await asyncio.to_thread(home.infctl, "explain", f"stream/{slowest.id}")


async def test_most_steps_are_warm_with_contexts_beyond_the_caches(home, chats):
    chats.grow_to(17)
    await chats.wait_for_steps(2)
    ratio = await measure_fill(home)
    steps = await chats.end()
    print(f"{len(steps)} steps found {fmean(step.cached_share for step in steps):.1%} cached, at {ratio:.0%}")
    assert ratio >= 1.2
    assert fmean(step.cached_share for step in steps) >= 0.8
    await chats.check_answers([step for step in steps if step.chat % 6 == 0][::3])
