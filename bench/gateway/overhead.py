"""Compares the gateway's CPU per frame and added latency with those of other routers (see `make peers`).

`python -m bench.run gateway [--quick] [--json] [--streams N] [--turns N] [--seconds S] [--probing S]
                             [--only NAME,NAME] [--against CHECKOUT,CHECKOUT]`

All routers except Dynamo use one simulated engine; `direct` connects to it without a router. A shared machine's speed
can change by a third between rounds, so the routers run in rotating order, are compared within each round, and the
median counts. Added latency is a router's minus that of `direct` in the same round.

`--turns` is the number of rounds. Each streams for `--seconds` and then probes TTFT for `--probing` seconds.
`--against` adds gateways from other checkouts of this repository, named after their folders.
"""

from __future__ import annotations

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
from infctl.store.records import Secret
from tests.support.clusters.cluster import Cluster

STEP = 0.01  # seconds per token, raised if all streams together would exceed MOST tokens per second
MOST = 10000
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
TURNS = 15
APART = 5  # rounds for the completions contestants, which the budget does not cover
REPEAT_BUDGET = 20.0  # seconds per requested round for repeating disturbed ones
CPU_BUDGET = 1.3
TTFT_BUDGET_MS = 2.0
ADDED = ("ttft_p50_ms", "ttft_read_p50_ms", "opening_ttft_p50_ms", "itl_p99_ms")

Turns = dict[str, list[dict[str, Any]]]  # by contestant


@dataclass
class Contestant:
    """A router under test. `load` takes streams, seconds and pids; `pids` are grouped by component."""

    name: str
    load: partial[Load]
    pids: dict[str, list[int]]


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    streams = int(_given(args, "--streams", "20" if quick else "100"))
    seconds, probing = (float(_given(args, name, "0.5" if quick else "2")) for name in ("--seconds", "--probing"))
    turns = int(_given(args, "--turns", "1" if quick else str(TURNS)))
    host = steal_time.StealFilter(0.0 if quick else turns * REPEAT_BUDGET)
    running: list[peers.Peer] = []
    missing: dict[str, str] = {}
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        async with tolerant_cluster(Path(folder)) as cluster:
            place = await _engine(cluster, streams)
            contestants = await _ours(cluster, place, _given(args, "--against", ""))
            wanted = set(_given(args, "--only", "").split(",")) - {""}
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
                    contestants = [one for one in contestants if one.name in wanted | {"direct"}]
                turned = await _turns(contestants, streams, seconds, probing, turns, host)
            finally:
                for peer in running:
                    peer.stop()
    results = {name: _summary(of, turned["direct"]) for name, of in turned.items()}
    report = make_report(results, [one.name for one in contestants], ratios(turned, results))
    report["machine"]["host"] = host.summary()
    report["verdicts"] = verdicts(turned, streams)
    report["versions"] |= {peer.name: peer.version for peer in running} | missing
    return report


def _step(streams: int) -> float:
    """Return the seconds between two tokens of a stream."""
    return max(STEP, streams / MOST)


async def _engine(cluster: Cluster, streams: int) -> peers.Place:
    specs = cluster.folder / "specs.yaml"
    model = cluster.folder / "model"
    specs.write_text(SPECS.format(model=model, running=streams * 2 + 64, step=_step(streams)))
    code, _, why = await cluster.cli("apply", "-f", str(specs))
    assert code == 0, why
    (endpoint,) = await cluster.ready("a", timeout=60)
    secret = await cluster.store.get(cluster.keys.secret("a"))
    assert secret is not None
    return peers.Place(cluster.folder, endpoint.url, decode(Secret, secret.value).api_key, model)


async def _ours(cluster: Cluster, place: peers.Place, against: str) -> list[Contestant]:
    engine = {"engine": peers.tree((await cluster.status("a")).pid)}
    native = partial(_generate, key=place.key)
    found = [Contestant("direct", partial(native, urlsplit(place.url).port or 0), engine)]
    gateways = {"infctl": (cluster.url, cluster.processes["gateway"].pid)}
    for root in (Path(one).resolve() for one in against.split(",") if one):
        if not any((place / "infctl_daemon").is_dir() for place in (root, root / "daemon")):
            raise FileNotFoundError(f"--against {root}: not an infctl checkout (no infctl_daemon folder)")
        command = ("env", f"PYTHONPATH={root}:{root / 'daemon'}", *gateway_command(cluster.folder))
        url, _ = await cluster.spawn_gateway(root.name, root.name, command)
        gateways[root.name] = (url, cluster.processes[root.name].pid)
    for name, (url, pid) in gateways.items():
        port = urlsplit(url).port or 0
        pids = {"proxy": [pid], **engine}
        found.append(Contestant(name, partial(_generate, port, headers=JOURNAL), pids))
        found.append(Contestant(f"{name}_completions", partial(_completion, port, headers=JOURNAL), pids))
    return found


def _peer(peer: peers.Peer, place: peers.Place, engine: dict[str, list[int]]) -> Contestant:
    if peer.name == "dynamo":
        return Contestant(peer.name, partial(_completion, peer.port), peer.pids)
    return Contestant(peer.name, partial(_generate, peer.port, key=place.key), peer.pids | engine)


def _generate(port: int, streams: int, seconds: float, counted: Any, key: str = "", headers: Any = None) -> Load:
    sampling = {"temperature": 0, "max_new_tokens": 2000, "ignore_eos": True}
    given = {"authorization": f"Bearer {key}"} if key else headers or {}
    body = {"stream": True, "sampling_params": sampling}
    short = {"sampling_params": {**sampling, "max_new_tokens": 1}}
    return Load(port, "/generate", body, short, "input_ids", given, streams, seconds, counted)


def _completion(port: int, streams: int, seconds: float, counted: Any, headers: Any = None) -> Load:
    body = {"model": "tiny", "max_tokens": 2000, "temperature": 0, "ignore_eos": True, "stream": True}
    return Load(port, "/v1/completions", body, {"max_tokens": 1}, "prompt", headers or {}, streams, seconds, counted)


async def _turns(
    contestants: list[Contestant],
    streams: int,
    seconds: float,
    probing: float,
    turns: int,
    host: steal_time.StealFilter,
) -> Turns:
    """Run a warm-up and the measured rounds, rotating the order because later runs find a slower machine."""
    found: Turns = {one.name: [] for one in contestants}
    await _turn(contestants, streams, 0.5, 0.5, "warm-up")
    while (turn := len(host.counted) + 1) <= turns:
        if turn > APART:
            contestants = [one for one in contestants if not one.name.endswith(("completions", "dynamo"))]
        first = turn % len(contestants)
        before = steal_time.ticks()
        began = time.monotonic()
        measured = await _turn(contestants[first:] + contestants[:first], streams, seconds, probing, f"{turn}/{turns}")
        if host.counts(before, steal_time.ticks(), time.monotonic() - began):
            for name, one in measured.items():
                found[name].append(one)
        else:
            sys.stderr.write(f"{turn}/{turns} steal time too high; repeating the round\n")
    return found


async def _turn(
    contestants: list[Contestant], streams: int, seconds: float, probing: float, label: str
) -> dict[str, dict[str, Any]]:
    step = _step(streams)
    found = {}
    for one in contestants:
        load = one.load(streams, max(seconds, 3 * step), one.pids)
        found[one.name] = await measure(replace(load, step=step, probing=probing))
        sys.stderr.write(f"{label} {one.name}: {_brief(found[one.name])}\n")
    return found


def _brief(measured: dict[str, Any]) -> str:
    cpu = ", ".join(f"{part} {spent:.1f}" for part, spent in measured["cpu_us"].items())
    return f"{measured['frames']} frames, CPU us/frame: {cpu}; TTFT {measured['ttft_p50_ms']:.1f} ms"


def _cpu(turn: dict[str, Any]) -> float:
    """Return the CPU microseconds per frame of all the router's processes."""
    return float(turn["cpu_us"].get("proxy", 0.0) + turn["cpu_us"].get("worker", 0.0))


def _less(ours: list[dict[str, Any]], theirs: list[dict[str, Any]], key: str) -> list[float]:
    return [a[key] - b[key] for a, b in zip(ours, theirs, strict=False)]


def _cpu_by(ours: list[dict[str, Any]], theirs: list[dict[str, Any]]) -> list[float]:
    return [_cpu(a) / _cpu(b) for a, b in zip(ours, theirs, strict=False)]


def _summary(turns: list[dict[str, Any]], direct: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the medians over all rounds, and the range of the router's CPU time."""
    proxy = [_cpu(turn) for turn in turns]
    parts = {part: _median([turn["cpu_us"][part] for turn in turns]) for part in turns[0]["cpu_us"]}
    added = {f"added_{key}": _median(_less(turns, direct, key), 2) for key in ADDED}
    return {
        "cpu_per_frame_us": _median(proxy),
        "least_us": round(min(proxy), 1),
        "most_us": round(max(proxy), 1),
        **added,
        "frames_per_s": round(_median([turn["frames_per_s"] for turn in turns])),
        "cut": sum(turn["cut"] for turn in turns),
        "cpu_us_by_part": parts,
        "share_of_a_core": {part: _median([turn["cpu_share"][part] for turn in turns], 2) for part in parts},
    }


def _median(values: list[float], digits: int = 1) -> float:
    return round(statistics.median(values), digits)


def _like(name: str) -> str:
    """Return the infctl contestant to compare with; Dynamo serves only completions."""
    return "infctl_completions" if name.endswith(("dynamo", "completions")) else "infctl"


def ratios(turned: Turns, results: dict[str, dict[str, Any]]) -> dict[str, float]:
    """Divide infctl's figures by each other router's; below 1 is better."""
    found: dict[str, float] = {}
    for name, theirs in results.items():
        ours = _like(name)
        if ours not in results or name in ("direct", ours):
            continue
        found[f"{name}.cpu_per_frame"] = _median(_cpu_by(turned[ours], turned[name]), 2)
        for key in ("added_ttft_p50", "added_opening_ttft_p50", "added_itl_p99"):
            if theirs[f"{key}_ms"] > 0:
                found[f"{name}.{key}"] = round(max(0.0, results[ours][f"{key}_ms"]) / theirs[f"{key}_ms"], 2)
    return found


def verdicts(turned: Turns, streams: int) -> list[dict[str, Any]]:
    """Judge the budget (ADR 13): CPU per frame against sglang-router, and the TTFT added to a direct request."""
    ours = turned.get("infctl", [])
    found = []
    if ours and (router := turned.get("sglang_router")):
        what = f"CPU per frame / sglang-router's, {streams:,} streams"
        found.append(verdict.judge(what, _cpu_by(ours, router), CPU_BUDGET))
    if ours:
        found.append(verdict.judge("added TTFT p50, ms", _less(ours, turned["direct"], "ttft_p50_ms"), TTFT_BUDGET_MS))
    return found


def table(report: dict[str, Any]) -> str:
    """Format one line per router, then the verdicts. The CPU columns show whether clients and engine kept up."""
    columns = "{:22} {:>7} {:>16} {:>10} {:>12} {:>10} {:>9} {:>11} {:>11}"
    heads = ("version", "CPU us/frame", "TTFT p50", "burst TTFT", "ITL p99", "frames/s", "client CPU", "engine CPU")
    lines = [columns.format("", *heads)]
    for name, found in report["results"].items():
        cpu = f"{found['cpu_per_frame_us']} ({found['least_us']:.0f}-{found['most_us']:.0f})"
        added = [f"{found[f'added_{key}_ms']:+.2f} ms" for key in ("ttft_p50", "opening_ttft_p50", "itl_p99")]
        shares = found["share_of_a_core"]
        busy = [f"{shares[part]:.0%}" if part in shares else "" for part in ("client", "engine")]
        lines.append(columns.format(name, report["versions"].get(name, ""), cpu, *added, found["frames_per_s"], *busy))
    return "\n".join([*lines, "", *verdict.lines(report), steal_time.line(report["machine"]["host"])])


def _given(args: list[str], name: str, otherwise: str) -> str:
    return args[args.index(name) + 1] if name in args else otherwise
