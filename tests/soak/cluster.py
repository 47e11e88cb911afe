"""The soak's cluster: the drills' local cluster with three nodes, two gateways and eight pools."""

import asyncio
import contextlib
import hashlib
import json
import os
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import psutil

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_server import start_ticks
from infctl.client.drill.replicas import is_settled
from infctl.client.local.cluster import DaemonOptions, LocalCluster, specs_of
from infctl.client.local.plan import POOL, Engine, Layout, Profile, profile, read_json, replicated_pool, write_json
from infctl.client.local.processes import ProcessRecord, ProcessRegistry, boot_id
from infctl.client.ops.apply import apply_specs
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import StoreError
from infctl.store.codec import decode
from infctl.store.records.intents import Disruptions
from infctl.view.state.snapshot import Snapshot
from infctl_daemon.engine.sim.model import SPECIALS, write_model
from infctl_daemon.proc.state_file import GroupState, StateFile
from tests.soak.report import Report
from tests.soak.settings import (
    CRASH_ABOVE_RUNNING,
    GATEWAYS,
    NODES,
    PLAIN_POOL,
    POOLS,
    REPLICAS,
    REPO,
    SLEEPING_POOLS,
    WAIT_SECONDS,
    RequestStore,
    Settings,
    Timers,
)
from tests.soak.workload import POISON_BYTE
from tests.support.clusters.cluster import BIN
from tests.support.engines.engine_env import ENGINE_ENV
from tests.support.engines.real_engine import fast_python
from tests.support.fakes.hub import Hub, hub_serving
from tests.support.monitoring.log_file import whole_lines
from tests.support.processes.leftovers import sweep
from tests.support.store.valkey import Valkey, running_valkey

API_KEYS = tuple(f"tenant-{number}" for number in range(8))
STREAMS_PER_KEY = 24  # twice what a key's clients need, so a count that leaks ends in a 429
_PARSERS = ("--tool-call-parser", "qwen", "--reasoning-parser", "qwen3")


async def wait_for(
    condition: Callable[[], Awaitable[Any]], description: str, seconds: float = WAIT_SECONDS, poll_seconds: float = 0.5
) -> Any:
    """Return the first true result, through outages of etcd and gateways. Raises TimeoutError."""
    deadline = asyncio.get_running_loop().time() + seconds
    while asyncio.get_running_loop().time() < deadline:
        with contextlib.suppress(StoreError, aiohttp.ClientError, TimeoutError):
            if result := await condition():
                return result
        await asyncio.sleep(poll_seconds)
    raise TimeoutError(f"not within {seconds:g} s: {description}")


class SoakCluster:
    """`urls` has the gateways that a load balancer would use: neither killed nor drained ones."""

    def __init__(
        self,
        local: LocalCluster,
        endpoints: tuple[str, ...],
        http: aiohttp.ClientSession,
        settings: Settings,
        valkey: Valkey | None,
        hub: Hub,
        pools: Sequence[str],
    ) -> None:
        self.pools = [pool for pool in POOLS if pool in pools]
        self.sleeping_pools = [pool for pool in SLEEPING_POOLS if pool in pools]
        self.hub = hub
        self.settings = settings
        self.valkey = valkey
        self.local = local
        self.endpoints = endpoints
        self.http = http
        self.folder = local.layout.root
        self.keys = local.keys
        self.store = EtcdStore(endpoints)
        self.processes = ProcessRegistry(local.layout.processes_file)
        self.urls: dict[str, str] = {}
        self.killed_in_start: set[str] = set()  # launches

    def state_dir(self, node: str) -> Path:
        return self.folder / node.replace("noded", "node")

    def run_dir(self, node: str) -> Path:
        return self.folder / node.replace("noded", "run")

    def read_launches(self, node: str) -> list[GroupState]:
        """Return the node's launches from its state files, which needs neither etcd nor its daemon."""
        state_file = StateFile(self.state_dir(node))
        return [state for state in map(state_file.read, sorted(state_file.groups())) if state.processes]

    def list_launches(self, pool: str = "") -> list[GroupState]:
        return [launch for node in NODES for launch in self.read_launches(node) if launch.group.startswith(pool)]

    def list_workers(self, service: str) -> list[ProcessRecord]:
        """Return the worker processes of a gateway that has several."""
        workers = []
        if service in GATEWAYS and (supervisor := self.processes.alive(service)):
            for child in psutil.Process(supervisor.pid).children():
                with contextlib.suppress(psutil.NoSuchProcess):
                    if "infctl_daemon.gateway.workers.worker" in child.cmdline():
                        workers.append(ProcessRecord(service, child.pid, start_ticks(child.pid) or 0, boot_id()))
        return workers

    def search_engine_logs(self, pool: str, message: str, nodes: Sequence[str] = NODES) -> set[str]:
        """Return the pool's launches whose engine has logged this."""
        logs = [path for node in nodes for path in self.state_dir(node).rglob(f"{pool}-*.log")]
        launches = set()
        for path in logs:
            with contextlib.suppress(FileNotFoundError):  # a daemon keeps only the latest logs
                if message in path.read_text():
                    launches.add(path.stem)
        return launches

    def read_log(self, process: str) -> list[str]:
        return whole_lines(self.local.layout.logs / f"{process}.log").splitlines()

    def read_listeners(self, gateway: str) -> list[dict[str, str]]:
        """Return the `url` and `admin` address of each start of the gateway."""
        return [json.loads(line) for line in self.read_log(gateway) if '"gateway.listening"' in line]

    async def read_state(self) -> Snapshot:
        return await read_prefixes(self.store, self.keys, ("pools", "groups", "endpoints"))

    async def list_permits(self) -> list[str]:
        """Return the groups that hold a disruption permit."""
        kvs = (await self.store.range(self.keys.disruptions)).kvs
        return [group for kv in kvs for group in decode(Disruptions, kv.value).groups]

    async def is_settled(self) -> bool:
        state = await self.read_state()
        return all(is_settled(state, pool) for pool in self.pools)

    async def add_gateway(self, gateway: str, earlier_starts: int = 0) -> None:
        """Send requests to the gateway once it is ready."""

        async def list_starts() -> list[dict[str, str]]:
            return self.read_listeners(gateway)[earlier_starts:]

        url = (await wait_for(list_starts, f"{gateway} listens"))[-1]["url"]

        async def is_ready() -> bool:
            async with self.http.get(f"{url}/ready") as response:
                return response.ok

        await wait_for(is_ready, f"{gateway} is ready")
        self.urls[gateway] = url

    async def run_cli(self, *arguments: str) -> tuple[int, str]:
        """Return the exit code and the output of `infctl`."""
        home = str(self.folder / "home")
        env = os.environ | dict.fromkeys(("HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME"), home)
        env["INFCTL_ENDPOINTS"] = ",".join(self.endpoints)
        process = await asyncio.create_subprocess_exec(
            BIN / "infctl",
            *arguments,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        try:
            output, _ = await asyncio.wait_for(process.communicate(), WAIT_SECONDS)
        finally:
            if process.returncode is None:
                process.kill()
            code = await process.wait()
        with open(self.local.layout.logs / "commands.log", "a") as log:
            print(f"$ infctl {' '.join(arguments)}\n{output.decode()}exit code {code}", file=log)
        return code, output.decode().strip()


def _make_pool(name: str, settings: Profile, *, replicas: int, ranks: int) -> dict[str, Any]:
    pool = replicated_pool(settings, per_node=0)
    pool["metadata"]["name"] = name
    pool["spec"] |= {"model": name, "replicas": replicas, "launchWaitSeconds": WAIT_SECONDS}
    pool["spec"]["template"] |= {"tensorParallel": ranks, "drain": {"handOverSeconds": 2, "killGraceSeconds": 10}}
    return pool


def _make_plain_pool(simulated: Profile, layout: Layout, timers: Timers) -> dict[str, Any]:
    model = layout.root / PLAIN_POOL
    write_model(model)
    args = (*simulated.args, "--sim-crash-above-running", str(CRASH_ABOVE_RUNNING))
    pool = _make_pool(PLAIN_POOL, replace(simulated, model_path=str(model), args=args), replicas=2, ranks=1)
    del pool["spec"]["launchWaitSeconds"]
    if timers is Timers.DEFAULT:
        del pool["spec"]["rollout"]
        for section in ("restart", "drain", "health"):
            del pool["spec"]["template"][section]
    return pool


def _make_sleeping_pool(name: str, simulated: Profile) -> dict[str, Any]:
    pool = _make_pool(name, replace(simulated, model_path=REPO), replicas=0, ranks=1)
    autoscale = {"minReplicas": 0, "maxReplicas": 1, "scaleDownSeconds": 60, "minStaySeconds": 5}
    pool["spec"] |= {"minReady": 0, "autoscale": autoscale, "placement": {"gpus": ["0"]}}
    return pool


def make_pools(settings: Settings, layout: Layout) -> list[dict[str, Any]]:
    """Write the models and return the pools. All but the first are always simulated."""
    engine = settings.engine
    write_model(layout.sim_model, context=131_072, vision=True)
    reranker = layout.root / "reranker"
    write_model(reranker)
    config = reranker / "config.json"
    write_json(config, read_json(config) | {"architectures": ["BertForSequenceClassification"]})
    common = ("--sim-decode-seconds", "0.03", "--sim-poison-token", str(len(SPECIALS) + POISON_BYTE))
    simulated = replace(profile(Engine.SIM, layout), env=ENGINE_ENV, args=common)
    if engine is Engine.SIM:
        speed = ("--sim-prefill-rate", "100000", "--sim-first-use-seconds", "0.2", "--max-total-tokens", "600000")
        generator = replace(simulated, args=(*common, *_PARSERS, *speed, "--sim-recite", "--sim-named-memory"))
    else:
        real = profile(engine, layout, streams=8)  # it sets --max-total-tokens
        generator = replace(
            real,
            python=str(fast_python(layout.root / "sglang", fork=True)),
            args=(*real.args, *_PARSERS, "--dtype", "float32"),
            env=real.env | {"SGLANG_CPU_OMP_THREADS_BIND": "auto"},
        )
    embedder = replace(simulated, args=("--is-embedding",))
    main = _make_pool(POOL, generator, replicas=REPLICAS, ranks=2 if engine is Engine.SIM else 1)
    main["spec"]["template"]["health"] = {"warmup": engine is Engine.SIM}
    return [
        main,
        _make_plain_pool(simulated, layout, settings.timers),
        _make_pool("embed", embedder, replicas=1, ranks=1),
        _make_pool("rerank", replace(embedder, model_path=str(reranker)), replicas=1, ranks=1),
        *(_make_sleeping_pool(name, simulated) for name in SLEEPING_POOLS),
    ]


def _write_configs(settings: Settings, folder: Path, valkey: Valkey | None) -> DaemonOptions:
    limits = {}
    if settings.timers is Timers.SHORT:
        limits["resumeWindowSeconds"] = settings.resume_seconds
    if settings.engine is Engine.SGLANG:  # its engines share the CPU, where one step can take seconds
        limits |= {"probeSeconds": 3, "stallSeconds": 6}
    keys = [
        {"name": key, "sha256": hashlib.sha256(key.encode()).hexdigest(), "concurrent": STREAMS_PER_KEY}
        for key in API_KEYS
    ]
    gateway = {
        "limits": limits,
        "workers": settings.workers,
        "keysFile": str(folder / "keys.yaml"),
        "responses": {"maxBytes": 4 << 20},  # full early, so that it does not look like a leak
    }
    if valkey:
        gateway["requestStore"] = valkey.settings
    write_json(folder / "keys.yaml", {"keys": keys})
    write_json(folder / "gateway.yaml", gateway)
    write_json(folder / "node.yaml", {"limits": limits, "cleanup": {"afterSeconds": 5, "logs": False}})
    return DaemonOptions(
        gateway=("--config", str(folder / "gateway.yaml")),
        node=("--config", str(folder / "node.yaml")),
        has_drill_key=False,
    )


@contextlib.asynccontextmanager
async def start_cluster(settings: Settings, report: Report, pools: list[dict[str, Any]]) -> AsyncIterator[SoakCluster]:
    layout = Layout(report.folder)
    async with contextlib.AsyncExitStack() as stack:
        valkey = None
        if settings.store is not RequestStore.ETCD:
            mode = "single" if settings.store is RequestStore.VALKEY else "cluster"
            valkey = await stack.enter_async_context(running_valkey(layout.root / "valkey", mode))
            os.environ.update(valkey.env)  # for the daemons and the CLI
        hub = await stack.enter_async_context(hub_serving(REPO))
        write_model(layout.root / "upstream")
        hub.push(layout.root / "upstream", {"model.safetensors": b"first"})
        os.environ.update(HF_ENDPOINT=hub.url, HF_HUB_CACHE=str(layout.root / "hub"))
        local = LocalCluster(layout, report.log, options=_write_configs(settings, layout.root, valkey))
        local.nodes = {name: name for name in NODES}
        local.gateways = {name: name for name in GATEWAYS}
        stack.callback(lambda: [sweep(folder.parent) for folder in layout.root.glob("node*/groups")])
        stack.push_async_callback(local.stop, hurry=True)
        connector = aiohttp.TCPConnector(force_close=True, limit=0)
        http = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=WAIT_SECONDS))
        stack.push_async_callback(http.close)
        names = [pool["metadata"]["name"] for pool in pools]
        cluster = SoakCluster(local, await local.start_etcd(), http, settings, valkey, hub, names)
        stack.push_async_callback(cluster.store.close)
        async for applied in apply_specs(cluster.store, cluster.keys, specs_of(pools)):
            report.log(f"{applied.address} {applied.outcome}")
        await local.revive()
        await wait_for(cluster.is_settled, "the pools are ready", poll_seconds=2)
        for gateway in GATEWAYS:
            await cluster.add_gateway(gateway)
        yield cluster
