"""Runs the engine's code paths that compile on first use, before any client has to wait for them.

Warm-up must not cost a group that would serve without it. A refused request is ignored, and running out of time is no
failure.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from infctl.domain.engine.settings import choose_max_running
from infctl.domain.errors import NotReady, Rejected
from infctl.domain.model import Role
from infctl.store.records.cluster import GroupSpec
from infctl_daemon.engine.client import EngineClient

PROMPT = list(range(20, 28))  # ordinary ids in any vocabulary, and no prefix of the canary's prompt
# (requests at once, tokens each). torch.compile has one variant for a batch of one and another for all larger ones.
ROUNDS = ((1, 2), (3, 4))


@dataclass(frozen=True, slots=True)
class WarmupStep:
    """One code path. `sampling` goes into the request's sampling parameters, `fields` into its top level."""

    name: str
    feature: str  # as the plugin notes it
    sampling: dict[str, Any]
    fields: dict[str, Any] = field(default_factory=dict)


_FILTERS = {"temperature": 0.7, "top_k": 20, "top_p": 0.9}
_PENALTIES = {"repetition_penalty": 1.05, "frequency_penalty": 0.1, "presence_penalty": 0.1, "min_new_tokens": 1}
# The steps most likely to crash an engine come last. There is no min_p: it ends an engine in deterministic mode.
STEPS = (
    WarmupStep("penalties", "penalties", _PENALTIES),
    WarmupStep("sampling", "sampling", {"temperature": 0.7}),
    WarmupStep("top-k and top-p", "sampling", _FILTERS),
    WarmupStep("logprobs", "logprobs", {}, {"return_logprob": True, "top_logprobs_num": 2}),
    WarmupStep("grammar", "grammar", {"regex": "[a-z]{400}", "ignore_eos": False}),
    WarmupStep("seeded sampling", "seed", {"temperature": 0.7, "sampling_seed": 1}),
    WarmupStep("seeded top-k and top-p", "seed", {**_FILTERS, "sampling_seed": 1}),
)
FEATURES = frozenset(step.feature for step in STEPS)


class Warmup:
    """Warms up the launches of one group."""

    def __init__(self) -> None:
        self.suspect: WarmupStep | None = None  # the first step of the latest run that was not answered
        self._timeout: asyncio.Timeout | None = None  # of the warm-up that is running

    def set_time_left(self, seconds: float) -> None:
        """Move the deadline of the warm-up that is running, if any."""
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(asyncio.get_running_loop().time() + seconds)

    async def run(
        self,
        engine: EngineClient,
        spec: GroupSpec,
        steps: Sequence[WarmupStep],
        seconds: float,
        report: Callable[[str], None],
    ) -> str:
        """Run `steps` on every replica within `seconds`. Return why it stopped early, or ""."""
        prefix = f"warmup-{os.urandom(8).hex()}"  # the engine aborts by prefix
        failed = False
        progress = "warm-up"
        self.suspect = steps[0]
        longest = spec.restart.longest_load
        try:
            async with self._deadline(seconds):
                replicas = max(spec.dp, len((await engine.loads(seconds)).stamps))  # --attn-dp-size adds some
                for number, step in enumerate(steps):
                    progress = f"warming up: {step.name} ({number + 1} of {len(steps)})"
                    report(progress)
                    if not failed:
                        self.suspect = step
                    # An engine that is crashing may still send a refusal, so the first refused step is the suspect.
                    failed |= not await _run_step(engine, spec, step, replicas, f"{prefix}-{number}", longest)
        except (TimeoutError, NotReady) as error:
            with contextlib.suppress(NotReady):
                await engine.abort(prefix)
            return f"{progress} did not finish: {str(error) or 'the load deadline is near'}"
        if not failed:
            self.suspect = None
        return ""

    @contextlib.asynccontextmanager
    async def _deadline(self, seconds: float) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(seconds) as self._timeout:
                yield
        finally:
            self._timeout = None


async def _run_step(
    engine: EngineClient, spec: GroupSpec, step: WarmupStep, replicas: int, rid: str, timeout: float
) -> bool:
    """Send one step alone, then as a batch. Return whether the engine answered every request. Raises NotReady."""
    # A prefill worker returns one token however many are asked for, and does not decode.
    prefill = spec.role == Role.PREFILL
    max_batch = max(1, choose_max_running(spec.max_running) // spec.dp)
    answered = True
    for size, tokens in ROUNDS:
        requests = [
            engine.generate(
                PROMPT,
                1 if prefill else tokens,
                f"{rid}-{size}-{replica}-{copy}",
                timeout,
                sampling=step.sampling,
                fields=step.fields | ({"routed_dp_rank": replica} if replicas > 1 else {}),
            )
            for replica in range(replicas)
            for copy in range(min(size, max_batch))
        ]
        for result in await asyncio.gather(*requests, return_exceptions=True):
            if isinstance(result, Rejected):
                answered = False
            elif isinstance(result, BaseException):
                raise result
    return answered
