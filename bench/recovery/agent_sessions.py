"""Runs 50 agent sessions of 20 resumable steps on Valkey, and kills a worker, a gateway and the primary in turn.

A session starts with 120,000 token ids of its own. Each step adds 870 and generates 250. Valkey
has a replica and a Sentinel. Every step's positions and checksums are verified, and the steps that ran during a fault
are compared with an undisturbed run; `wrong_steps` counts those that fail either check. `typed_errors` are errors that
clients were told of, after which they repeated the step. `stored_bytes` is the peak growth of the primary's memory
without its connections' buffers, and `distinct_bytes` counts 4 bytes for each token of a session. `--sessions N`
runs fewer or more. The target is that Valkey stores at most twice the distinct bytes.
"""

import asyncio
import contextlib
import json
import random
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp

from bench.harness.report import make_report
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.clusters.lenient_timers import LIMITS, lenient_timers
from tests.support.store.valkey import Server, running_valkey

PROMPT_TOKENS = 120_000
NEW_TOKENS = 870
OUTPUT_TOKENS = 250
MAX_TRIES = 30
SIM = ("--sim-decode-seconds", "0.01", "--sim-prefill-rate", "100000000", "--max-total-tokens", "16000000")


@dataclass
class Agents:
    urls: list[str]
    current: dict[int, Seen] = field(default_factory=dict)  # by session
    faults: int = 0
    steps: int = 0
    wrong_steps: int = 0
    reconnected_steps: int = 0
    unjournalled_steps: int = 0
    typed_errors: Counter[str] = field(default_factory=Counter)
    disturbed: list[tuple[list[int], list[int]]] = field(default_factory=list)  # prompts and outputs

    async def run_session(self, number: int, steps: int) -> int:
        """Return the session's length in tokens."""
        generator = random.Random(number)
        vocabulary = list(range(300, 1300))
        history = generator.choices(vocabulary, k=PROMPT_TOKENS)
        await asyncio.sleep(number * 0.2)
        for _ in range(steps):
            prompt = history + generator.choices(vocabulary, k=NEW_TOKENS)
            faults = self.faults
            response = await self.generate(number, prompt)
            self.steps += 1
            self.wrong_steps += bool(response.broken) or len(response.ids) != OUTPUT_TOKENS
            self.reconnected_steps += bool(response.came_back)
            self.unjournalled_steps += "no-takeover" in response.headers["x-infctl-recovery"]
            if faults != self.faults:
                self.disturbed.append((prompt, response.ids))
            history = prompt + response.ids
        return len(history)

    async def generate(self, number: int, prompt: list[int]) -> Seen:
        response = Seen()
        for _ in range(MAX_TRIES):
            self.current[number] = response
            url = self.urls[number % len(self.urls)]
            with contextlib.suppress(aiohttp.ClientError):
                if response.stream:
                    await come_back(url, response)
                else:
                    await watch(url, body(prompt, OUTPUT_TOKENS), response, headers={"x-infctl-resume": "on"})
            if response.error:
                self.typed_errors[response.error.get("code") or response.error["type"]] += 1
                response = Seen()
                await asyncio.sleep(1)
            elif response.done:
                return response
        raise RuntimeError(f"a step failed {MAX_TRIES} times: {dict(self.typed_errors)}")


def read_memory(server: Server) -> int:
    info = server.client.info("memory")
    return int(info["used_memory"] - info["mem_clients_normal"] - info["mem_total_replication_buffers"])


async def inject_faults(cluster: Cluster, servers: list[Server], agents: Agents, total_steps: int) -> int:
    """Inject a fault after each quarter of the steps, and return the peak of stored bytes."""
    primary = servers[0]
    empty = read_memory(primary)
    peak = 0
    while agents.steps < total_steps:
        # odd sessions use the gateway that is killed
        is_streaming = any(
            number % 2 and 0 < len(response.ids) < OUTPUT_TOKENS / 2 for number, response in agents.current.items()
        )
        if is_streaming and agents.steps >= (agents.faults + 1) * total_steps / 4:
            if agents.faults == 0:
                (await cluster.tree("a"))[0].kill()
            elif agents.faults == 1:
                cluster.processes["gw2"].kill()
                agents.urls.pop()
            else:
                primary.kill()
                primary = servers[1]
            agents.faults += 1
            sys.stderr.write(f"fault {agents.faults} after {agents.steps} steps\n")
        await asyncio.sleep(0.2)
        peak = max(peak, await asyncio.to_thread(read_memory, primary) - empty)
    return peak


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    sessions = 4 if quick else 50
    steps = 4 if quick else 20
    if "--sessions" in args:
        sessions = int(args[args.index("--sessions") + 1])
    async with contextlib.AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="infctl-bench-")))
        write_model(folder / "model", context=PROMPT_TOKENS + 32_768)
        valkey = await stack.enter_async_context(running_valkey(folder / "valkey", "sentinel"))
        timers = lenient_timers(folder)
        (folder / "gateway.yaml").write_text(json.dumps({"limits": LIMITS, "requestStore": valkey.settings}))
        cluster = await stack.enter_async_context(running(folder, tp=1, sim=SIM, daemon_env=valkey.env, **timers))
        second_url, _ = await cluster.spawn_gateway("gw2", "gw2", timers["gateway"])

        async def is_ready() -> object:
            return (await cluster.get(f"{second_url}/ready"))["ready"]

        await until(is_ready, 30, "the second gateway is ready")
        agents = Agents([cluster.url, second_url])
        started = time.monotonic()
        stored_bytes, *lengths = await asyncio.gather(
            inject_faults(cluster, valkey.servers, agents, sessions * steps),
            *(agents.run_session(number, steps) for number in range(sessions)),
        )
        seconds = time.monotonic() - started
        for start in range(0, len(agents.disturbed), sessions):
            batch = agents.disturbed[start : start + sessions]
            reruns = await asyncio.gather(*(agents.generate(0, prompt) for prompt, _ in batch))
            agents.wrong_steps += sum(rerun.ids != output for rerun, (_, output) in zip(reruns, batch, strict=True))
        results = {
            "steps": agents.steps,
            "faults": agents.faults,
            "seconds": round(seconds),
            "wrong_steps": agents.wrong_steps,
            "compared_steps": len(agents.disturbed),
            "migrations": len(await cluster.events("stream.migrating")),
            "reconnected_steps": agents.reconnected_steps,
            "unjournalled_steps": agents.unjournalled_steps,
            "typed_errors": dict(agents.typed_errors),
            "stored_bytes": stored_bytes,
            "distinct_bytes": 4 * sum(lengths),
            "stored_by_distinct": round(stored_bytes / (4 * sum(lengths)), 2),
        }
    return make_report({"sessions": results}, ["infctl"])


def failed(report: dict[str, Any]) -> bool:
    results = report["results"]["sessions"]
    is_incomplete = results["faults"] < 3 or results["unjournalled_steps"]
    return bool(results["wrong_steps"] or is_incomplete or results["stored_by_distinct"] > 2)
