"""The kinds of client in a mix. An agent's context is a twentieth of production's.

Each client draws its prompts and pauses from a generator of its own, so it sends the same requests to any fleet.
"""

import asyncio
import itertools
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import aiohttp

from tests.simulation.agents import WORDS, Agents, Step, send

ARRIVAL_SECONDS = 30.0  # within which all clients begin
SIZE_SPREAD = 0.4  # a first prompt is up to this share shorter or longer than its team's mean
TRIES = 3  # of a request, as in OpenAI's and Anthropic's libraries
FORK_STEPS = 3  # of a sub-agent or a rollout, and of an agent between two forks
STEPS_IN_HALF_A_RUN = 10
TASK_TOKENS = 300  # that an agent adds to its context for a sub-agent
BURST_SECONDS = 0.02  # between the requests that a program sends at once
MISS_SHARE = 0.9  # of the previous prompt; an engine that has less of it has evicted some


@dataclass(frozen=True)
class Team:
    """Clients of one kind and key. Their prompts begin with the same `shared_tokens`.

    `width` is the number of an agent's sub-agents, of a batch's prompts or of a group's rollouts.
    """

    kind: str
    clients: Agents
    shared_tokens: int = 0
    width: int = 1

    @property
    def tokens_each(self) -> float:
        """What one client needs of a cache on average, without the shared tokens."""
        clients = self.clients
        own_tokens = clients.context_tokens - self.shared_tokens
        step_tokens = clients.output_tokens + clients.tool_tokens
        fork_tokens = (FORK_STEPS + 1) / 2 * step_tokens
        # All conversations begin with the run, so in its middle they are younger than their mean length.
        age = sum((1 - 1 / clients.mean_steps) ** steps for steps in range(STEPS_IN_HALF_A_RUN))
        match self.kind:
            case "batches":
                return self.width * (own_tokens + step_tokens)
            case "rl-groups":
                return own_tokens + self.width * fork_tokens
            case "sub-agents":  # they run for half of the time
                return own_tokens + age * step_tokens + self.width * (TASK_TOKENS + fork_tokens) / 2
        return own_tokens + age * step_tokens


@dataclass
class Request:
    """Of its prompt, `known_tokens` were in an earlier request, and `warm_tokens` were the previous step's prompt."""

    team: Team
    step: Step
    known_tokens: int
    warm_tokens: int
    gave_up_after: float | None = None  # seconds

    @property
    def is_miss(self) -> bool:
        cached_tokens = self.step.cached_share * self.step.prompt_tokens
        return bool(self.step.output) and cached_tokens < MISS_SHARE * self.warm_tokens

    def measure_ttft(self, end: float) -> float:
        """Count from the first try. Without a token, return how long its client has waited."""
        began, *tokens = self.step.progress
        return tokens[0] - began if tokens else self.gave_up_after or end - began


@dataclass
class Context:
    tokens: list[int]
    known_tokens: int
    warm_tokens: int = 0


@dataclass
class Client:
    """It appends each request to `requests` as it begins."""

    http: aiohttp.ClientSession
    urls: Sequence[str]
    team: Team
    shared: list[int]
    requests: list[Request] = field(repr=False)

    async def run(self, rng: random.Random) -> None:
        await asyncio.sleep(rng.uniform(0, ARRIVAL_SECONDS))
        jobs = {"sub-agents": self._delegate, "batches": self._run_batch, "rl-groups": self._roll_out}
        while True:
            await jobs.get(self.team.kind, self._converse)(rng)

    async def _converse(self, rng: random.Random) -> None:
        await self._take_steps(rng, self._begin(rng), self._draw_steps(rng))

    async def _delegate(self, rng: random.Random) -> None:
        """An agent that forks every few steps, and waits for its sub-agents."""
        context = self._begin(rng)
        for _ in range(0, self._draw_steps(rng), FORK_STEPS):
            await self._take_steps(rng, context, FORK_STEPS)
            tasks = [rng.choices(WORDS, k=TASK_TOKENS) for _ in range(self.team.width)]
            forks = [Context(context.tokens + task, context.known_tokens) for task in tasks]
            await self._run_together(rng, forks, FORK_STEPS)

    async def _run_batch(self, rng: random.Random) -> None:
        await self._run_together(rng, [self._begin(rng) for _ in range(self.team.width)], 1)

    async def _roll_out(self, rng: random.Random) -> None:
        """Send one prompt several times. The rollouts differ from their first tool's result on."""
        first = self._begin(rng)
        others = [Context(first.tokens.copy(), len(first.tokens)) for _ in range(1, self.team.width)]
        await self._run_together(rng, [first, *others], FORK_STEPS)

    def _begin(self, rng: random.Random) -> Context:
        own_tokens = self.team.clients.context_tokens - len(self.shared)
        length = int(own_tokens * rng.uniform(1 - SIZE_SPREAD, 1 + SIZE_SPREAD))
        return Context(self.shared + rng.choices(WORDS, k=length), len(self.shared))

    def _draw_steps(self, rng: random.Random) -> int:
        return next(steps for steps in itertools.count(1) if rng.random() < 1 / self.team.clients.mean_steps)

    async def _run_together(self, rng: random.Random, contexts: list[Context], steps: int) -> None:
        async with asyncio.TaskGroup() as tasks:
            for context in contexts:
                tasks.create_task(self._take_steps(random.Random(rng.random()), context, steps))
                await asyncio.sleep(BURST_SECONDS)

    async def _take_steps(self, rng: random.Random, context: Context, steps: int) -> None:
        clients = self.team.clients
        for _ in range(steps):
            url = self.urls[int(rng.random() * len(self.urls))]  # `choice` would draw differently for each length
            step = await self._ask(url, context)
            if step.is_complete:
                context.warm_tokens = len(context.tokens)
                context.tokens += step.output
                context.known_tokens = len(context.tokens)
            context.tokens += rng.choices(WORDS, k=clients.tool_tokens)
            await asyncio.sleep(rng.uniform(0, 2 * clients.tool_seconds))

    async def _ask(self, url: str, context: Context) -> Step:
        step = Step(0, prompt_tokens=len(context.tokens))
        request = Request(self.team, step, context.known_tokens, context.warm_tokens)
        self.requests.append(request)
        for attempt in range(TRIES):
            error = await send(self.http, url, context.tokens, self.team.clients, step)
            if not error:
                step.is_complete = True
                return step
            step.errors.append(error)
            await asyncio.sleep(self.team.clients.retry_seconds * 2**attempt)
        request.gave_up_after = time.monotonic() - step.progress[0]
        return step
