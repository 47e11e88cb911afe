"""Finds out which of the plugin's routes a launch serves, and which state of a request it restores in a replay.

Each replay has a result that no model gives unless the state was restored. The check never costs a group that would
serve without it: a failure or a timeout only shortens the list.
"""

import asyncio
import contextlib
import itertools
import os
import re
from collections.abc import Awaitable, Callable, Collection
from typing import Any

from infctl.domain.engine.flags import value_of
from infctl.domain.errors import NotReady, Rejected
from infctl.domain.model import CHAT, FRAMES, PACKED_IDS, Role
from infctl.store.records.cluster import GroupSpec
from infctl_daemon.engine.client import SHED, EngineClient, GenerateResult
from infctl_daemon.engine.warmup import PROMPT
from infctl_engine.protocol import streamed_deltas
from infctl_engine.replay import PROBE_PREFIX

DEADLINE = 60.0  # the checks take seconds, unless the engine compiles, for which the hang deadline applies
_MARKED = "a~"  # its last token is "~", whatever the tokenizer
_REPEATS = 64
_ROUTE_PROMPT = list(range(30, 38))  # not the warm-up's, which may have ended the previous launch
# Rounding may decide a near tie differently once a prompt is cached, so one difference proves nothing.
_ROUTE_PROMPTS = (_ROUTE_PROMPT, _ROUTE_PROMPT, _ROUTE_PROMPT[::-1])
_ROUTE_TOKENS = 3  # a first, a middle and a last frame
# These four are in state files, also of earlier releases, and tell the next daemon to check a launch again.
WARMUP_CRASHED = "an earlier launch failed during warm-up"
CHECK_CRASHED = "not checked, because the previous launch failed during or after its check"
_NO_TIME = "not checked, because the load deadline was near"
_UNFINISHED = "the engine did not finish the check in time"
_NO_RECEIPT = "no receipt"
_NOT_LOADED = "the plugin did not load; search the engine's log for infctl"


class _Probes:
    """The replays for one launch. Each method returns whether it passed, or raises as `EngineClient.generate`."""

    def __init__(self, engine: EngineClient, spec: GroupSpec) -> None:
        self._engine = engine
        self._spec = spec
        self._is_decode = spec.role == Role.DECODE  # on its own, it makes up the first token
        self._numbers = itertools.count()
        self.proved: list[str] = []
        self.prefix = PROBE_PREFIX + os.urandom(8).hex()

    def _next_id(self) -> str:
        return f"{self.prefix}-{next(self._numbers)}"

    async def _generate(self, prompt: str | list[int], **sampling: Any) -> GenerateResult:
        rid = self._next_id()
        return await self._engine.generate(prompt, 2 if self._is_decode else 1, rid, DEADLINE, sampling=sampling)

    async def _replay(self, prompt: str | list[int], k: int, **sampling: Any) -> GenerateResult:
        result = await self._generate(prompt, custom_params={"infctl_k": k}, **sampling)
        if result.receipt != k:
            raise Rejected(_NO_RECEIPT)
        return result

    async def frames(self, parser_state: str = "") -> bool:
        for prompt in _ROUTE_PROMPTS:
            if await self._agrees_with_sglang(prompt, parser_state):
                return True
        raise Rejected("its answer differs from that of SGLang's own route")

    async def _agrees_with_sglang(self, prompt: list[int], parser_state: str) -> bool:
        tokens = 1 if self._spec.role == Role.PREFILL else _ROUTE_TOKENS
        frames = await self._engine.frames(prompt, tokens, self._next_id(), DEADLINE, parser_state)
        ids = tuple(token for frame in frames for token in frame.ids)
        deltas = [entry for frame in frames for entry in frame.deltas or ()]
        if len(ids) != tokens or bool(deltas) != bool(parser_state):
            return False
        if self._is_decode:
            return True
        expected = await self._engine.generate(prompt, tokens, self._next_id(), DEADLINE)
        text = "".join(piece for _, piece in streamed_deltas(deltas))
        text_agrees = _strip_markup(text) in _strip_markup(expected.text)  # a parser may hold text back
        return ids == expected.ids and text_agrees

    async def chat(self) -> bool:
        """The prompt is given as ids, because a model need not have a chat template."""
        tool = {"type": "function", "function": {"name": "probe", "parameters": {"type": "object", "properties": {}}}}
        chat = {"messages": [{"role": "user", "content": "a"}], "tools": [tool], "input_ids": _ROUTE_PROMPT}
        rendered = await self._engine.render(chat, DEADLINE)
        has_passed = await self.frames(rendered.parser_state) if rendered.parser_state else FRAMES in self.proved
        if has_passed and rendered.packed_ids:  # an adopted launch's plugin may have none, and need none
            self.proved.append(PACKED_IDS)
        return has_passed

    async def stop_regex(self) -> bool:
        """A prefill worker leaves all stop conditions to its decode worker, so its receipt is enough."""
        return (await self._replay(_MARKED, 1, stop_regex="~")).finish == "stop" or self._spec.role == Role.PREFILL

    async def penalties(self) -> bool:
        """A token with a bias of -64 wins only if each of its carried repeats adds 2."""
        token = PROMPT[0]
        prompt = [*PROMPT, *[token] * _REPEATS]
        bias = {str(token): -_REPEATS}
        return (await self._replay(prompt, _REPEATS, frequency_penalty=-2, logit_bias=bias)).ids[-1] == token

    async def grammar(self) -> bool:
        if not self._is_decode:
            # twice, because a grammar from SGLang's cache passes another hook than a new one
            results = [await self._replay(_MARKED, 1, regex="~[a-z]{8}", ignore_eos=False) for _ in range(2)]
            return all("~" not in result.text for result in results)
        try:  # no grammar is sure to accept a made-up token, so expect carried ones to be refused
            await self._replay(_MARKED, 1, regex="[a-z]{8}", ignore_eos=False)
        except Rejected as error:
            if error.reason == SHED:
                raise
            return "carried tokens" in error.message
        return False

    async def thinking_budget(self) -> bool:
        """With a budget of one token, the second ends the reasoning against any bias. So must a replay's first."""
        if self._spec.role != Role.UNIFIED:  # alone it cannot generate both; SGLang counts them in the grammar object
            return "grammar" in self.proved
        fields = {"max_thinking_tokens": 1, "require_reasoning": True}
        sampling: dict[str, Any] = {"logit_bias": {str(PROMPT[0]): 100}}
        whole = await self._engine.generate(PROMPT, 2, self._next_id(), DEADLINE, sampling=sampling, fields=fields)
        sampling["custom_params"] = {"infctl_k": 1}
        prompt = [*PROMPT, whole.ids[0]]
        rest = await self._engine.generate(prompt, 1, self._next_id(), DEADLINE, sampling=sampling, fields=fields)
        return rest.receipt == 1 and rest.ids == whole.ids[1:]

    async def seed(self) -> bool:
        """At this temperature every token is as likely as any other."""
        if problem := await self._engine.hook_problem("seed", DEADLINE):
            raise Rejected(problem)
        if FRAMES not in self.proved:
            raise Rejected("its hooks cannot be checked without the plugin's routes")
        first, second = [await self._generate(PROMPT, temperature=1e6, sampling_seed=1) for _ in range(2)]
        return first.ids[-1] == second.ids[-1]


def _strip_markup(text: str) -> str:
    """Leave what no parser adds or changes: letters and digits outside tags."""
    return re.sub(r"<[^>]*>|[^A-Za-z0-9]", "", text)


def is_blamed(problem: str) -> bool:
    """Check whether probes were left out because they may crash the engine."""
    return WARMUP_CRASHED in problem or CHECK_CRASHED in problem


def is_unfinished(problem: str) -> bool:
    return _UNFINISHED in problem


def is_incomplete(problem: str) -> bool:
    """Check whether a probe has had no result, so that another check may prove more."""
    return is_blamed(problem) or _NO_TIME in problem or is_unfinished(problem)


async def prove(
    engine: EngineClient, spec: GroupSpec, seconds: float, unsafe: Collection[str] = ()
) -> tuple[list[str], str]:
    """Return the launch's capabilities, and why any is missing. `unsafe` names the skipped warm-up steps."""
    if seconds < 1:
        return [], _NO_TIME
    probes = _Probes(engine, spec)
    proved = probes.proved
    problems = []
    planned_probes: list[tuple[str, Callable[[], Awaitable[bool]], str]] = [
        ("stop_regex", probes.stop_regex, ""),
        (FRAMES, probes.frames, ""),
        (CHAT, probes.chat, ""),
        ("penalties", probes.penalties, "penalties"),
        ("grammar", probes.grammar, "grammar"),
    ]
    if value_of(spec.engine_args, "--enable-strict-thinking") is not None:
        planned_probes.append(("thinking_budget", probes.thinking_budget, "grammar"))
    if value_of(spec.engine_args, "--speculative-algorithm") is None:
        planned_probes.append(("seed", probes.seed, "seeded sampling"))
    try:
        async with asyncio.timeout(min(seconds, DEADLINE)):
            for name, probe, step in planned_probes:
                problem = WARMUP_CRASHED if step in unsafe else await _run_probe(probe)
                if problem:
                    problems.append(f"{name}: {problem}")
                else:
                    proved.append(name)
                if name == FRAMES and not proved and problems[0].endswith(_NO_RECEIPT):
                    return [], _NOT_LOADED
    except TimeoutError, NotReady:
        problems.append(_UNFINISHED)
        with contextlib.suppress(NotReady):
            await engine.abort(probes.prefix)
    return sorted(proved), "; ".join(problems)


async def _run_probe(probe: Callable[[], Awaitable[bool]]) -> str:
    """Run a probe and return what went wrong, or ""."""
    try:
        return "" if await probe() else "not restored"
    except Rejected as error:
        return _UNFINISHED if error.reason == SHED else error.message
