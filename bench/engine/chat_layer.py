"""Measures the plugin's routes in the HTTP process of real SGLang, against SGLang's own chat route.

`python -m bench.run chat_layer` (needs `make sglang`; SGLANG=0.5.23 selects that version)

One engine with the tiny model streams the same reasoning chats on both routes in turn. The CPU time of its HTTP process
per token may be 1.1 times that on its own route. The history before a position is made up (`fault_hooks.with_history`).

Then it parses the 30,000 tokens of one replay, and of eight at once. One may pause another stream for 0.25 s.
The engine refuses their prompts as too long, so the scheduler's prefill is not part of the pause.
"""

import asyncio
import itertools
import json
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from statistics import median
from typing import Any

import httpx

from bench.harness import verdict
from bench.harness.report import make_report, plain
from infctl_engine.protocol import GENERATE_PATH, OPTIONS_FIELD, PARSED_DIFFERENTLY, RENDER_PATH, steps_of
from tests.conformance import engines
from tests.support.engines.real_engine import SGLANG_MODEL
from tests.support.engines.sglang_site.fault_hooks import with_history

POSITIONS = (300, 30_000)
TOKENS = 400
SKIPPED = 3  # events at the start of a stream, which carry its history
OWN_PATH = "/v1/chat/completions"
PARSERS = ("--reasoning-parser", "deepseek-r1", "--tool-call-parser", "qwen3_coder")
CHAT = {
    "messages": [{"role": "user", "content": "Think."}],
    "tools": [{"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}],
}
WORDS = range(300, 500)  # token ids that have text
SAMPLING = {"temperature": 1.0, "ignore_eos": True, "logit_bias": {str(token): 50 for token in WORDS}}
_numbers = itertools.count()


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    results: dict[str, Any] = {}
    verdicts = []
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        engine = engines.launch("sglang", SGLANG_MODEL, Path(folder), *PARSERS, plugin=True)
        try:
            await asyncio.to_thread(engines.wait_up, engine, "/ready", {"main", "detokenizer", "0"})
            async with engine.client(timeout=300) as http:
                routes = _Routes(http, engine.process.pid, (await http.post(RENDER_PATH, json={"chat": CHAT})).json())
                for position in POSITIONS:
                    rounds = [await routes.compare(position, turn) for turn in range(2 if quick else 12)][1:]
                    results[f"us_at_{position}"] = {path: round(median(r[path] for r in rounds)) for path in rounds[0]}
                    ratios = [times[GENERATE_PATH] / times[OWN_PATH] for times in rounds]
                    verdicts.append(verdict.judge(f"CPU per token at {position}, over SGLang's route", ratios, 1.1))
                for count, joined in ((1, True), (8, True), (1, False)):
                    name = f"{count} replay(s) in {'joined' if joined else 'single'} steps"
                    results[name] = replay = await routes.pause(count, joined=joined)
                    if count == 1:
                        verdicts.append(verdict.judge(f"pause beside {name}, s", [replay["pause_s"]], 0.25))
        finally:
            engine.end()
    return make_report(results, [OWN_PATH, GENERATE_PATH]) | {"verdicts": verdicts}


def table(report: dict[str, Any]) -> str:
    return "\n".join([plain({"results": report["results"]}), *verdict.lines(report)])


class _Routes:
    def __init__(self, http: httpx.AsyncClient, pid: int, rendered: dict[str, Any]) -> None:
        self._http = http
        self._pid = pid
        self._rendered = rendered

    def _body(self, path: str, history: int, tokens: int) -> dict[str, Any]:
        common = {"rid": with_history(history, next(_numbers)), "stream": True}
        if path == OWN_PATH:
            return {**common, **CHAT, **SAMPLING, "max_tokens": tokens}
        return {
            **common,
            "input_ids": self._rendered["input_ids"],
            "require_reasoning": self._rendered["require_reasoning"],
            "sampling_params": {**self._rendered["sampling_params"], **SAMPLING, "max_new_tokens": tokens},
            OPTIONS_FIELD: {"parser_state": self._rendered["parser_state"]},
        }

    async def _events(self, path: str, body: dict[str, Any]) -> AsyncIterator[str]:
        async with self._http.stream("POST", path, json=body) as response:
            async for line in response.raise_for_status().aiter_lines():
                if line:
                    yield line

    def _cpu_microseconds(self) -> float:
        tasks = Path(f"/proc/{self._pid}/task").iterdir()
        return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1000

    async def compare(self, position: int, turn: int) -> dict[str, float]:
        """Return the CPU microseconds per token on each route. The order alternates."""
        paths = (OWN_PATH, GENERATE_PATH) if turn % 2 else (GENERATE_PATH, OWN_PATH)
        return {path: await self._cost(path, position) for path in paths}

    async def _cost(self, path: str, position: int) -> float:
        readings = []

        async def read() -> None:
            events = itertools.count(1)
            async for _ in self._events(path, self._body(path, position - TOKENS // 2, TOKENS)):
                if next(events) == SKIPPED:
                    readings.append(self._cpu_microseconds())

        await asyncio.gather(*(read() for _ in range(engines.MAX_RUNNING)))
        return (self._cpu_microseconds() - max(readings)) / (engines.MAX_RUNNING * (TOKENS - SKIPPED))

    async def pause(self, count: int, *, joined: bool) -> dict[str, float]:
        """Return the longest gap in a stream while `count` replays are parsed, and how long that took."""
        steps = steps_of([(("reasoning", "word"),)] * POSITIONS[-1], joined=joined)
        began = time.monotonic()
        replays = None
        gaps = []
        while replays is None or not replays.done():
            previous = None
            async for _ in self._events(GENERATE_PATH, self._body(GENERATE_PATH, 0, 2000)):
                now = time.monotonic()
                gaps.append(now - (previous or now))
                previous = now
                replays = replays or asyncio.gather(*(self._replay(steps) for _ in range(count)))
        return {"pause_s": round(max(gaps), 3), "parsed_s": round(max(replays.result()) - began, 2)}

    async def _replay(self, steps: list[int]) -> float:
        body = self._body(GENERATE_PATH, 0, 1)
        body["input_ids"] = [*body["input_ids"], *itertools.islice(itertools.cycle(WORDS), POSITIONS[-1])]
        body[OPTIONS_FIELD]["steps"] = steps
        event, _ = [line async for line in self._events(GENERATE_PATH, body)]
        # It has no checksum, which is noticed only after the last token.
        assert json.loads(event.removeprefix("data:"))["error"]["type"] == PARSED_DIFFERENTLY
        return time.monotonic()
