"""The clients of a scenario: each sends its conversation, reads the answer, runs a tool, and comes back with more."""

import asyncio
import itertools
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import aiohttp
import msgspec

from infctl.sdk.events import Reader
from tests.soak.timeline import Span

# Of a new conversation's tokens, the system prompt and the tools that all agents have. Above the control's
# `CACHE_THRESHOLD`, it would send all new conversations to one engine, which would flatter infctl.
SHARED_SHARE = 1 / 6
WORDS = range(300, 600)  # token ids
_JSON = {"content-type": "application/json"}
_encode = msgspec.json.Encoder().encode


@dataclass(frozen=True)
class Agents:
    """The defaults are a tenth of production's tokens. `timeout` is for silence, as in LangChain.

    A conversation begins with `context_tokens`. It ends by chance, after `mean_steps` on average, and the agent
    begins a new one.
    """

    count: int
    context_tokens: int = 12_000
    tool_tokens: int = 87
    output_tokens: int = 60
    tool_seconds: float = 2.0  # on average
    timeout: float = 120.0
    retry_seconds: float = 1.0
    mean_steps: int = 20
    is_streamed: bool = True
    api_key: str = ""


@dataclass
class Step:
    """One request with its retries. `progress` has the time of its start, and of each token further than any before."""

    agent: int
    progress: list[float] = field(default_factory=lambda: [time.monotonic()])
    output: list[int] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    is_complete: bool = False
    is_first: bool = False  # of its conversation
    prompt_tokens: int = 0
    cached_share: float = 0.0  # of its prompt

    @property
    def is_wrong(self) -> bool:
        """Only an engine with the fault `wrong_token`, in its mode `flat`, generates token 0."""
        return 0 in self.output

    def receive(self, answer: dict, prompt_tokens: int) -> None:
        if len(answer["output_ids"]) > len(self.output):
            self.output = answer["output_ids"]
            self.progress.append(time.monotonic())
            self.cached_share = answer["meta_info"]["cached_tokens"] / prompt_tokens

    def list_pauses(self, end: float) -> list[Span]:
        times = self.progress if self.is_complete else [*self.progress, end]
        return list(map(Span, times, times[1:], strict=False))


async def send(http: aiohttp.ClientSession, url: str, prompt: list[int], agents: Agents, step: Step) -> str:
    """Try the step once. Return its error, or ""."""
    sampling = {"temperature": 0, "max_new_tokens": agents.output_tokens, "ignore_eos": True}
    body = {"input_ids": prompt, "sampling_params": sampling, "stream": agents.is_streamed}
    headers = _JSON | ({"authorization": f"Bearer {agents.api_key}"} if agents.api_key else {})
    reader = Reader()
    try:
        async with (
            asyncio.timeout(agents.timeout) as silence,
            http.post(f"{url}/generate", data=_encode(body), headers=headers) as response,
        ):
            if not response.ok:
                return str(response.status)
            if not agents.is_streamed:
                step.receive(await response.json(), len(prompt))
                return "" if len(step.output) == agents.output_tokens else "aborted"
            async for data in response.content.iter_any():
                for event in reader.feed(data):
                    silence.reschedule(time.monotonic() + agents.timeout)
                    if event.body is None:
                        return "" if len(step.output) == agents.output_tokens else "aborted"
                    if "error" in event.body:
                        return str(event.body["error"].get("code", "disconnected"))  # smg sends none for a cut stream
                    step.receive(event.body, len(prompt))
    except TimeoutError:
        return "timeout"
    except aiohttp.ClientError:
        pass
    return "disconnected"


async def run_agent(
    http: aiohttp.ClientSession, urls: Sequence[str], agents: Agents, number: int, steps: list[Step]
) -> None:
    """Append each step to `steps` as it begins. The steps go to the gateways in turn."""
    rng = random.Random(number)
    system_prompt = random.Random("shared").choices(WORDS, k=int(SHARED_SHARE * agents.context_tokens))
    is_first = True
    for turn in itertools.count(number):
        if is_first:
            context = system_prompt + rng.choices(WORDS, k=agents.context_tokens - len(system_prompt))
        await asyncio.sleep(rng.uniform(0, 2 * agents.tool_seconds))
        step = Step(number, prompt_tokens=len(context), is_first=is_first)
        steps.append(step)
        while error := await send(http, urls[turn % len(urls)], context, agents, step):
            step.errors.append(error)
            await asyncio.sleep(agents.retry_seconds)
        step.is_complete = True
        context += step.output + rng.choices(WORDS, k=agents.tool_tokens)
        is_first = rng.random() < 1 / agents.mean_steps
