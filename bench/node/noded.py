"""Measures the node daemon: detection of dead ranks, idle cost, and the effect of killing the daemon.

It runs eight groups of eight simulated ranks, one daemon with default settings and one gateway. Each result includes
any target (`asked`) and the load average; missing a target does not fail the run.

`cpu_percent` covers all threads of the daemon, but not etcd or the engines; it is higher on a busy machine, where
caches are cold. `detect_ms` is the time from the kill until the daemon sends the fault notice, and `committed_ms` until
a watch shows it.
"""

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from bench.harness.report import make_report, spread
from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_server import EmbeddedEtcd
from infctl.adapters.free_port import free_ports
from infctl.client.local.cluster import program
from infctl.ports.store import Events
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, FaultNotice, Generation, GroupSpec, PoolSpec, Restart

MODEL = "m"
GROUPS = 8
RANKS = 8
STREAMS = 200
TOKENS = 160
TARGETS: dict[str, dict[str, Any]] = {  # targets for a full run
    "idle": {"rss_mb": "<= 80"},
    "started-at-once": {"missed": 0},
    "daemon-killed": {"streams": STREAMS, "broken": 0},
}


@dataclass
class Host:
    """etcd, one daemon and one gateway. `faults` maps a launch to its notice and arrival time in epoch ms."""

    root: Path
    endpoint: str
    store: EtcdStore
    listen: int
    admin: int
    groups: int
    keys: Keys = field(default_factory=Keys)
    faults: dict[str, tuple[FaultNotice, float]] = field(default_factory=dict)
    processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    updated: asyncio.Event = field(default_factory=asyncio.Event)

    def spawn(self, name: str, argv: list[str]) -> None:
        with open(self.root / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                [*argv, "--endpoints", self.endpoint], stdout=log, stderr=log, start_new_session=True
            )

    def start_daemon(self) -> None:
        argv = [*program("infctl-noded", "infctl_daemon.node.main"), "--node", "n1"]
        self.spawn("noded", [*argv, "--state-dir", str(self.root / "node"), "--run-dir", str(self.root / "run")])

    def start_gateway(self) -> None:
        argv = [*program("infctl-gateway", "infctl_daemon.gateway.main"), "--name", "gw"]
        argv += ["--listen", f"127.0.0.1:{self.listen}", "--admin", f"127.0.0.1:{self.admin}"]
        self.spawn("gateway", [*argv, "--state-dir", str(self.root / "gateway")])

    def kill_daemon(self) -> None:
        self.processes["noded"].kill()
        self.processes["noded"].wait(10)

    async def endpoints(self) -> dict[str, EndpointRecord]:
        endpoints = [decode(EndpointRecord, kv.value) for kv in (await self.store.range(self.keys.endpoints)).kvs]
        return {e.group: e for e in endpoints}

    async def ready(self, old: str = "") -> dict[str, EndpointRecord]:
        """Wait until every group has an endpoint from a launch other than `old`."""
        deadline = time.monotonic() + 240
        while time.monotonic() < deadline:
            endpoints = await self.endpoints()
            if len(endpoints) == self.groups and all(e.launch != old for e in endpoints.values()):
                return endpoints
            await asyncio.sleep(0.2)
        raise TimeoutError(f"{len(endpoints)} of {self.groups} groups are ready")

    async def registered(self) -> dict[str, str]:
        """Return the newest launch of each group."""
        launches = {}
        for group in (f"g{number}" for number in range(self.groups)):
            if (kv := await self.store.get(self.keys.group_generation(group))) is not None:
                launches[group] = decode(Generation, kv.value).launch
        return launches

    async def notice(self, launch: str) -> tuple[FaultNotice, float]:
        async with asyncio.timeout(30):
            while launch not in self.faults:
                self.updated.clear()
                await self.updated.wait()
        return self.faults[launch]

    async def watch_faults(self, revision: int) -> None:
        async with aclosing(self.store.watch(self.keys.faults, start_revision=revision + 1)) as items:
            async for item in items:
                if isinstance(item, Events):
                    arrived_ms = time.time() * 1000.0
                    for event in item.events:
                        if event.value is not None:
                            notice = decode(FaultNotice, event.value)
                            self.faults[notice.launch] = (notice, arrived_ms)
                    self.updated.set()

    def ranks(self, launch: str) -> list[psutil.Process]:
        return self.all_ranks().get(launch, [])

    def all_ranks(self) -> dict[str, list[psutil.Process]]:
        """Return all rank processes on this machine, by launch."""
        by_launch: dict[str, list[psutil.Process]] = {}
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if "scheduler_TP" in " ".join(process.cmdline()):
                    by_launch.setdefault(process.environ().get("INFCTL_LAUNCH", ""), []).append(process)
        return by_launch


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    groups, kills = (2, 3) if quick else (GROUPS, 40)
    results: dict[str, Any] = {}
    async with running_host(groups) as host:
        for key, work in (
            ("idle", idle(host, 3.0 if quick else 90.0)),
            ("killed-rank", killed_ranks(host, kills)),
            ("started-at-once", started_at_once(host, 1 if quick else 5)),
            ("daemon-killed", daemon_killed(host, 40 if quick else STREAMS)),
            ("rank-died-meanwhile", died_meanwhile(host, 1 if quick else 5)),
        ):
            results[key] = {**await work, "asked": TARGETS.get(key, {}), "load_1m": round(os.getloadavg()[0], 1)}
            sys.stderr.write(f"{key}: {json.dumps(results[key])}\n")
    return make_report(results, ["infctl"])


@asynccontextmanager
async def running_host(groups: int) -> AsyncIterator[Host]:
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        root = Path(folder)
        etcd = EmbeddedEtcd(root / "etcd")
        running = await etcd.start()
        store = EtcdStore([running.endpoint])
        listen, admin = free_ports(2)
        host = Host(root, running.endpoint, store, listen, admin, groups)
        tasks: list[asyncio.Task[None]] = []
        try:
            await apply(host)
            tasks.append(asyncio.create_task(host.watch_faults((await store.range(host.keys.faults)).revision)))
            host.start_daemon()
            host.start_gateway()
            await host.ready()
            yield host
        finally:
            for task in tasks:
                task.cancel()
            await store.close()
            stop_host(host)
            await etcd.stop()


def stop_host(host: Host) -> None:
    """Restart the daemon with --stop-groups-on-exit, then stop everything."""
    if (daemon := host.processes.get("noded")) is not None:
        daemon.kill()
        daemon.wait(10)
        argv = [*program("infctl-noded", "infctl_daemon.node.main"), "--node", "n1", "--stop-groups-on-exit"]
        log = host.root / "noded.log"
        begun = log.stat().st_size
        host.spawn("noded", [*argv, "--state-dir", str(host.root / "node"), "--run-dir", str(host.root / "run")])
        deadline = time.monotonic() + 60
        # a signal before the daemon installs its handlers would leave the engines running
        while b'"starting"' not in log.read_bytes()[begun:] and time.monotonic() < deadline:
            time.sleep(0.1)
        time.sleep(3.0)
    for process in host.processes.values():
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.terminate()
            process.wait(60)


async def apply(host: Host) -> None:
    model = host.root / "model"
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "infctl_daemon.engine.sim.model", str(model), stdout=subprocess.DEVNULL
    )
    await asyncio.wait_for(process.wait(), 60)
    await host.store.put(host.keys.pool_spec("p"), encode(PoolSpec(name="p", model=MODEL)))
    for number in range(host.groups):
        spec = GroupSpec(
            name=f"g{number}", pool="p", node="n1", engine="sim", model_path=str(model), tp=RANKS,
            max_running=256, max_queued=64, restart=Restart(first_delay=0.2, max_delay=0.2, attempts=10_000),
            engine_args=["--sim-load-seconds", "0.1"],
        )  # fmt: skip
        await host.store.put(host.keys.group_spec(spec.name), encode(spec))


async def idle(host: Host, seconds: float) -> dict[str, Any]:
    """Measure the daemon's CPU and memory while all groups are idle."""
    await asyncio.sleep(5.0)
    process = psutil.Process(host.processes["noded"].pid)
    before = process.cpu_times()
    began = time.monotonic()
    await asyncio.sleep(seconds)
    after = process.cpu_times()
    took = time.monotonic() - began
    cpu = after.user + after.system - before.user - before.system
    memory = process.memory_full_info()
    return {
        "groups": host.groups,
        "ranks": host.groups * RANKS,
        "cpu_percent": round(100.0 * cpu / took, 2),
        "user_percent": round(100.0 * (after.user - before.user) / took, 2),
        "rss_mb": round(memory.rss / 2**20, 1),
        "pss_mb": round(memory.pss / 2**20, 1),
        "threads": process.num_threads(),
    }


async def killed_ranks(host: Host, count: int) -> dict[str, Any]:
    detect = []
    committed = []
    for number in range(count):
        endpoints = await host.ready()
        launch = endpoints[f"g{number % host.groups}"].launch
        victim = random.choice(host.ranks(launch))
        await asyncio.sleep(0.5 + random.random())
        at = time.time() * 1000.0
        os.kill(victim.pid, signal.SIGKILL)
        notice, arrived_ms = await host.notice(launch)
        detect.append(notice.at_ms - at)
        committed.append(arrived_ms - at)
        await host.ready(launch)
    return {"kills": count, "detect_ms": spread(detect), "committed_ms": spread(committed)}


async def started_at_once(host: Host, rounds: int) -> dict[str, Any]:
    """Crash all groups at once, then kill a rank of each new launch as soon as it appears."""
    deaths = 0
    missed = 0
    delays_ms = []
    for _ in range(rounds):
        before = {e.launch for e in (await host.ready()).values()}
        ranks = host.all_ranks()
        dead = {launch: kill_one(ranks[launch]) for launch in before}
        killed_starting: dict[str, str] = {}  # group → the launch that was killed while starting
        deadline = time.monotonic() + 60
        while len(killed_starting) < host.groups and time.monotonic() < deadline:
            ranks = host.all_ranks()
            newest = await host.registered()
            for group, launch in newest.items():
                if launch not in before and group not in killed_starting and launch in ranks:
                    killed_starting[group] = launch
                    dead[launch] = kill_one(ranks[launch])
        deaths += 2 * host.groups  # a launch that was never seen to start counts as missed, too
        missed += host.groups - len(killed_starting)
        for launch, at in dead.items():
            try:
                delays_ms.append((await host.notice(launch))[0].at_ms - at)
            except TimeoutError:
                missed += 1
    return {"ranks": host.groups * RANKS, "deaths": deaths, "missed": missed, "detect_ms": spread(delays_ms)}


def kill_one(ranks: list[psutil.Process]) -> float:
    """Kill a random rank and return the time in epoch milliseconds."""
    at = time.time() * 1000.0
    with suppress(psutil.NoSuchProcess):
        random.choice(ranks).kill()
    return at


async def daemon_killed(host: Host, streams: int) -> dict[str, Any]:
    """Kill the daemon with SIGKILL while streams are running, and restart it at once."""
    before = await host.ready()
    command = [sys.executable, "-m", "bench.harness.load", "--url", f"http://127.0.0.1:{host.listen}", "--model", MODEL]
    command += ["--streams", str(streams), "--tokens", str(TOKENS), "--group", "", "--at", str(TOKENS // 4)]
    client = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, limit=2**26)
    assert client.stdout is not None
    await asyncio.wait_for(client.stdout.readline(), 120)
    host.kill_daemon()
    host.start_daemon()
    report = json.loads(await asyncio.wait_for(client.stdout.readline(), 240))
    await client.wait()
    after = await host.ready()
    return {
        "streams": len(report["streams"]),
        "broken": sum(1 for s in report["streams"] if len(s["ids"]) != TOKENS or s["faults"]),
        "launches_kept": sum(after[g].launch == e.launch for g, e in before.items()),
        "generations_kept": sum(after[g].generation == e.generation for g, e in before.items()),
    }


async def died_meanwhile(host: Host, rounds: int) -> dict[str, Any]:
    """Kill a rank while the daemon is down; measure from the daemon's restart to the fault notice."""
    delays_ms = []
    for _ in range(rounds):
        launch = (await host.ready())["g0"].launch
        victim = random.choice(host.ranks(launch))
        host.kill_daemon()
        os.kill(victim.pid, signal.SIGKILL)
        await asyncio.sleep(1.0)
        began = time.time() * 1000.0
        host.start_daemon()
        _, arrived_ms = await host.notice(launch)
        delays_ms.append(arrived_ms - began)
        await host.ready(launch)
    return {"rounds": rounds, "told_after_ms": spread(delays_ms)}
