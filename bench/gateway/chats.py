"""Compares the gateway with sglang-router on what a cluster from `cluster init` serves.

`python -m bench.run chats [--rounds N] [--only frames|short|agent]`

That is streamed chats with tools and an API key, over TLS on both sides. Both route by cache, each to its own simulated
engine; `direct` asks the router's. Frames are counted on 100 streams. Requests go one at a time on one connection and
ask for one token. An agent's request is the next step of a conversation of 120,000 tokens. What a router uses while it
is idle for as long is subtracted from the CPU time of requests.
"""

import argparse
import asyncio
import contextlib
import hashlib
import json
import random
import ssl
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp
from tokenizers import Tokenizer

from bench.gateway import frame_load, request_cost
from bench.gateway.overhead import CPU_BUDGET, TTFT_BUDGET_MS
from bench.harness import peers, verdict
from bench.harness.long_timeouts import tolerant_cluster
from bench.harness.report import make_report
from infctl.store.records.cluster import Secret
from infctl_daemon.engine.sim.model import write_model
from tests.support.clusters.cluster import Cluster
from tests.support.network.certs import Authority

PATH = "/v1/chat/completions"
KEY = "bench-key"
TIMEOUT = aiohttp.ClientTimeout(total=20)
STREAMS = 100
STEP_SECONDS = 0.02  # 5,000 frames/s, which leaves two cores enough time for the engine and the clients
STEP_TOKENS = 870  # what an agent adds in each step
AGENT_STEPS = 120_000 // STEP_TOKENS
REQUESTS = {"short": 30, "agent": 4}  # in a round
SIM = (f"--sim-decode-seconds={STEP_SECONDS}", "--sim-first-token-seconds=0.001", "--sim-prefill-rate=1e9",
       "--max-total-tokens=20000000", "--chunked-prefill-size=2000000")  # fmt: skip
PARAMETERS = {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]}
TOOLS = [{"type": "function", "function": {"name": name, "parameters": PARAMETERS}} for name in ("read", "list", "run")]
CHAT = {"model": "tiny", "stream": True, "temperature": 0, "ignore_eos": True, "tools": TOOLS}
QUESTION = [{"role": "user", "content": "Why does the test fail?"}]
TARGETS = {"frames_cpu_us": CPU_BUDGET, "short_cpu_ms": 3.0, "agent_cpu_ms": 1.0, "agent_ttft_ms": 1.1}

table = request_cost.table


@dataclass(frozen=True)
class Contestant:
    name: str
    url: str
    key: str
    pids: list[int]

    def read_cpu(self) -> float:
        return sum(map(request_cost.cpu_seconds, self.pids))

    @property
    def headers(self) -> dict[str, str]:
        return {"authorization": f"Bearer {self.key}"}


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    parser = argparse.ArgumentParser()
    parser.add_argument("--only", choices=["frames", *REQUESTS])
    parser.add_argument("--rounds", type=int, default=1 if quick else 7)
    options, _ = parser.parse_known_args(args)
    figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as name:
        folder = Path(name)
        async with _start(folder) as contestants:
            for workload in [options.only] if options.only else ["frames", *REQUESTS]:
                for number in range(options.rounds):
                    contestants.append(contestants.pop(0))
                    for contestant in contestants:
                        print(f"{workload} {number + 1}/{options.rounds}: {contestant.name}", file=sys.stderr)
                        for unit, value in (await _measure(folder, contestant, workload, number)).items():
                            figures[contestant.name][f"{workload}_{unit}"].append(value)
    return _summarise(figures)


def _summarise(figures: dict[str, dict[str, list[float]]]) -> dict[str, Any]:
    results = {
        name: {figure: round(statistics.median(rounds), 2) for figure, rounds in measured.items()}
        for name, measured in figures.items()
    }
    report = make_report(results, list(figures)) | {"verdicts": []}
    why = peers.absent("sglang-router")
    report["versions"]["sglang_router"] = f"absent: {why}" if why else peers.version("sglang-router")

    def pair(figure: str, other: str) -> list[tuple[float, float]]:
        return list(zip(figures["infctl"][figure], figures[other][figure], strict=False))

    for figure, target in TARGETS.items():
        if ratios := [ours / theirs for ours, theirs in pair(figure, "sglang_router")]:
            report["verdicts"].append(verdict.judge(f"chats over TLS: {figure} / sglang-router's", ratios, target))
    if added := [ours - direct for ours, direct in pair("short_ttft_ms", "direct")]:
        report["verdicts"].append(verdict.judge("chats over TLS: added TTFT p50, ms", added, TTFT_BUDGET_MS))
    return report


@contextlib.asynccontextmanager
async def _start(folder: Path) -> AsyncIterator[list[Contestant]]:
    write_model(folder / "model", context=131_072)
    authority = Authority(folder / "tls")
    authority.issue("server")
    files = authority.files("server")
    tls = {"cert": str(files.cert), "key": str(files.key)}
    keys = folder / "keys.yaml"
    keys.write_text(json.dumps({"keys": [{"name": "bench", "sha256": hashlib.sha256(KEY.encode()).hexdigest()}]}))
    async with contextlib.AsyncExitStack() as stack:
        gateway = {"tls": tls, "engineCa": str(files.ca), "keysFile": str(keys)}
        node = {"engineTls": tls | {"ca": str(files.ca)}}
        cluster = await stack.enter_async_context(tolerant_cluster(folder, gateway=gateway, node=node))
        await _start_engine(cluster, "tiny", "--tool-call-parser=qwen")
        url, key = await _start_engine(cluster, "plain")  # the simulator's own chat route parses nothing
        contestants = [
            Contestant("infctl", cluster.url, KEY, [cluster.processes["gateway"].pid]),
            Contestant("direct", url, key, []),
        ]
        if not peers.absent("sglang-router"):
            place = peers.Place(folder, url, key, folder / "model", policy="cache_aware", tls=files)
            router = await peers.start("sglang-router", place)
            stack.callback(router.stop)
            contestants.append(Contestant(router.name, f"https://127.0.0.1:{router.port}", key, router.pids["proxy"]))
        yield contestants


async def _start_engine(cluster: Cluster, pool: str, *flags: str) -> tuple[str, str]:
    """Return its URL and API key."""
    template = {"engine": "sim", "modelPath": str(cluster.folder / "model"), "engineArgs": [*SIM, *flags]}
    template |= {"pool": pool, "node": "n1", "maxRunning": 4 * STREAMS, "maxQueued": 4 * STREAMS}
    documents = [
        json.dumps({"apiVersion": "infctl/v1", "kind": kind, "metadata": {"name": pool}, "spec": spec})
        for kind, spec in (("Pool", {"model": pool}), ("Group", template))
    ]
    specs = cluster.folder / "specs.yaml"
    specs.write_text("\n---\n".join(documents))
    code, _, stderr = await cluster.cli("apply", "-f", str(specs))
    assert code == 0, stderr
    (endpoint,) = await cluster.ready(pool)
    return endpoint.url, (await cluster.read_record(cluster.keys.secret(pool), Secret)).api_key


async def _measure(folder: Path, contestant: Contestant, workload: str, seed: int) -> dict[str, float]:
    ca = str(folder / "tls" / "ca.pem")
    if workload == "frames":
        return await _measure_frames(contestant, ca) if contestant.pids else {}
    conversations = [QUESTION] * (1 + REQUESTS[workload])
    if workload == "agent":
        tokenizer = Tokenizer.from_file(str(folder / "model" / "tokenizer.json"))
        conversations = list_agent_steps(tokenizer, len(conversations), seed)
    bodies = [json.dumps(CHAT | {"messages": messages, "max_tokens": 1}).encode() for messages in conversations]
    return await _measure_requests(contestant, ca, bodies)


async def _measure_frames(contestant: Contestant, ca: str) -> dict[str, float]:
    load = frame_load.Load(
        port=urlsplit(contestant.url).port, path=PATH, body=CHAT | {"messages": QUESTION, "max_tokens": 2000},
        short={}, prompt="", headers=contestant.headers, streams=STREAMS, seconds=2.0,
        counted={"proxy": contestant.pids}, step=STEP_SECONDS, ca=ca,
    )  # fmt: skip
    measured = await frame_load.measure(load)
    assert not measured["cut"]
    return {"cpu_us": measured["cpu_us"]["proxy"], "per_s": measured["frames_per_s"]}


async def _measure_requests(contestant: Contestant, ca: str, bodies: list[bytes]) -> dict[str, float]:
    """The first request opens the connection and fills the caches, and is not counted."""
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=ca))
    headers = contestant.headers | {"content-type": "application/json"}
    async with aiohttp.ClientSession(contestant.url, connector=connector, headers=headers) as http:

        async def measure_ttft(body: bytes) -> float:
            began = time.monotonic()
            async with http.post(PATH, data=body, timeout=TIMEOUT) as response:
                first_line = await response.content.readline()
                seconds = time.monotonic() - began
                assert b'"choices"' in first_line and b"[DONE]" in await response.read(), first_line
            return seconds

        await measure_ttft(bodies[0])
        before = contestant.read_cpu()
        began = time.monotonic()
        waits = [await measure_ttft(body) for body in bodies[1:]]
        await asyncio.sleep(0.1)  # the last request's records
        after = contestant.read_cpu()
        await asyncio.sleep(time.monotonic() - began if contestant.pids else 0)
        spent = (after - before) - (contestant.read_cpu() - after)
    return {"cpu_ms": 1000 * spent / len(waits), "ttft_ms": 1000 * statistics.median(waits)}


def list_agent_steps(tokenizer: Tokenizer, count: int, seed: int) -> list[list[dict[str, Any]]]:
    """Return the messages of a conversation's last `count` requests. Each adds a tool call and its result."""
    rng = random.Random(seed)
    pieces = (tokenizer.decode([token]) for token in range(tokenizer.get_vocab_size()))
    words = [piece for piece in pieces if piece.startswith(" ") and piece[1:].isalpha()]
    messages: list[dict[str, Any]] = list(QUESTION)
    steps = []
    for number in range(AGENT_STEPS):
        function = {"name": "read", "arguments": json.dumps({"path": f"{number}.py"})}
        call = {"id": f"call_{number}", "type": "function", "function": function}
        lines = ("".join(rng.choices(words, k=9)) for _ in range(STEP_TOKENS // 11))  # the rest is for the call
        messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
        messages.append({"role": "tool", "tool_call_id": call["id"], "content": "\n".join(lines)})
        steps.append(list(messages))
    return steps[-count:]
