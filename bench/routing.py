"""Compares cache-aware routing with that of sglang-router and smg, each in front of four simulated engines.

`python -m bench.run routing [--trace FILE] [--only LETTERS] [--quick]`, about five minutes

  a  multi-turn chats whose working set fits all caches together, but no single one
  b  one hot prefix; infctl also runs with `routing: least-loaded`
  c  a Mooncake trace from `--trace`, with prompts and caches of 512,000 tokens scaled to a sixteenth
  d  as a, with two instances of each router and one engine killed halfway

Every contestant gets new engines and the same requests at the same times. Intervals come from resampling the users.
`--only none` times only the routing decision.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import aiohttp
import psutil
from tokenizers import Tokenizer

from bench import peers, verdict
from bench.report import make_report, quantile
from bench.routing_decision import decision_ms
from bench.routing_workloads import SEGMENT, Request, Workload, chats, hot_prefix, single_cache_share, text, trace
from infctl.adapters.free_port import free_ports
from infctl_daemon.engine.sim.model import write_model
from tests.support.cluster import running
from tests.support.stream_client import until

GROUPS = ("a", "b", "c", "d")
PEERS = ("sglang-router", "smg")
SIM = ("--sim-prefill-rate", "8000", "--sim-first-token-seconds", "0.01", "--sim-decode-seconds", "0.025")
SLOTS = 64
KEY = "bench"
STATISTICS: dict[str, Callable[[list[float]], float]] = {"mean": statistics.fmean, "p90": lambda ms: quantile(ms, 0.9)}

Fleet = tuple[list[str], list[psutil.Process]]  # the routers' URLs, and the processes of the engine that may be killed


@dataclass
class Outcome:
    """`ttft_ms` is None for a request that got no token."""

    ttft_ms: float | None = None
    cached: int = 0
    finished: bool = False


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    options = dict(pairwise(args))
    talk = chats(8, 2) if quick else chats(40, 8)
    workloads = {"a": Workload(talk), "b": Workload(hot_prefix(25 if quick else 200))}
    if "--trace" in options:
        workloads["c"] = Workload(trace(Path(options["--trace"]), 40 if quick else 550), cache=32_000)
    workloads["d"] = Workload(talk, routers=2, kill=True)
    rivals = [name for name in PEERS if not peers.absent(name)]
    results, verdicts = {}, []
    for letter in (letter for letter in workloads if letter in options.get("--only", "a" if quick else "abcd")):
        workload, names = workloads[letter], ["infctl", *rivals, *["least-loaded"] * (letter == "b")]
        outcomes = {name: await _measure(name, workload) for name in names}
        results[letter] = {name: _summary(workload, found) for name, found in outcomes.items()}
        ideal = single_cache_share(workload.requests, len(GROUPS) * workload.cache)
        results[letter]["single cache"] = {"cached": round(ideal, 3)}
        if letter in "ad":
            lost = 1 - results[letter]["infctl"]["cached"] / ideal
            verdicts.append(verdict.judge(f"({letter}) share of a single cache's hits that is lost", [lost], 0.1))
        for others in filter(None, (rivals, names[1 + len(rivals) :])):
            verdicts += [_compare(letter, workload, outcomes, others, statistic) for statistic in STATISTICS]
    decisions = await decision_ms(3 if quick else 30)
    results["decision_ms"] = {str(tokens): round(statistics.median(ms), 3) for tokens, ms in decisions.items()}
    growth = [long / short for long, short in zip(decisions[128_000], decisions[32_000], strict=True)]
    verdicts.append(verdict.judge("ms for a decision: 32,000 tokens, 100 groups", decisions[32_000], 1.0))
    verdicts.append(verdict.judge("its growth for four times the tokens", growth, 4.0))
    report = make_report(results, ["infctl", *rivals])
    report["versions"] |= {n: peers.version(n) if n in rivals else f"absent: {peers.absent(n)}" for n in PEERS}
    return report | {"verdicts": verdicts}


async def _measure(name: str, workload: Workload) -> list[Outcome]:
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as temporary:
        folder = Path(temporary)
        write_model(folder / "model")
        words = _words(folder / "model")
        prompts = [text(request, words) for request in workload.requests]
        sim = (*SIM, "--max-total-tokens", str(workload.cache))
        async with (
            (_peer if name in PEERS else _infctl)(name, folder, sim, workload.routers) as (urls, victim),
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout(60)) as http,
        ):
            if workload.kill:
                asyncio.get_running_loop().call_later(workload.requests[-1].at / 2, _kill, victim)
            chance = random.Random(4)
            sent = zip(workload.requests, prompts, strict=True)
            outcomes = await asyncio.gather(*(_send(http, chance.choice(urls), *one) for one in sent))
    sys.stderr.write(f"{name}: {_summary(workload, outcomes)}\n")
    return outcomes


def _words(model: Path) -> list[str]:
    """Return the words that are one token each."""
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    words = (tokenizer.decode([token]) for token in range(tokenizer.get_vocab_size()))
    return [word for word in words if word[:1] == " " and word[1:].isalpha() and len(tokenizer.encode(word).ids) == 1]


def _kill(processes: list[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


@contextlib.asynccontextmanager
async def _infctl(name: str, folder: Path, sim: tuple[str, ...], routers: int) -> AsyncIterator[Fleet]:
    stays_down = {"firstDelaySeconds": 60}
    async with running(folder, GROUPS, tp=1, sim=sim, maxRunning=SLOTS, restart=stays_down) as cluster:
        urls = [cluster.url]
        if name == "least-loaded":
            spec = {"model": "tiny", "routing": name}
            pool = {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": "tiny"}, "spec": spec}
            (folder / "pool.json").write_text(json.dumps(pool))
            assert (await cluster.cli("apply", "-f", str(folder / "pool.json")))[0] == 0
        for number in range(2, routers + 1):
            url, cluster.admin = await cluster.spawn_gateway(f"gw{number}", f"gw{number}")
            await cluster.ready(*GROUPS)
            urls.append(url)
        yield urls, await cluster.tree(GROUPS[-1])


@contextlib.asynccontextmanager
async def _peer(name: str, folder: Path, sim: tuple[str, ...], routers: int) -> AsyncIterator[Fleet]:
    def tree(engine: subprocess.Popen[bytes]) -> list[psutil.Process]:
        return [psutil.Process(pid) for pid in peers.tree(engine.pid)] if engine.poll() is None else []

    def stop(engine: subprocess.Popen[bytes]) -> None:
        _kill(tree(engine))
        engine.wait(10)

    command = [sys.executable, "-m", "infctl_daemon.engine.sim", "--model-path", str(folder / "model"), *sim]
    command += ["--served-model-name", "tiny", "--max-running-requests", str(SLOTS), "--api-key", KEY]
    log, ports = folder / "engines.log", free_ports(len(GROUPS))
    with contextlib.ExitStack() as stack, log.open("ab") as output:
        for port in ports:
            engine = subprocess.Popen([*command, "--port", str(port)], stdout=output, stderr=output)  # noqa: ASYNC220
            stack.callback(stop, engine)
        await until(lambda: log.read_text().count("ready to roll") == len(ports), 60, "the engines are ready")
        first, *more = (f"http://127.0.0.1:{port}" for port in ports)
        place = peers.Place(folder, first, KEY, folder / "model", tuple(more), "cache_aware")
        urls = []
        for _ in range(routers):
            peer = await peers.start(name, place)
            stack.callback(peer.stop)
            urls.append(f"http://127.0.0.1:{peer.port}")
            await until(lambda: _knows_all(urls[-1]), 60, f"{name} knows every engine", every=0.2)
        yield urls, tree(engine)


async def _knows_all(url: str) -> bool:
    async with aiohttp.ClientSession() as http, http.get(f"{url}/workers", headers=_AUTH) as answer:
        return sum(worker["is_healthy"] for worker in (await answer.json())["workers"]) == len(GROUPS)


_AUTH = {"authorization": f"Bearer {KEY}"}


async def _send(http: aiohttp.ClientSession, url: str, request: Request, prompt: str) -> Outcome:
    sampling = {"max_new_tokens": request.output, "temperature": 0, "ignore_eos": True}
    body, outcome = {"text": prompt, "sampling_params": sampling, "stream": True}, Outcome()
    await asyncio.sleep(request.at)
    began = time.perf_counter()
    with contextlib.suppress(aiohttp.ClientError, TimeoutError):
        async with http.post(f"{url}/generate", json=body, headers=_AUTH) as answer:
            async for line in answer.content:
                if line.startswith(b"data: {") and (meta := json.loads(line[6:]).get("meta_info")):
                    outcome.ttft_ms = outcome.ttft_ms or (time.perf_counter() - began) * 1000.0
                    outcome.cached = max(outcome.cached, meta.get("cached_tokens", 0))
                    outcome.finished = (meta["finish_reason"] or {}).get("type") == "length"
    return outcome


def _summary(workload: Workload, outcomes: list[Outcome]) -> dict[str, float]:
    times = [one.ttft_ms for one in outcomes if one.ttft_ms is not None]
    tokens = SEGMENT * sum(len(request.segments) for request in workload.requests)
    return {
        "cached": round(sum(one.cached for one in outcomes) / tokens, 3),
        **{f"ttft_{name}": round(statistic(times), 1) for name, statistic in STATISTICS.items()},
        "failed": sum(not one.finished for one in outcomes),
    }


def _compare(
    letter: str, workload: Workload, outcomes: dict[str, list[Outcome]], others: list[str], statistic: str
) -> dict[str, Any]:
    """Judge infctl's TTFT over that of the best of `others`."""
    by_user: dict[int, list[int]] = {}
    for number, request in enumerate(workload.requests):
        by_user.setdefault(request.user, []).append(number)

    def ratio(users: list[list[int]]) -> float:
        def figure(name: str) -> float:
            times = (outcomes[name][number].ttft_ms for user in users for number in user)
            return STATISTICS[statistic]([ms for ms in times if ms is not None])

        return figure("infctl") / min(map(figure, others))

    chance, users, bound = random.Random(5), list(by_user.values()), 0.8 if workload.kill else 1.0
    resampled = [ratio(chance.choices(users, k=len(users))) for _ in range(200)]
    low, high = quantile(resampled, 0.05), quantile(resampled, 0.95)
    what = f"({letter}) {statistic} TTFT over {'the better peer' if others[0] in PEERS else others[0]}"
    noise = {"interval": [round(low, 2), round(high, 2)], "sure": not low <= bound < high}
    return verdict.judge(what, [ratio(users)], bound) | noise


def table(report: dict[str, Any]) -> str:
    columns, results = "{:4} {:14} {:>7} {:>10} {:>10} {:>7}", dict(report["results"])
    lines = [f"decision, ms by prompt tokens: {results.pop('decision_ms')}"]
    lines.append(columns.format("", "", "cached", "TTFT mean", "TTFT p90", "failed"))
    for letter, rows in results.items():
        for name, row in rows.items():
            figures = (row.get(key, "") for key in ("ttft_mean", "ttft_p90", "failed"))
            lines.append(columns.format(f"({letter})", name, f"{row['cached']:.1%}", *figures))
    return "\n".join([*lines, "", *verdict.lines(report)])
