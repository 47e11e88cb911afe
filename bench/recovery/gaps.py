"""Measures what clients see when a worker is killed or frozen under load.

`python -m bench.run recovery [--only ranks|beside|crowd] [--sglang]`

`ranks` kills or freezes one rank of the group that has all streams; the other group is idle. `--sglang` runs it on the
real engine. A separate client process counts lost and repeated tokens against an uninterrupted run. `gap_ms` is the
pause at the migration. `longest_pause_ms` covers the whole stream, since the new engine may pause it again while it
prefills the others.

`beside` compares the gap with Dynamo's. In `crowd`, 1,000 streams lose their worker at once.
"""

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
from bench.recovery import mass, vs_dynamo
from bench.recovery.curve import draw_chart
from infctl.adapters.etcd import EtcdStore
from infctl.client.local.cluster import ClusterAddresses, LocalCluster
from infctl.client.local.plan import MODEL, Engine, Layout
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord, FaultNotice, GroupStatus


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    only = args[args.index("--only") + 1] if "--only" in args else ""
    results: dict[str, Any] = {}
    ratios: dict[str, float] = {}
    versions: dict[str, str] = {}
    if only in ("", "ranks"):
        results |= await ranks(args, quick=quick)
    if only in ("", "beside"):
        figures, ratios, versions = await vs_dynamo.run(quick=quick)
        results |= figures
    if only in ("", "crowd"):
        results |= await mass.run(100 if quick else 1000)
    report = make_report(
        results, ["infctl", *(name for name, version in versions.items() if "absent" not in version)], ratios
    )
    report["versions"] |= versions
    return report


def table(report: dict[str, Any]) -> str:
    """Format the report, with a chart of each recovery curve."""
    text = []
    for name, figures in report["results"].items():
        if points := figures.pop("curve", None):
            text += ["", name, *draw_chart(points)]
    return "\n".join([plain(report), *text])


async def ranks(args: list[str], *, quick: bool) -> dict[str, Any]:
    engine = Engine.SGLANG if "--sglang" in args else Engine.SIM
    streams = 1 if engine is Engine.SGLANG else (20 if quick else 100)
    results: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        cluster = LocalCluster(Layout(Path(folder)), lambda line: None)
        try:
            running = await cluster.start(engine, streams=streams)
            for fault, signum in (("kill-rank", signal.SIGKILL), ("freeze-rank", signal.SIGSTOP)):
                for round_ in range(1 if quick else 3):
                    await wait_routable(running)
                    key = f"{engine.value}.{fault}.{round_}"
                    results[key] = await measure_fault(
                        running, streams, signum, tokens=200 if engine is Engine.SGLANG else 120
                    )
                    sys.stderr.write(f"{key}: {json.dumps(results[key])}\n")
        finally:
            await cluster.stop()
    return results


async def wait_routable(running: ClusterAddresses) -> None:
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


async def start_clients(
    running: ClusterAddresses, streams: int, tokens: int, group: str, at: list[int]
) -> asyncio.subprocess.Process:
    command = [sys.executable, "-m", "bench.harness.load", "--url", running.gateway, "--model", MODEL]
    command += ["--streams", str(streams), "--tokens", str(tokens), "--group", group]
    if at:
        command += ["--at", *map(str, at)]
    return await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, limit=2**26)


async def measure_fault(running: ClusterAddresses, streams: int, signum: signal.Signals, tokens: int) -> dict[str, Any]:
    keys = Keys()
    store = EtcdStore([running.endpoint])
    try:
        status = await store.get(keys.group_status("a"))
        assert status is not None
        pid = decode(GroupStatus, status.value).pid
        rank = next(p for p in psutil.Process(pid).children(recursive=True) if "scheduler_TP1" in " ".join(p.cmdline()))
        client = await start_clients(running, streams, tokens, "a", [tokens // 3])
        assert client.stdout is not None
        await asyncio.wait_for(client.stdout.readline(), 60)
        fault_at = time.monotonic()
        fault_ms = time.time() * 1000.0
        os.kill(rank.pid, signum)
        faulted = json.loads(await asyncio.wait_for(client.stdout.readline(), 120))
        await client.wait()
        second = await start_clients(running, streams, tokens, "b", [])
        assert second.stdout is not None
        reference = json.loads(await asyncio.wait_for(second.stdout.readline(), 120))
        await second.wait()
        await asyncio.sleep(1.0)
        events = [decode(EventRecord, kv.value) for kv in (await store.range(keys.events)).kvs]
        faults = [decode(FaultNotice, kv.value) for kv in (await store.range(keys.faults)).kvs]
    finally:
        await store.close()
    return judge(faulted, reference, events, faults, fault_at, fault_ms)


def judge(
    faulted: dict[str, Any],
    reference: dict[str, Any],
    events: list[EventRecord],
    faults: list[FaultNotice],
    fault_at: float,
    fault_ms: float,
) -> dict[str, Any]:
    stream_ids = {s["id"] for s in faulted["streams"]}
    migrated = {
        event.fields["stream"]: event.fields
        for event in events
        if event.kind == "stream.migrating" and event.fields["stream"] in stream_ids
    }
    resumed = {
        event.fields["stream"]: event.fields
        for event in events
        if event.kind == "stream.resumed" and event.fields["stream"] in stream_ids
    }
    gaps = []
    nets = []
    prefills = []
    detects = []
    pauses = []
    lost = repeated = wrong = unfinished = 0
    for stream, expected in zip(faulted["streams"], reference["streams"], strict=True):
        lost += max(0, len(expected["ids"]) - len(stream["ids"]))
        repeated += max(0, len(stream["ids"]) - len(expected["ids"]))
        wrong += stream["ids"] != expected["ids"] or bool(stream["faults"])
        unfinished += not stream["done"]
        times = stream["times"]
        steps = sorted(b - a for a, b in pairwise(times))
        sid = stream["id"]
        if sid not in resumed or sid not in migrated:
            continue
        # `seam` is the first frame of the new attempt
        upto = list(accumulate(stream["counts"]))
        seam = next(i for i, count in enumerate(upto) if count > migrated[sid]["committed"])
        gap = (times[seam] - times[seam - 1] - steps[len(steps) // 2]) * 1000.0
        pauses.append((max(b - a for a, b in pairwise(times)) - steps[len(steps) // 2]) * 1000.0)
        gaps.append(gap)
        prefills.append(resumed[sid]["prefill_ms"])
        nets.append(gap - resumed[sid]["prefill_ms"])
        detects.append(migrated[sid]["at_ms"] - fault_ms)
    notice = min((f.at_ms - fault_ms for f in faults if f.at_ms > fault_ms - 50), default=float("nan"))
    return {
        "streams": len(faulted["streams"]),
        "migrated": len(resumed),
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
