"""Measures the load on etcd and its watchers with 1,000 nodes, 20,000 running streams and ten gateways.

`python -m bench.run scale [--quick] [--json] [--nodes N] [--life SECONDS] [--only sizes|traffic|late|hour]`

`sizes` runs at a quarter, half and full size. `cpu_s` is the CPU time that one minute of cluster activity costs etcd,
the dashboard's snapshot (`view`), a gateway's routing table (`gateway`) and a node daemon (`daemon`). `late` runs in
real time and measures each watcher's latency in milliseconds; it needs a spare core. `hour` tracks the database size
over a simulated hour. `traffic` counts what all daemons' watches receive, at the same three sizes. `--life`
is the duration of a stream.
"""

import asyncio
import json
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import psutil

from bench.cluster import big_cluster, scale_hour, scale_traffic
from bench.cluster.big_cluster import Size
from bench.cluster.scale_watch import KINDS
from bench.harness.report import make_report, plain, spread
from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_server import EmbeddedEtcd, RunningEtcd
from infctl.store.keys import Keys
from infctl_daemon.engine.sim.model import write_model

STREAM_SECONDS = 60.0  # seconds per stream
STREAMS_PER_NODE = 20  # per node
TIMEOUT = 300.0
IDLE_CPU_SHARE = 0.05  # total CPU seconds per second that count as idle


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    nodes = int(read_option(args, "--nodes", "40" if quick else "1000"))
    life = float(read_option(args, "--life", str(STREAM_SECONDS)))
    only = read_option(args, "--only", "")
    results: dict[str, Any] = {}
    version = ""
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        write_model(Path(folder) / "model")
        if only in ("", "sizes"):
            for divisor in (1,) if quick else (4, 2, 1):
                size = _size(nodes // divisor)
                results[f"nodes.{size.nodes}"], version = await _measure_cpu(Path(folder), size, life)
                _print_progress(results, f"nodes.{size.nodes}")
        if only in ("", "traffic"):
            first: dict[str, Any] = {}
            for divisor in (1,) if quick else (4, 2, 1):
                async with _etcd(Path(folder) / f"etcd-traffic-{divisor}") as (running, store):
                    figures = await scale_traffic.run(running.endpoint, store, nodes // divisor)
                    version = running.version
                first = first or figures
                growth = {f"{name}_ratio": round(figures[name] / first[name], 2) for name in ("events", "bytes")}
                results[f"traffic.{nodes // divisor}"] = figures | growth
                _print_progress(results, f"traffic.{nodes // divisor}")
        if only in ("", "late"):
            results[f"late.{nodes}"], version = await _measure_latency(
                Path(folder), _size(nodes), life, 3.0 if quick else 20.0
            )
            _print_progress(results, f"late.{nodes}")
        if only in ("", "hour"):
            minutes = 3 if quick else 60
            results["hour"], version = await scale_hour.run(Path(folder) / "hour", _size(nodes), life, minutes)
    report = make_report(results, ["infctl"], _growth(results))
    report["versions"]["etcd"] = version
    return report


def _size(nodes: int) -> Size:
    return Size(nodes=nodes, streams=nodes * STREAMS_PER_NODE, gateways=max(1, nodes // 100))


def _print_progress(results: dict[str, Any], name: str) -> None:
    sys.stderr.write(f"{name}: {json.dumps(results[name])}\n")


async def _measure_cpu(folder: Path, size: Size, life: float) -> tuple[dict[str, Any], str]:
    """Measure the CPU seconds of the initial read and of one minute of changes."""
    keys = Keys()
    async with _etcd(folder / f"etcd-{size.nodes}") as (running, store):
        lease = (await store.grant(86_400.0)).id
        await scale_hour.write(store, big_cluster.everything(keys, size), lease)
        async with _watchers(running.endpoint) as (watchers, first):
            pids = {"etcd": running.pid} | {kind: process.pid for kind, process in watchers.items()}
            await _wait_idle(pids)
            await _read_updates(watchers)
            before = {name: _cpu(pid) for name, pid in pids.items()}
            minute = scale_hour.minute_of(keys, size, life, 1, count(size.streams))
            puts = await scale_hour.write(store, minute, lease)
            await _wait_idle(pids)
            after = {name: _cpu(pid) for name, pid in pids.items()}
            updates = await _read_updates(watchers)
    return {
        "streams": size.streams,
        "gateways": size.gateways,
        "puts": puts,
        "cpu_s": {name: round(after[name] - before[name], 2) for name in pids},
        "heard_mb": {kind: round(report["bytes"] / 1e6, 2) for kind, report in updates.items()},
        "first_cpu_s": {kind: report["first_cpu_s"] for kind, report in first.items()},
    }, running.version


async def _measure_latency(folder: Path, size: Size, life: float, seconds: float) -> tuple[dict[str, Any], str]:
    arguments = ["--life", str(life), "--nodes", str(size.nodes), "--streams", str(size.streams)]
    arguments += ["--gateways", str(size.gateways), "--tokenizer", str(folder / "model" / "tokenizer.json")]
    async with _etcd(folder / "etcd-late") as (running, store):
        cluster = await _spawn("bench.cluster.scale_cluster", "--endpoint", running.endpoint, *arguments)
        try:
            await _read_line(cluster)
            async with _watchers(running.endpoint) as (watchers, _):
                await asyncio.sleep(2.0)
                await _read_updates(watchers)
                revision = (await store.status()).revision
                await asyncio.sleep(seconds)
                updates = await _read_updates(watchers)
                transactions = (await store.status()).revision - revision
        finally:
            await _kill(cluster)
    figures: dict[str, Any] = {kind: spread(report["late_ms"]) for kind, report in updates.items()}
    return {**figures, "transactions_per_s": round(transactions / seconds, 1)}, running.version


@asynccontextmanager
async def _etcd(folder: Path) -> AsyncIterator[tuple[RunningEtcd, EtcdStore]]:
    etcd = EmbeddedEtcd(folder, unsafe_no_fsync=True)
    running = await etcd.start()
    store = EtcdStore([running.endpoint])
    try:
        yield running, store
    finally:
        await store.close()
        await etcd.stop()


@asynccontextmanager
async def _watchers(endpoint: str) -> AsyncIterator[tuple[dict[str, asyncio.subprocess.Process], dict[str, Any]]]:
    """Start one watcher of each kind; yield them and the cost of their initial read."""
    processes: dict[str, asyncio.subprocess.Process] = {}
    try:
        first = {}
        for kind in KINDS:
            processes[kind] = await _spawn("bench.cluster.scale_watch", kind, endpoint)
            first[kind] = json.loads(await _read_line(processes[kind]))
        yield processes, first
    finally:
        for process in processes.values():
            await _kill(process)


async def _wait_idle(pids: dict[str, int]) -> None:
    """Wait until all the processes are idle."""
    idle = 0
    before = 0.0
    async with asyncio.timeout(TIMEOUT):
        while idle < 3:
            await asyncio.sleep(1.0)
            now = sum(map(_cpu, pids.values()))
            idle = idle + 1 if now - before <= IDLE_CPU_SHARE else 0
            before = now


async def _spawn(module: str, *arguments: str) -> asyncio.subprocess.Process:
    command = (sys.executable, "-m", module, *arguments)
    pipe = subprocess.PIPE
    return await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, limit=2**26)


async def _kill(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.kill()
    await process.wait()


async def _read_line(process: asyncio.subprocess.Process) -> bytes:
    """Read one line. Raises TimeoutError, or RuntimeError if the process has exited."""
    assert process.stdout is not None
    async with asyncio.timeout(TIMEOUT):
        line = await process.stdout.readline()
    if not line:
        raise RuntimeError("a benchmark process exited; see its error above")
    return line


async def _read_updates(processes: dict[str, asyncio.subprocess.Process]) -> dict[str, Any]:
    """Return what each watcher received since the previous call."""
    for kind in KINDS:
        stdin = processes[kind].stdin
        assert stdin is not None
        stdin.write(b"\n")
    return {kind: json.loads(await _read_line(processes[kind])) for kind in KINDS}


def _cpu(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def _growth(results: dict[str, Any]) -> dict[str, float]:
    """Divide each size's CPU time by the smallest size's. Linear scaling gives 2 and 4."""
    sizes = {int(name.split(".")[1]): figures for name, figures in results.items() if name.startswith("nodes.")}
    if len(sizes) < 2:
        return {}
    smallest = min(sizes)
    ratios = {}
    for nodes, measured in sizes.items():
        if nodes == smallest:
            continue
        for name, cpu in measured["cpu_s"].items():
            if sizes[smallest]["cpu_s"][name] > 0.1:  # less is noise
                ratios[f"{name}.cpu.{nodes}_by_{smallest}"] = round(cpu / sizes[smallest]["cpu_s"][name], 2)
    return ratios


def table(report: dict[str, Any]) -> str:
    """Format the report, with a chart of the database size."""
    text = []
    if points := report["results"].get("hour", {}).pop("curve", None):
        text = ["", "etcd database size", *scale_hour.draw_chart(points)]
    return "\n".join([plain(report), *text])


def read_option(args: list[str], name: str, otherwise: str) -> str:
    return args[args.index(name) + 1] if name in args else otherwise
