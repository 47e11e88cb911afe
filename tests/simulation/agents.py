"""The clients of a scenario: each sends its conversation, reads the answer, runs a tool, and comes back with more."""

import asyncio
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import aiohttp
import msgspec

from infctl.sdk.events import Reader
from tests.soak.timeline import Span

_WORDS = range(300, 600)  # token ids
_JSON = {"content-type": "application/json"}
_encode = msgspec.json.Encoder().encode


@dataclass(frozen=True)
class Agents:
    """The defaults are a tenth of production's tokens. `timeout` is for silence, as in LangChain.

    The first `shared_tokens` of all contexts are the same. After `max_steps`, an agent begins a new conversation.
    """

    count: int
    context_tokens: int = 12_000
    tool_tokens: int = 87
    output_tokens: int = 60
    tool_seconds: float = 2.0  # on average
    timeout: float = 120.0
    retry_seconds: float = 1.0
    max_steps: int = 10**6
    shared_tokens: int = 0
    has_sessions: bool = False
    frequency_penalty: float = 0.0  # a replay then needs a capability


@dataclass
class Step:
    """One request with its retries. `progress` has the time of its start, and of each token further than any before."""

    agent: int
    progress: list[float] = field(default_factory=lambda: [time.monotonic()])
    output: list[int] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    is_complete: bool = False
    prompt_tokens: int = 0
    cached_share: float = 0.0  # of its prompt

    @property
    def is_wrong(self) -> bool:
        """Only an engine with the fault `wrong_token`, in its mode `flat`, generates token 0."""
        return 0 in self.output

    def list_pauses(self, end: float) -> list[Span]:
        times = self.progress if self.is_complete else [*self.progress, end]
        return list(map(Span, times, times[1:], strict=False))


async def send(http: aiohttp.ClientSession, url: str, prompt: list[int], agents: Agents, step: Step) -> str:
    """Try the step once. Return its error, or ""."""
    sampling = {"temperature": 0, "max_new_tokens": agents.output_tokens, "ignore_eos": True}
    if agents.frequency_penalty:
        sampling["frequency_penalty"] = agents.frequency_penalty
    body = {"input_ids": prompt, "sampling_params": sampling, "stream": True}
    headers = {"x-infctl-session": str(step.agent)} if agents.has_sessions else {}
    reader = Reader()
    try:
        async with (
            asyncio.timeout(agents.timeout) as silence,
            http.post(f"{url}/generate", data=_encode(body), headers=headers | _JSON) as response,
        ):
            if not response.ok:
                return str(response.status)
            async for data in response.content.iter_any():
                for event in reader.feed(data):
                    silence.reschedule(time.monotonic() + agents.timeout)
                    if event.body is None:
                        return "" if len(step.output) == agents.output_tokens else "aborted"
                    if "error" in event.body:
                        return str(event.body["error"]["code"])
                    if len(event.body["output_ids"]) > len(step.output):
                        step.output = event.body["output_ids"]
                        step.progress.append(time.monotonic())
                        step.cached_share = event.body["meta_info"]["cached_tokens"] / len(prompt)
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
    shared = random.Random("shared").choices(_WORDS, k=agents.shared_tokens)
    while True:
        context = shared + rng.choices(_WORDS, k=agents.context_tokens - len(shared))
        for turn in range(number, number + agents.max_steps):
            await asyncio.sleep(rng.uniform(0, 2 * agents.tool_seconds))
            step = Step(number, prompt_tokens=len(context))
            steps.append(step)
            while error := await send(http, urls[turn % len(urls)], context, agents, step):
                step.errors.append(error)
                await asyncio.sleep(agents.retry_seconds)
            step.is_complete = True
            context += step.output + rng.choices(_WORDS, k=agents.tool_tokens)
