"""Compares the gateway's CPU per frame and added latency with those of other routers (see `make peers`).

`python -m bench.run gateway [--quick] [--json] [--streams N] [--turns N] [--seconds S] [--probing S]
                             [--only NAME,NAME] [--against CHECKOUT,CHECKOUT]`

All routers except Dynamo use one simulated engine; `direct` connects to it without a router. A shared machine's speed
can change by a third between rounds, so the routers run in rotating order, are compared within each round, and the
median counts. Added latency is a router's minus that of `direct` in the same round.

`--turns` is the number of rounds. Each streams for `--seconds` and then probes TTFT for `--probing` seconds.
`--against` adds gateways from other checkouts of this repository, named after their folders.
"""

import statistics
import sys
import tempfile
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from bench.gateway.frame_load import Load, measure
from bench.harness import peers, steal_time, verdict
from bench.harness.long_timeouts import gateway_command, tolerant_cluster
from bench.harness.report import make_report
from infctl.store.codec import decode
from infctl.store.records.cluster import Secret
from tests.support.clusters.cluster import Cluster

STEP = 0.01  # seconds per token, raised if all streams together would exceed MAX_TOKENS_PER_SECOND tokens per second
MAX_TOKENS_PER_SECOND = 10000
SPECS = """\
{{apiVersion: infctl/v1, kind: Pool, metadata: {{name: tiny}}, spec: {{model: tiny, canary: {{tokens: 1}}}}}}
---
apiVersion: infctl/v1
kind: Group
metadata: {{name: a}}
spec:
  {{pool: tiny, node: n1, engine: sim, modelPath: {model}, maxRunning: {running}, maxQueued: {running}, engineArgs: [
    --sim-decode-seconds={step}, --sim-first-token-seconds=0.001, --sim-prefill-rate=1e7,
    --max-total-tokens=1000000000, --chunked-prefill-size=1000000]}}
"""
JOURNAL = {"x-infctl-journal": "interval"}
ROUNDS = 15
COMPLETION_ROUNDS = 5  # rounds for the completions contestants, which the budget does not cover
REPEAT_BUDGET = 20.0  # seconds per requested round for repeating disturbed ones
CPU_BUDGET = 1.3
TTFT_BUDGET_MS = 2.0
ADDED = ("ttft_p50_ms", "ttft_read_p50_ms", "opening_ttft_p50_ms", "itl_p99_ms")

Rounds = dict[str, list[dict[str, Any]]]  # by contestant


@dataclass
class Contestant:
    """A router under test. `load` takes streams, seconds and pids; `pids` are grouped by component."""

    name: str
    load: partial[Load]
    pids: dict[str, list[int]]


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    streams = int(read_option(args, "--streams", "20" if quick else "100"))
    seconds, probing = (float(read_option(args, name, "0.5" if quick else "2")) for name in ("--seconds", "--probing"))
    rounds = int(read_option(args, "--turns", "1" if quick else str(ROUNDS)))
    host = steal_time.StealFilter(0.0 if quick else rounds * REPEAT_BUDGET)
    running: list[peers.Peer] = []
    missing: dict[str, str] = {}
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        async with tolerant_cluster(Path(folder)) as cluster:
            place = await _start_engine(cluster, streams)
            contestants = await _start_gateways(cluster, place, read_option(args, "--against", ""))
            wanted = set(read_option(args, "--only", "").split(",")) - {""}
            try:
                for name in peers.NAMES:
                    if wanted and name.replace("-", "_") not in wanted:
                        continue
                    if why := peers.absent(name):
                        missing[name.replace("-", "_")] = f"absent: {why}"
                        continue
                    try:
                        running.append(await peers.start(name, place))
                    except TimeoutError as error:
                        missing[name.replace("-", "_")] = f"absent: {error}"
                        continue
                    contestants.append(_peer(running[-1], place, contestants[0].pids))
                if wanted:
                    contestants = [contestant for contestant in contestants if contestant.name in wanted | {"direct"}]
                rounds_by_name = await _run_rounds(contestants, streams, seconds, probing, rounds, host)
            finally:
                for peer in running:
                    peer.stop()
    results = {name: _summary(measured, rounds_by_name["direct"]) for name, measured in rounds_by_name.items()}
    report = make_report(results, [contestant.name for contestant in contestants], ratios(rounds_by_name, results))
    report["machine"]["host"] = host.summary()
    report["verdicts"] = verdicts(rounds_by_name, streams)
    report["versions"] |= {peer.name: peer.version for peer in running} | missing
    return report


def _step(streams: int) -> float:
    """Return the seconds between two tokens of a stream."""
    return max(STEP, streams / MAX_TOKENS_PER_SECOND)


async def _start_engine(cluster: Cluster, streams: int) -> peers.Place:
    specs = cluster.folder / "specs.yaml"
    model = cluster.folder / "model"
    specs.write_text(SPECS.format(model=model, running=streams * 2 + 64, step=_step(streams)))
    code, _, stderr = await cluster.cli("apply", "-f", str(specs))
    assert code == 0, stderr
    (endpoint,) = await cluster.ready("a", timeout=60)
    secret = await cluster.store.get(cluster.keys.secret("a"))
    assert secret is not None
    return peers.Place(cluster.folder, endpoint.url, decode(Secret, secret.value).api_key, model)


async def _start_gateways(cluster: Cluster, place: peers.Place, against: str) -> list[Contestant]:
    engine = {"engine": peers.tree((await cluster.status("a")).pid)}
    native = partial(_generate, key=place.key)
    contestants = [Contestant("direct", partial(native, urlsplit(place.url).port or 0), engine)]
    gateways = {"infctl": (cluster.url, cluster.processes["gateway"].pid)}
    for root in (Path(checkout).resolve() for checkout in against.split(",") if checkout):
        if not any((place / "infctl_daemon").is_dir() for place in (root, root / "daemon")):
            raise FileNotFoundError(f"--against {root}: not an infctl checkout (no infctl_daemon folder)")
        command = ("env", f"PYTHONPATH={root}:{root / 'daemon'}", *gateway_command(cluster.folder))
        url, _ = await cluster.spawn_gateway(root.name, root.name, command)
        gateways[root.name] = (url, cluster.processes[root.name].pid)
    for name, (url, pid) in gateways.items():
        port = urlsplit(url).port or 0
        pids = {"proxy": [pid], **engine}
        contestants.append(Contestant(name, partial(_generate, port, headers=JOURNAL), pids))
        contestants.append(Contestant(f"{name}_completions", partial(_completion, port, headers=JOURNAL), pids))
    return contestants


def _peer(peer: peers.Peer, place: peers.Place, engine: dict[str, list[int]]) -> Contestant:
    if peer.name == "dynamo":
        return Contestant(peer.name, partial(_completion, peer.port), peer.pids)
    return Contestant(peer.name, partial(_generate, peer.port, key=place.key), peer.pids | engine)


def _generate(port: int, streams: int, seconds: float, counted: Any, key: str = "", headers: Any = None) -> Load:
    sampling = {"temperature": 0, "max_new_tokens": 2000, "ignore_eos": True}
    request_headers = {"authorization": f"Bearer {key}"} if key else headers or {}
    body = {"stream": True, "sampling_params": sampling}
    short = {"sampling_params": {**sampling, "max_new_tokens": 1}}
    return Load(port, "/generate", body, short, "input_ids", request_headers, streams, seconds, counted)


def _completion(port: int, streams: int, seconds: float, counted: Any, headers: Any = None) -> Load:
    body = {"model": "tiny", "max_tokens": 2000, "temperature": 0, "ignore_eos": True, "stream": True}
    return Load(port, "/v1/completions", body, {"max_tokens": 1}, "prompt", headers or {}, streams, seconds, counted)


async def _run_rounds(
    contestants: list[Contestant],
    streams: int,
    seconds: float,
    probing: float,
    rounds: int,
    host: steal_time.StealFilter,
) -> Rounds:
    """Run a warm-up and the measured rounds, rotating the order because later runs find a slower machine."""
    rounds_by_name: Rounds = {contestant.name: [] for contestant in contestants}
    await _run_round(contestants, streams, 0.5, 0.5, "warm-up")
    while (number := len(host.counted) + 1) <= rounds:
        if number > COMPLETION_ROUNDS:
            contestants = [
                contestant for contestant in contestants if not contestant.name.endswith(("completions", "dynamo"))
            ]
        first = number % len(contestants)
        before = steal_time.ticks()
        began = time.monotonic()
        measured = await _run_round(
            contestants[first:] + contestants[:first], streams, seconds, probing, f"{number}/{rounds}"
        )
        if host.counts(before, steal_time.ticks(), time.monotonic() - began):
            for name, figures in measured.items():
                rounds_by_name[name].append(figures)
        else:
            sys.stderr.write(f"{number}/{rounds} steal time too high; repeating the round\n")
    return rounds_by_name


async def _run_round(
    contestants: list[Contestant], streams: int, seconds: float, probing: float, label: str
) -> dict[str, dict[str, Any]]:
    step = _step(streams)
    figures = {}
    for contestant in contestants:
        load = contestant.load(streams, max(seconds, 3 * step), contestant.pids)
        figures[contestant.name] = await measure(replace(load, step=step, probing=probing))
        sys.stderr.write(f"{label} {contestant.name}: {_brief(figures[contestant.name])}\n")
    return figures


def _brief(measured: dict[str, Any]) -> str:
    cpu = ", ".join(f"{part} {spent:.1f}" for part, spent in measured["cpu_us"].items())
    return f"{measured['frames']} frames, CPU us/frame: {cpu}; TTFT {measured['ttft_p50_ms']:.1f} ms"


def _cpu(figures: dict[str, Any]) -> float:
    """Return the CPU microseconds per frame of all the router's processes."""
    return float(figures["cpu_us"].get("proxy", 0.0) + figures["cpu_us"].get("worker", 0.0))


def _differences(rounds: list[dict[str, Any]], baseline: list[dict[str, Any]], key: str) -> list[float]:
    return [a[key] - b[key] for a, b in zip(rounds, baseline, strict=False)]


def _cpu_ratios(rounds: list[dict[str, Any]], baseline: list[dict[str, Any]]) -> list[float]:
    return [_cpu(a) / _cpu(b) for a, b in zip(rounds, baseline, strict=False)]


def _summary(rounds: list[dict[str, Any]], direct: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the medians over all rounds, and the range of the router's CPU time."""
    proxy = [_cpu(figures) for figures in rounds]
    parts = {part: _median([figures["cpu_us"][part] for figures in rounds]) for part in rounds[0]["cpu_us"]}
    added = {f"added_{key}": _median(_differences(rounds, direct, key), 2) for key in ADDED}
    return {
        "cpu_per_frame_us": _median(proxy),
        "least_us": round(min(proxy), 1),
        "most_us": round(max(proxy), 1),
        **added,
        "frames_per_s": round(_median([figures["frames_per_s"] for figures in rounds])),
        "cut": sum(figures["cut"] for figures in rounds),
        "cpu_us_by_part": parts,
        "share_of_a_core": {part: _median([figures["cpu_share"][part] for figures in rounds], 2) for part in parts},
    }


def _median(values: list[float], digits: int = 1) -> float:
    return round(statistics.median(values), digits)


def _counterpart(name: str) -> str:
    """Return the infctl contestant to compare with; Dynamo serves only completions."""
    return "infctl_completions" if name.endswith(("dynamo", "completions")) else "infctl"


def ratios(rounds_by_name: Rounds, results: dict[str, dict[str, Any]]) -> dict[str, float]:
    """Divide infctl's figures by each other router's; below 1 is better."""
    ratio_by_name: dict[str, float] = {}
    for name, baseline in results.items():
        counterpart = _counterpart(name)
        if counterpart not in results or name in ("direct", counterpart):
            continue
        ratio_by_name[f"{name}.cpu_per_frame"] = _median(
            _cpu_ratios(rounds_by_name[counterpart], rounds_by_name[name]), 2
        )
        for key in ("added_ttft_p50", "added_opening_ttft_p50", "added_itl_p99"):
            if baseline[f"{key}_ms"] > 0:
                ratio_by_name[f"{name}.{key}"] = round(
                    max(0.0, results[counterpart][f"{key}_ms"]) / baseline[f"{key}_ms"], 2
                )
    return ratio_by_name


def verdicts(rounds_by_name: Rounds, streams: int) -> list[dict[str, Any]]:
    """Judge the budget (ADR 13): CPU per frame against sglang-router, and the TTFT added to a direct request."""
    infctl_rounds = rounds_by_name.get("infctl", [])
    judged = []
    if infctl_rounds and (router := rounds_by_name.get("sglang_router")):
        what = f"CPU per frame / sglang-router's, {streams:,} streams"
        judged.append(verdict.judge(what, _cpu_ratios(infctl_rounds, router), CPU_BUDGET))
    if infctl_rounds:
        judged.append(
            verdict.judge(
                "added TTFT p50, ms",
                _differences(infctl_rounds, rounds_by_name["direct"], "ttft_p50_ms"),
                TTFT_BUDGET_MS,
            )
        )
    return judged


def table(report: dict[str, Any]) -> str:
    """Format one line per router, then the verdicts. The CPU columns show whether clients and engine kept up."""
    columns = "{:22} {:>7} {:>16} {:>10} {:>12} {:>10} {:>9} {:>11} {:>11}"
    heads = ("version", "CPU us/frame", "TTFT p50", "burst TTFT", "ITL p99", "frames/s", "client CPU", "engine CPU")
    lines = [columns.format("", *heads)]
    for name, figures in report["results"].items():
        cpu = f"{figures['cpu_per_frame_us']} ({figures['least_us']:.0f}-{figures['most_us']:.0f})"
        added = [f"{figures[f'added_{key}_ms']:+.2f} ms" for key in ("ttft_p50", "opening_ttft_p50", "itl_p99")]
        shares = figures["share_of_a_core"]
        busy = [f"{shares[part]:.0%}" if part in shares else "" for part in ("client", "engine")]
        lines.append(
            columns.format(name, report["versions"].get(name, ""), cpu, *added, figures["frames_per_s"], *busy)
        )
    return "\n".join([*lines, "", *verdict.lines(report), steal_time.line(report["machine"]["host"])])


def read_option(args: list[str], name: str, otherwise: str) -> str:
    return args[args.index(name) + 1] if name in args else otherwise
