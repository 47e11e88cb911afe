"""Compares routing and admission with those of sglang-router and smg, each in front of four simulated engines.

`python -m bench.run routing [--trace FILE] [--only LETTERS] [--quick]`, about ten minutes

  a  multi-turn chats whose working set fits all caches together, but no single one
  b  one hot prefix; infctl also runs with `routing: least-loaded`
  c  a Mooncake trace from `--trace`, with prompts and caches of 512,000 tokens scaled to a sixteenth
  d  as a, with two instances of each router and one engine killed halfway
  e  batch requests at three times the slots, and a few interactive ones; also sent straight to the engines
  f  one key floods a pool with short queues, another stays within its share; the peers know only one key
  g  as a, with one engine that decodes five times slower
  h  short prompts among ones of 30,000 tokens
  i  a shared prefix of 20,000 tokens, through infctl and by round robin straight to the engines
  j  as i, with 120,000 tokens
  s  the throughput of a batch flood on one real SGLang (`make sglang`), through infctl and straight, in turns

Every contestant gets new engines and the same requests at the same times. Intervals come from resampling the users.
`--only g` runs one workload, and `--only none` times only the routing decision. Latencies and failures leave out the
floods and the long prompts.
"""

import asyncio
import contextlib
import hashlib
import json
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from itertools import cycle, pairwise
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import psutil
from tokenizers import Tokenizer

from bench.harness import peers, verdict
from bench.harness.report import make_report, quantile
from bench.routing.decision import decision_ms
from bench.routing.workloads import (
    FLOOD_KEY,
    KEY,
    SEGMENT,
    Request,
    Workload,
    batch_flood,
    chats,
    flood,
    hot_prefix,
    key_flood,
    long_prompts,
    shared_prefix,
    single_cache_share,
    text,
    trace,
)
from infctl.adapters.free_port import free_ports
from infctl.client.local.plan import Engine, Layout, profile
from infctl.store.records.cluster import Secret
from infctl_daemon.engine.sim.model import CONTEXT, write_model
from tests.support.clients.frames import aiter_frames
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN, running
from tests.support.engines.real_engine import SGLANG_MODEL, SGLANG_PYTHON, fast_start

GROUPS = ("a", "b", "c", "d")
PEERS = ("sglang-router", "smg")
SIM = ("--sim-prefill-rate", "8000", "--sim-first-token-seconds", "0.01")
DECODE_SECONDS = 0.025
DIRECT = "direct"  # no router: the engines in turn
REAL_SLOTS = 16
MAX_THROUGHPUT_LOSS = 3.0  # percent
MAX_SHARED_PREFIX_LOSS = 5.0  # percent
LATENCIES = {"ttft_ms": "TTFT", "total_ms": "time to the last token"}
STATISTICS: dict[str, Callable[[list[float]], float]] = {"mean": statistics.fmean, "p90": lambda ms: quantile(ms, 0.9)}

Prompt = dict[str, str | msgspec.Raw]  # the field of a request's body
Fleet = tuple[list[str], list[psutil.Process]]  # the routers' URLs, and the processes of the engine that may be killed


@dataclass
class Outcome:
    """`ttft_ms` is None for a request that got no token, `total_ms` for one that did not finish."""

    ttft_ms: float | None = None
    cached: int = 0
    total_ms: float | None = None
    sent_at: float = 0.0
    token_times: list[float] = field(default_factory=list)


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    options = dict(pairwise(args))
    chat_requests = chats(8, 2) if quick else chats(40, 8)
    workloads = {"a": Workload(chat_requests), "b": Workload(hot_prefix(25 if quick else 200))}
    if "--trace" in options:
        workloads["c"] = Workload(trace(Path(options["--trace"]), 40 if quick else 550), cache=32_000)
    workloads["d"] = Workload(chat_requests, routers=2, kill=True)
    workloads["e"] = batch_flood(3 if quick else 10)
    workloads["f"] = key_flood(4 if quick else 10)
    workloads["g"] = Workload(chat_requests, slowdown=5.0)
    workloads["h"] = long_prompts(4 if quick else 14)
    workloads["i"] = shared_prefix(20_000, 16 if quick else 64)
    workloads["j"] = shared_prefix(120_000, 16 if quick else 64)
    letters = options.get("--only", "a" if quick else "abcdefghijs").replace("none", "")
    rivals = [name for name in PEERS if not peers.absent(name)]
    results = {}
    verdicts = []
    for letter, workload in workloads.items():
        if letter not in letters:
            continue
        names = ["infctl", *rivals, *{"b": ["least-loaded"], "e": [DIRECT]}.get(letter, [])]
        if workload.shared_tokens:
            names = ["infctl", DIRECT]
        outcomes = {name: await _measure(name, workload) for name in names}
        results[letter] = {name: _summary(workload, measured) for name, measured in outcomes.items()}
        if workload.shared_tokens:
            loss = 100 * (1 - results[letter]["infctl"]["tokens_per_s"] / results[letter][DIRECT]["tokens_per_s"])
            what = f"({letter}) % of round robin's throughput that is lost"
            verdicts.append(verdict.judge(what, [loss], MAX_SHARED_PREFIX_LOSS))
        if letter in "efghij":
            verdicts += _judge_contention(letter, workload, outcomes, rivals)
            continue
        ideal = single_cache_share(workload.requests, len(GROUPS) * workload.cache)
        results[letter]["single cache"] = {"cached": round(ideal, 3)}
        if letter in "ad":
            lost = 1 - results[letter]["infctl"]["cached"] / ideal
            verdicts.append(verdict.judge(f"({letter}) share of a single cache's hits that is lost", [lost], 0.1))
        bound = 0.8 if workload.kill else 1.0
        # in (b) all routers hit the cache, so the peers differ only by the overhead that `gateway` judges
        others = ["least-loaded"] if letter == "b" else rivals
        if others:
            verdicts += [_compare(letter, workload, outcomes, others, statistic, bound) for statistic in STATISTICS]
    if "s" in letters and SGLANG_PYTHON.exists():
        rates = await _measure_sglang(1 if quick else 21)
        results["s"] = {name: {"tokens_per_s": round(statistics.median(rates[name]))} for name in rates}
        verdicts.append(_judge_throughput("s", rates["infctl"], rates[DIRECT]))
    decisions = await decision_ms(3 if quick else 30)
    results["decision_ms"] = {str(tokens): round(statistics.median(ms), 3) for tokens, ms in decisions.items()}
    growth = [long / short for long, short in zip(decisions[128_000], decisions[32_000], strict=True)]
    verdicts.append(verdict.judge("its growth for four times the tokens", growth, 4.0))
    report = make_report(results, ["infctl", *rivals])
    report["versions"] |= {n: peers.version(n) if n in rivals else f"absent: {peers.absent(n)}" for n in PEERS}
    if "s" in letters and "s" not in results:
        report["versions"]["sglang"] = "absent: not installed: make sglang"
    return report | {"verdicts": verdicts}


def _judge_contention(
    letter: str, workload: Workload, outcomes: dict[str, list[Outcome]], rivals: list[str]
) -> list[dict[str, Any]]:
    failed = _summary(workload, outcomes["infctl"])["failed"]
    verdicts = [verdict.judge(f"({letter}) requests refused or failed, background apart", [failed], 0)]
    if letter == "e":
        # one may have got its slot just before, and be in prefill
        ahead = _count_started_ahead(workload, outcomes["infctl"])
        verdicts.append(verdict.judge("(e) batch requests that start while an interactive one waits", ahead, 1))
        verdicts.append(_judge_throughput("e", [_throughput(outcomes["infctl"])], [_throughput(outcomes[DIRECT])]))
    if letter in "gh" and rivals:
        latency = "total_ms" if letter == "g" else "ttft_ms"
        verdicts.append(_compare(letter, workload, outcomes, rivals, "p90", 0.5, latency))
    return verdicts


def _judge_throughput(letter: str, rates: list[float], direct_rates: list[float]) -> dict[str, Any]:
    losses = [100 * (1 - rate / direct_rate) for rate, direct_rate in zip(rates, direct_rates, strict=True)]
    return verdict.judge(f"({letter}) % of the engines' own throughput that is lost", losses, MAX_THROUGHPUT_LOSS)


def _throughput(outcomes: list[Outcome]) -> float:
    """Return tokens per second over the first two thirds of all tokens. After that, engines run out of work."""
    times = sorted(at for outcome in outcomes for at in outcome.token_times)
    count = len(times) * 2 // 3
    return count / (times[count] - min(outcome.sent_at for outcome in outcomes))


def _overall_throughput(outcomes: list[Outcome]) -> float:
    """Return tokens per second up to the last one, so that an engine with more than its share shows."""
    times = [at for outcome in outcomes for at in outcome.token_times]
    return len(times) / (max(times) - min(outcome.sent_at for outcome in outcomes))


def _count_started_ahead(workload: Workload, outcomes: list[Outcome]) -> list[int]:
    """For each measured request, count the background requests that got their first token while it waited."""
    started = [pair for pair in zip(workload.requests, outcomes, strict=True) if pair[1].token_times]
    starts = [outcome.token_times[0] for request, outcome in started if request.background]
    return [
        sum(outcome.sent_at < at < outcome.token_times[0] for at in starts)
        for request, outcome in started
        if not request.background
    ]


async def _measure_sglang(rounds: int) -> dict[str, list[float]]:
    """Return each round's throughput through infctl and straight to the same engine."""
    requests = flood([0.0] * 3 * REAL_SLOTS, "batch")
    prompts = _make_prompts(Workload(requests), SGLANG_MODEL)
    rates: dict[str, list[float]] = {"infctl": [], DIRECT: []}
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as temporary:
        engine = profile(Engine.SGLANG, Layout(Path(temporary)))
        async with (
            running(
                Path(temporary),
                ["a"],
                tp=1,
                sim=(*engine.args, "--max-total-tokens", "20000"),
                patience=300,
                engine="sglang",
                python=engine.python,
                modelPath=engine.model_path,
                maxRunning=REAL_SLOTS,
                maxQueued=1024,
                env=engine.env | fast_start(),
                health={"warmup": False},
            ) as cluster,
            # SGLang closes idle connections after about the length of a round
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as http,
        ):
            (endpoint,) = await cluster.ready("a")
            secret = await cluster.read_record(cluster.keys.secret("a"), Secret)
            assert isinstance(secret, Secret)
            targets = [("infctl", cluster.url, KEY), (DIRECT, endpoint.url, secret.api_key)]
            for _ in range(1 + rounds):
                targets.reverse()
                for name, url, key in targets:
                    pairs = zip(requests, prompts, strict=True)
                    outcomes = await asyncio.gather(*(_send(http, url, key, *pair) for pair in pairs))
                    assert all(outcome.total_ms for outcome in outcomes), f"{name}: a request failed"
                    rates[name].append(_throughput(outcomes))
    return {name: rates[name][1:] for name in rates}  # the first round warms up


def _engine_args(workload: Workload, group: str) -> tuple[str, ...]:
    step_seconds = DECODE_SECONDS * (workload.slowdown if group == GROUPS[0] else 1.0)
    return (
        *SIM,
        "--sim-decode-seconds",
        str(step_seconds),
        "--max-total-tokens",
        str(workload.cache),
        *workload.engine_args,
    )


async def _measure(name: str, workload: Workload) -> list[Outcome]:
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as temporary:
        folder = Path(temporary)
        write_model(folder / "model", context=CONTEXT + workload.shared_tokens)
        prompts = _make_prompts(workload, folder / "model")
        is_infctl = name not in (*PEERS, DIRECT)
        async with (
            (_infctl if is_infctl else _peer)(name, folder, workload) as (urls, victim),
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout(60)) as http,
        ):
            if workload.kill:
                asyncio.get_running_loop().call_later(workload.requests[-1].at / 2, _kill, victim)
            rng = random.Random(4)
            calls = []
            for request, prompt, next_url in zip(workload.requests, prompts, cycle(urls)):
                url = next_url if name == DIRECT else rng.choice(urls)
                calls.append(_send(http, url, request.key if is_infctl else KEY, request, prompt))
            outcomes = await asyncio.gather(*calls)
    sys.stderr.write(f"{name}: {_summary(workload, outcomes)}\n")
    return outcomes


def _make_prompts(workload: Workload, model: Path) -> list[Prompt]:
    """Return each request's prompt. Long ones are ids, or the run would measure the tokenizer."""
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    words = _words(tokenizer)
    texts = [text(request, words) for request in workload.requests]
    if not workload.shared_tokens:
        return [{"text": prompt} for prompt in texts]
    prefix = random.Random(8).choices(tokenizer.encode("".join(words)).ids, k=workload.shared_tokens)
    return [{"input_ids": msgspec.Raw(msgspec.json.encode(prefix + tokenizer.encode(own).ids))} for own in texts]


def _words(tokenizer: Tokenizer) -> list[str]:
    """Return the words that are one token each."""
    words = (tokenizer.decode([token]) for token in range(tokenizer.get_vocab_size()))
    return [word for word in words if word[:1] == " " and word[1:].isalpha() and len(tokenizer.encode(word).ids) == 1]


def _kill(processes: list[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


@contextlib.asynccontextmanager
async def _infctl(name: str, folder: Path, workload: Workload) -> AsyncIterator[Fleet]:
    stays_down = {"firstDelaySeconds": 60}
    gateway = [str(BIN / "infctl-gateway")]
    if any(request.key != KEY for request in workload.requests):
        keys = [{"name": key, "sha256": hashlib.sha256(key.encode()).hexdigest()} for key in (KEY, FLOOD_KEY)]
        (folder / "keys.yaml").write_text(json.dumps({"keys": keys}))
        gateway += ["--keys-file", str(folder / "keys.yaml")]
    async with running(
        folder,
        GROUPS,
        tp=1,
        gateway=gateway,
        own={group: _engine_args(workload, group) for group in GROUPS},
        maxRunning=workload.slots,
        maxQueued=workload.queue or 64,
        restart=stays_down,
    ) as cluster:
        urls = [cluster.url]
        if name == "least-loaded":
            spec = {"model": "tiny", "routing": name}
            pool = {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": "tiny"}, "spec": spec}
            (folder / "pool.json").write_text(json.dumps(pool))
            assert (await cluster.cli("apply", "-f", str(folder / "pool.json")))[0] == 0
        for number in range(2, workload.routers + 1):
            url, cluster.admin = await cluster.spawn_gateway(f"gw{number}", f"gw{number}")
            await cluster.ready(*GROUPS)
            urls.append(url)
        yield urls, await cluster.tree(GROUPS[-1])


@contextlib.asynccontextmanager
async def _peer(name: str, folder: Path, workload: Workload) -> AsyncIterator[Fleet]:
    def tree(engine: subprocess.Popen[bytes]) -> list[psutil.Process]:
        return [psutil.Process(pid) for pid in peers.tree(engine.pid)] if engine.poll() is None else []

    def stop(engine: subprocess.Popen[bytes]) -> None:
        _kill(tree(engine))
        engine.wait(10)

    command = [sys.executable, "-m", "infctl_daemon.engine.sim", "--model-path", str(folder / "model")]
    command += ["--served-model-name", "tiny", "--max-running-requests", str(workload.slots), "--api-key", KEY]
    if workload.queue:
        command += ["--max-queued-requests", str(workload.queue)]
    log = folder / "engines.log"
    ports = free_ports(len(GROUPS))
    with contextlib.ExitStack() as stack, log.open("ab") as output:
        for group, port in zip(GROUPS, ports, strict=True):
            arguments = [*_engine_args(workload, group), "--port", str(port)]
            engine = subprocess.Popen([*command, *arguments], stdout=output, stderr=output)  # noqa: ASYNC220
            stack.callback(stop, engine)
        await until(lambda: log.read_text().count("ready to roll") == len(ports), 60, "the engines are ready")
        first, *more = (f"http://127.0.0.1:{port}" for port in ports)
        if name == DIRECT:
            yield [first, *more], []
            return
        place = peers.Place(folder, first, KEY, folder / "model", tuple(more), "cache_aware")
        urls = []
        for _ in range(workload.routers):
            peer = await peers.start(name, place)
            stack.callback(peer.stop)
            urls.append(f"http://127.0.0.1:{peer.port}")
            await until(lambda: _knows_all(urls[-1]), 60, f"{name} knows every engine", every=0.2)
        yield urls, tree(engine)


async def _knows_all(url: str) -> bool:
    async with aiohttp.ClientSession() as http, http.get(f"{url}/workers", headers=_AUTH) as answer:
        return sum(worker["is_healthy"] for worker in (await answer.json())["workers"]) == len(GROUPS)


_AUTH = {"authorization": f"Bearer {KEY}"}


async def _send(http: aiohttp.ClientSession, url: str, key: str, request: Request, prompt: Prompt) -> Outcome:
    sampling = {"max_new_tokens": request.output, "temperature": 0, "ignore_eos": True}
    body = msgspec.json.encode({**prompt, "sampling_params": sampling, "stream": True})
    outcome = Outcome()
    await asyncio.sleep(request.at)
    headers = {
        "authorization": f"Bearer {key}",
        "x-infctl-priority": request.priority,
        "content-type": "application/json",
    }
    outcome.sent_at = time.perf_counter()
    with contextlib.suppress(aiohttp.ClientError, TimeoutError):
        async with http.post(f"{url}/generate", data=body, headers=headers) as answer:
            async for frame in aiter_frames(answer.content):
                if meta := frame.get("meta_info"):
                    now = time.perf_counter()
                    elapsed_ms = (now - outcome.sent_at) * 1000.0
                    outcome.token_times += [now] * (meta.get("completion_tokens", 0) - len(outcome.token_times))
                    if outcome.token_times and outcome.ttft_ms is None:
                        outcome.ttft_ms = elapsed_ms
                    outcome.cached = max(outcome.cached, meta.get("cached_tokens", 0))
                    if (meta["finish_reason"] or {}).get("type") == "length":
                        outcome.total_ms = elapsed_ms
    return outcome


def _summary(workload: Workload, outcomes: list[Outcome]) -> dict[str, float]:
    measured = [outcome for request, outcome in zip(workload.requests, outcomes, strict=True) if not request.background]
    times = [outcome.ttft_ms for outcome in measured if outcome.ttft_ms is not None]
    totals = [outcome.total_ms for outcome in measured if outcome.total_ms is not None]
    tokens = sum(workload.shared_tokens + SEGMENT * len(request.segments) for request in workload.requests)
    return {
        "cached": round(sum(outcome.cached for outcome in outcomes) / tokens, 3),
        **{f"ttft_{name}": round(statistic(times), 1) for name, statistic in STATISTICS.items() if times},
        **({"total_p90": round(quantile(totals, 0.9), 1)} if totals else {}),
        "tokens_per_s": round(_overall_throughput(measured) if workload.shared_tokens else _throughput(outcomes)),
        "failed": len(measured) - len(totals),
    }


def _compare(
    letter: str,
    workload: Workload,
    outcomes: dict[str, list[Outcome]],
    others: list[str],
    statistic: str,
    bound: float,
    latency: str = "ttft_ms",
) -> dict[str, Any]:
    """Judge infctl's latency over that of the best of `others`."""
    by_user: dict[int, list[int]] = {}
    for number, request in enumerate(workload.requests):
        if not request.background:
            by_user.setdefault(request.user, []).append(number)

    def ratio(users: list[list[int]]) -> float:
        def figure(name: str) -> float:
            times = (getattr(outcomes[name][number], latency) for user in users for number in user)
            return STATISTICS[statistic]([ms for ms in times if ms is not None])

        return figure("infctl") / min(map(figure, others))

    rng = random.Random(5)
    users = list(by_user.values())
    resampled = [ratio(rng.choices(users, k=len(users))) for _ in range(200)]
    low = quantile(resampled, 0.05)
    high = quantile(resampled, 0.95)
    what = f"({letter}) {statistic} {LATENCIES[latency]} over {'the better peer' if others[0] in PEERS else others[0]}"
    noise = {"interval": [round(low, 2), round(high, 2)], "sure": not low <= bound < high}
    return verdict.judge(what, [ratio(users)], bound) | noise


def table(report: dict[str, Any]) -> str:
    columns = "{:4} {:14} {:>7} {:>10} {:>10} {:>15} {:>9} {:>7}"
    results = dict(report["results"])
    lines = [f"decision, ms by prompt tokens: {results.pop('decision_ms')}"]
    lines.append(columns.format("", "", "cached", "TTFT mean", "TTFT p90", "last token p90", "tokens/s", "failed"))
    for letter, rows in results.items():
        for name, row in rows.items():
            figures = (row.get(key, "") for key in ("ttft_mean", "ttft_p90", "total_p90", "tokens_per_s", "failed"))
            cached = f"{row['cached']:.1%}" if "cached" in row else ""
            lines.append(columns.format(f"({letter})", name, cached, *figures))
    return "\n".join([*lines, "", *verdict.lines(report)])
