"""The soak's cluster: the drills' local cluster with three nodes, two gateways and three pools."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp

from infctl.adapters.etcd import EtcdStore
from infctl.client.drill.replicas import is_settled
from infctl.client.local.cluster import DaemonOptions, LocalCluster, specs_of
from infctl.client.local.group_watch import GroupWatch
from infctl.client.local.plan import POOL, Engine, Layout, Profile, profile, read_json, replicated_pool, write_json
from infctl.client.local.processes import ProcessRegistry
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import StoreError
from infctl.view.state.snapshot import Snapshot
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.proc.state_file import GroupState, StateFile
from tests.soak.report import Report
from tests.support.clusters.cluster import BIN
from tests.support.engines.engine_env import ENGINE_ENV
from tests.support.engines.real_engine import fast_python
from tests.support.monitoring.log_file import whole_lines
from tests.support.processes.leftovers import sweep

# Processes, nodes and gateways share these names. The first of each is never killed, so that a leak can add up.
NODES = ("noded", "noded-2", "noded-3")
GATEWAYS = ("gateway", "gateway-2")
POOLS = (POOL, "embed", "rerank")
REPLICAS = 3
WAIT_SECONDS = 600.0  # ends whatever hangs
RESUME_SECONDS = 30.0
LIMITS = {
    "probeSeconds": 3,  # a busy machine is no fault
    "stallSeconds": 6,
    "detachGraceSeconds": RESUME_SECONDS,
    "resumeWindowSeconds": RESUME_SECONDS,  # the check for leftover keys waits for it
}
_PARSERS = ("--tool-call-parser", "qwen", "--reasoning-parser", "qwen3")


async def wait_for(condition: Callable[[], Awaitable[Any]], description: str, seconds: float = WAIT_SECONDS) -> Any:
    """Return the first true result, through outages of etcd and gateways. Raises TimeoutError."""
    deadline = asyncio.get_running_loop().time() + seconds
    while asyncio.get_running_loop().time() < deadline:
        with contextlib.suppress(StoreError, aiohttp.ClientError, TimeoutError):
            if result := await condition():
                return result
        await asyncio.sleep(0.5)
    raise TimeoutError(f"not within {seconds:g} s: {description}")


class SoakCluster:
    """`urls` has the gateways that a load balancer would use: neither killed nor drained ones."""

    def __init__(self, local: LocalCluster, endpoints: tuple[str, ...], http: aiohttp.ClientSession) -> None:
        self.local = local
        self.endpoints = endpoints
        self.http = http
        self.folder = local.layout.root
        self.keys = local.keys
        self.store = EtcdStore(endpoints)
        self.processes = ProcessRegistry(local.layout.processes_file)
        self.urls: dict[str, str] = {}
        self.killed_in_start: set[str] = set()  # launches
        self._last_seen: dict[str, float] = {}  # by launch, in monotonic seconds

    def state_dir(self, node: str) -> Path:
        return self.folder / node.replace("noded", "node")

    def run_dir(self, node: str) -> Path:
        return self.folder / node.replace("noded", "run")

    def read_launches(self, node: str) -> list[GroupState]:
        """Return the node's launches from its state files, which needs neither etcd nor its daemon."""
        state_file = StateFile(self.state_dir(node))
        states = [state for state in map(state_file.read, sorted(state_file.groups())) if state.processes]
        self._last_seen |= {state.launch: time.monotonic() for state in states}
        return states

    def had_unchecked_launch(self, seconds: float) -> bool:
        """Check whether a launch of the last `seconds` lacks capabilities because an earlier one died in its start."""
        unchecked = set()
        for node in NODES:
            self.read_launches(node)
            unchecked |= {json.loads(line)["launch"] for line in self.read_log(node) if "launch failed during" in line}
        return any(self._last_seen.get(launch, 0.0) > time.monotonic() - seconds for launch in unchecked)

    def read_log(self, process: str) -> list[str]:
        return whole_lines(self.local.layout.logs / f"{process}.log").splitlines()

    def read_listeners(self, gateway: str) -> list[dict[str, str]]:
        """Return the `url` and `admin` address of each start of the gateway."""
        return [json.loads(line) for line in self.read_log(gateway) if '"gateway.listening"' in line]

    async def read_state(self) -> Snapshot:
        return await read_prefixes(self.store, self.keys, ("pools", "groups", "endpoints"))

    async def is_settled(self) -> bool:
        state = await self.read_state()
        return all(is_settled(state, pool) for pool in POOLS)

    async def add_gateway(self, gateway: str) -> None:
        """Send requests to the gateway once it is ready."""
        url = self.read_listeners(gateway)[-1]["url"]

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


def _make_pools(engine: Engine, layout: Layout) -> list[dict[str, Any]]:
    """Write the models and return the pools. Those for embeddings and reranking are always simulated."""
    write_model(layout.sim_model, vision=True)
    reranker = layout.root / "reranker"
    write_model(reranker)
    config = reranker / "config.json"
    write_json(config, read_json(config) | {"architectures": ["BertForSequenceClassification"]})
    simulated = replace(profile(Engine.SIM, layout), env=ENGINE_ENV)
    if engine is Engine.SIM:
        speed = ("--sim-prefill-rate", "50000", "--sim-decode-seconds", "0.03", "--max-total-tokens", "200000")
        generator = replace(simulated, args=(*_PARSERS, *speed, "--sim-recite", "--sim-named-memory"))
    else:
        real = profile(engine, layout, streams=8)  # it sets --max-total-tokens
        generator = replace(
            real,
            python=str(fast_python(layout.root / "sglang", fork=True)),
            args=(*real.args, *_PARSERS, "--dtype", "float32"),
            env=real.env | {"SGLANG_CPU_OMP_THREADS_BIND": "auto"},
        )
    embedder = replace(simulated, args=("--is-embedding",))
    return [
        _make_pool(POOL, generator, replicas=REPLICAS, ranks=2 if engine is Engine.SIM else 1),
        _make_pool("embed", embedder, replicas=1, ranks=1),
        _make_pool("rerank", replace(embedder, model_path=str(reranker)), replicas=1, ranks=1),
    ]


@contextlib.asynccontextmanager
async def start_cluster(engine: Engine, report: Report) -> AsyncIterator[SoakCluster]:
    layout = Layout(report.folder)
    node_config = layout.root / "node.yaml"
    gateway_config = layout.root / "gateway.yaml"
    write_json(node_config, {"limits": LIMITS, "cleanup": {"afterSeconds": 5, "logs": False}})
    # A small cache is full early, so that it does not look like a leak.
    write_json(gateway_config, {"limits": LIMITS, "responses": {"maxBytes": 4 << 20}})
    options = DaemonOptions(gateway=("--config", str(gateway_config)), node=("--config", str(node_config)))
    local = LocalCluster(layout, report.log, options=options)
    local.nodes = {name: name for name in NODES}
    local.gateways = {name: name for name in GATEWAYS}
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(lambda: [sweep(folder.parent) for folder in layout.root.glob("node*/groups")])
        stack.push_async_callback(local.stop, hurry=True)
        connector = aiohttp.TCPConnector(force_close=True)
        http = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=WAIT_SECONDS))
        stack.push_async_callback(http.close)
        cluster = SoakCluster(local, await local.start_etcd(), http)
        stack.push_async_callback(cluster.store.close)
        groups = GroupWatch(cluster.store, cluster.keys, layout, (), report.log, WAIT_SECONDS)
        await local.launch(cluster.store, cluster.endpoints, specs_of(_make_pools(engine, layout)), groups)
        await wait_for(cluster.is_settled, "the pools are ready")
        for gateway in GATEWAYS:
            await cluster.add_gateway(gateway)
        yield cluster
