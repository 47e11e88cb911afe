"""Measures what clients see when a worker is killed or frozen under load.

`python -m bench.run recovery [--only ranks|beside|crowd] [--sglang]`

`ranks` kills or freezes one rank of the group that has all streams; the other group is idle. `--sglang` runs it on the
real engine. A separate client process counts lost and repeated tokens against an uninterrupted run. `gap_ms` is the
pause at the migration. `longest_pause_ms` covers the whole stream, since the new engine may pause it again while it
prefills the others.

`beside` compares the gap with Dynamo's. In `crowd`, 1,000 streams lose their worker at once.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import tempfile
import time
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any

import psutil

from bench.harness.report import make_report, plain, spread
from bench.recovery import mass as recovery_mass
from bench.recovery import vs_dynamo as recovery_vs_dynamo
from bench.recovery.curve import drawn
from infctl.adapters.etcd import EtcdStore
from infctl.client.local.cluster import ClusterAddresses, LocalCluster
from infctl.client.local.plan import MODEL, Engine, Layout
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records import EventRecord, FaultNotice, GroupStatus


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    only = args[args.index("--only") + 1] if "--only" in args else ""
    results: dict[str, Any] = {}
    ratios: dict[str, float] = {}
    versions: dict[str, str] = {}
    if only in ("", "ranks"):
        results |= await ranks(args, quick=quick)
    if only in ("", "beside"):
        found, ratios, versions = await recovery_vs_dynamo.run(quick=quick)
        results |= found
    if only in ("", "crowd"):
        results |= await recovery_mass.run(100 if quick else 1000)
    report = make_report(
        results, ["infctl", *(name for name, told in versions.items() if "absent" not in told)], ratios
    )
    report["versions"] |= versions
    return report


def table(report: dict[str, Any]) -> str:
    """Format the report, with a chart of each recovery curve."""
    text = []
    for name, found in report["results"].items():
        if points := found.pop("curve", None):
            text += ["", name, *drawn(points)]
    return "\n".join([plain(report), *text])


async def ranks(args: list[str], *, quick: bool) -> dict[str, Any]:
    engine = Engine.SGLANG if "--sglang" in args else Engine.SIM
    streams = 1 if engine is Engine.SGLANG else (20 if quick else 100)
    results: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        cluster = LocalCluster(Layout(Path(folder)), lambda line: None)
        try:
            running = await cluster.start(engine, streams=streams)
            for fault, number in (("kill-rank", signal.SIGKILL), ("freeze-rank", signal.SIGSTOP)):
                for round_ in range(1 if quick else 3):
                    await settled(running)
                    key = f"{engine.value}.{fault}.{round_}"
                    results[key] = await one(running, streams, number, tokens=200 if engine is Engine.SGLANG else 120)
                    sys.stderr.write(f"{key}: {json.dumps(results[key])}\n")
        finally:
            await cluster.stop()
    return results


async def settled(running: ClusterAddresses) -> None:
    """Wait until both groups are routable again, plus one second."""
    import urllib.request

    deadline = time.monotonic() + 240
    while time.monotonic() < deadline:
        with urllib.request.urlopen(f"{running.admin}/v1/status", timeout=5) as answer:  # noqa: ASYNC210
            if len(json.load(answer)["routable"]) == 2:
                await asyncio.sleep(1.0)
                return
        await asyncio.sleep(0.3)
    raise TimeoutError("the groups did not become routable within 240 s")


async def load(
    running: ClusterAddresses, streams: int, tokens: int, group: str, at: list[int]
) -> asyncio.subprocess.Process:
    command = [sys.executable, "-m", "bench.harness.load", "--url", running.gateway, "--model", MODEL]
    command += ["--streams", str(streams), "--tokens", str(tokens), "--group", group]
    if at:
        command += ["--at", *map(str, at)]
    return await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, limit=2**26)


async def one(running: ClusterAddresses, streams: int, number: signal.Signals, tokens: int) -> dict[str, Any]:
    keys = Keys()
    store = EtcdStore([running.endpoint])
    try:
        status = await store.get(keys.group_status("a"))
        assert status is not None
        pid = decode(GroupStatus, status.value).pid
        rank = next(p for p in psutil.Process(pid).children(recursive=True) if "scheduler_TP1" in " ".join(p.cmdline()))
        client = await load(running, streams, tokens, "a", [tokens // 3])
        assert client.stdout is not None
        await asyncio.wait_for(client.stdout.readline(), 60)
        fault_at, fault_ms = time.monotonic(), time.time() * 1000.0
        os.kill(rank.pid, number)
        got = json.loads(await asyncio.wait_for(client.stdout.readline(), 120))
        await client.wait()
        second = await load(running, streams, tokens, "b", [])
        assert second.stdout is not None
        truth = json.loads(await asyncio.wait_for(second.stdout.readline(), 120))
        await second.wait()
        await asyncio.sleep(1.0)
        events = [decode(EventRecord, kv.value) for kv in (await store.range(keys.events)).kvs]
        faults = [decode(FaultNotice, kv.value) for kv in (await store.range(keys.faults)).kvs]
    finally:
        await store.close()
    return judge(got, truth, events, faults, fault_at, fault_ms)


def judge(
    got: dict[str, Any],
    truth: dict[str, Any],
    events: list[EventRecord],
    faults: list[FaultNotice],
    fault_at: float,
    fault_ms: float,
) -> dict[str, Any]:
    mine = {s["id"] for s in got["streams"]}
    moved = {
        e.fields["stream"]: e.fields for e in events if e.kind == "stream.migrating" and e.fields["stream"] in mine
    }
    back = {e.fields["stream"]: e.fields for e in events if e.kind == "stream.resumed" and e.fields["stream"] in mine}
    gaps = []
    nets = []
    prefills = []
    detects = []
    pauses = []
    lost = repeated = wrong = unfinished = 0
    for stream, other in zip(got["streams"], truth["streams"], strict=True):
        lost += max(0, len(other["ids"]) - len(stream["ids"]))
        repeated += max(0, len(stream["ids"]) - len(other["ids"]))
        wrong += stream["ids"] != other["ids"] or bool(stream["faults"])
        unfinished += not stream["done"]
        times = stream["times"]
        steps = sorted(b - a for a, b in pairwise(times))
        sid = stream["id"]
        if sid not in back or sid not in moved:
            continue
        # `seam` is the first frame of the new attempt
        upto = list(accumulate(stream["counts"]))
        seam = next(i for i, count in enumerate(upto) if count > moved[sid]["committed"])
        gap = (times[seam] - times[seam - 1] - steps[len(steps) // 2]) * 1000.0
        pauses.append((max(b - a for a, b in pairwise(times)) - steps[len(steps) // 2]) * 1000.0)
        gaps.append(gap)
        prefills.append(back[sid]["prefill_ms"])
        nets.append(gap - back[sid]["prefill_ms"])
        detects.append(moved[sid]["at_ms"] - fault_ms)
    notice = min((f.at_ms - fault_ms for f in faults if f.at_ms > fault_ms - 50), default=float("nan"))
    return {
        "streams": len(got["streams"]),
        "migrated": len(back),
        "lost": lost,
        "repeated": repeated,
        "not_equal": wrong,
        "unfinished": unfinished,
        "gap_ms": spread(gaps),
        "net_gap_ms": spread(nets),
        "prefill_ms": spread(prefills),
        "longest_pause_ms": spread(pauses),
        "detect_ms": spread(detects),
        "notice_ms": round(notice, 1),
    }
