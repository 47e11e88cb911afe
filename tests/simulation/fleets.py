"""The same engines under infctl, or behind a plain balancer as the control. Both run simulated or on real processes."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import aiohttp
import psutil

from infctl.adapters.free_port import free_port, free_ports
from infctl.client.serve.plan import LOAD_DEADLINE
from infctl.ports.store import Delete
from infctl.store.records.cluster import EndpointRecord, Secret
from infctl_daemon.engine.digests import content_revision
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.proc.state_file import StateFile
from tests.simulation.engines import on_host
from tests.simulation.gpus import Gpus
from tests.simulation.system import clocks, etcd, kernel, network
from tests.soak.cluster import wait_for
from tests.soak.faults import ETCD
from tests.support.clusters.cluster import Cluster
from tests.support.engines.engine_env import ENGINE_ENV
from tests.support.store.etcd import BINARIES, live_etcd

MODEL = "model"
SLOTS = 256
PATIENCE_SECONDS = 300  # of the control's operator with a restarted engine: a load, and some failed starts
RESTART_SECONDS = 1.0  # systemd's, as a unit would set it
# A careful operator's settings, which infctl makes too: without them, a crashed engine lingers for a minute.
_QUICK_EXIT = {"SGLANG_PYSPY_DUMP_BEFORE_CRASH": "0", "SGLANG_CUDA_COREDUMP_BEFORE_CRASH": "0"}


class Fleet(contextlib.AsyncExitStack):
    """Engines are numbered from 0. A fault of something that the control does not have only takes its time there.

    The first engines run on the hosts from `n1` on. Before the start, `pool` and `template` add to infctl's spec.
    """

    url: str
    admin: str

    def __init__(self, folder: Path, replicas: int, engine_args: Sequence[str]) -> None:
        super().__init__()
        self.other_urls: list[str] = []
        self.pool: dict[str, object] = {}
        self.template: dict[str, object] = {}
        self.gateway_flags: list[str] = []
        self.gpus: Gpus | None = None
        self.folder = folder
        self.replicas = replicas
        self._engine_args = list(engine_args)
        write_model(folder / MODEL, context=262_144)

    async def count_ready(self, http: aiohttp.ClientSession) -> int:
        """Count the engines to which new requests can go."""
        try:
            async with http.get(f"{self.admin}/v1/status") as response:
                status = await response.json()
        except aiohttp.ClientError:
            return 0
        return len(set(status["routable"]).difference(status.get("quarantined", ())))

    async def count_requests(self, http: aiohttp.ClientSession) -> list[int]:
        """Ask each engine for its running and waiting requests. One that is down has none."""
        counts = []
        for url, key in await self._list_engines():
            try:
                async with http.get(f"{url}/v1/loads", headers={"authorization": f"Bearer {key}"}) as response:
                    loads = (await response.json())["loads"]
            except aiohttp.ClientError:
                loads = []
            counts.append(sum(load["num_running_reqs"] + load["num_waiting_reqs"] for load in loads))
        return counts

    async def add_gateway(self) -> None:
        pass

    async def change_pool(self, **spec) -> None:
        pass

    async def forget_known_answer(self) -> None:
        pass

    def add_spare_host(self) -> None:
        """The control does not use it."""

    def _find_rank(self, number: int) -> psutil.Process:
        children = psutil.Process(self._find_engine(number)).children()
        return next(child for child in children if "scheduler" in child.cmdline()[0])

    def is_prefilling(self, number: int) -> bool:
        """Only in the simulation."""
        scheduler = kernel.processes[self._find_rank(number).pid].globals["scheduler"]
        (loads,) = scheduler._load_snapshot.read()
        return loads.pending_tokens > 0

    async def kill_engine(self, number: int, signal_number: int = signal.SIGKILL) -> None:
        self._find_rank(number).send_signal(signal_number)

    async def freeze_engine(self, number: int, seconds: float) -> None:
        rank = self._find_rank(number)
        rank.suspend()
        await asyncio.sleep(seconds)
        with contextlib.suppress(psutil.NoSuchProcess):
            rank.resume()

    async def cut_engine(self, number: int, seconds: float) -> None:
        """Cut it off from the gateway or balancer. Only in the simulation."""
        engine = self._find_engine(number)
        front = self._find_front().pid
        with network.partition(lambda process: process.pid == engine, lambda process: process.pid == front):
            await asyncio.sleep(seconds)

    def inject(self, number: int, kind: str, **fields) -> None:
        """Give an engine one of the faults of its admin port. Only in the simulation."""
        kernel.processes[self._find_engine(number)].globals["inject"]({"kind": kind, **fields})

    async def kill_gateway(self) -> None:
        self._find_front().kill()
        await asyncio.sleep(RESTART_SECONDS)
        await self._start_front()

    async def kill_daemon(self, number: int, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def cut_daemon(self, number: int, seconds: float) -> None:
        """Cut it off from the store. Only in the simulation."""
        await asyncio.sleep(seconds)

    async def freeze_store(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def lose_history(self, seconds: float) -> None:
        """Take a snapshot of the store now, and restore it after `seconds`. Only in the simulation."""
        await asyncio.sleep(seconds)

    async def set_clock(self, host: str, seconds_ahead: float) -> None:
        """Only in the simulation."""
        clocks.offsets[host] = seconds_ahead


class Infctl(Fleet):
    """The gateway `gw1`, and a pool as `infctl deploy` makes it, with one replica on each node from `n1` on."""

    async def start(self) -> None:
        store = await self.enter_async_context(live_etcd(BINARIES[-1], self.folder / "etcd"))
        self.cluster = Cluster(self.folder, store, record=False)
        self.push_async_callback(self.cluster.close)
        self.cluster.gateway_flags = self.gateway_flags
        self._hosts = 0
        self._add_hosts(self.replicas)
        self._port = free_port()
        await self._start_front()
        template = {
            "engine": "sim",
            "modelPath": str(self.folder / MODEL),
            "maxRunning": SLOTS,
            "engineArgs": self._engine_args,
            "env": ENGINE_ENV,
            **self.template,
        }
        self._spec = {
            "model": MODEL,
            "launchWaitSeconds": LOAD_DEADLINE,
            "replicas": self.replicas,
            "placement": {"useGpus": self.gpus is not None, "maxPerNode": 1},
            "template": template,
        }
        await self.change_pool(**self.pool)

    def _add_hosts(self, total: int) -> None:
        while self._hosts < total:
            self._start_daemon(self._hosts)
            self._hosts += 1

    def _start_daemon(self, number: int) -> None:
        host = f"n{number + 1}"
        self.cluster.daemon_flags = ["--address", network.give_own_address(host)]
        if self.gpus:
            self.cluster.daemon_flags += ["--config", str(self.gpus.write_config(host))]
        self.cluster.start_other_daemon(number + 1)

    def add_spare_host(self) -> None:
        self._add_hosts(self._hosts + 1)

    async def change_pool(self, **spec) -> None:
        self._spec |= spec
        await self.apply_pool(MODEL)

    async def roll_out(self, *flags: str) -> None:
        changes = self.template | {"engineArgs": [*self._engine_args, *flags]}
        await self.change_pool(template=self._spec["template"] | changes)

    async def forget_known_answer(self) -> None:
        await self.cluster.store.txn([], [Delete(self.cluster.keys.pool_answer(MODEL))])

    async def apply_pool(self, name: str, **differences) -> None:
        """Only infctl has a second pool. It is like the first, apart from these differences."""
        spec = self._spec | {"model": name} | differences
        pool = {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": name}, "spec": spec}
        (self.folder / "pool.yaml").write_text(json.dumps(pool))
        await self._run("apply", "-f", str(self.folder / "pool.yaml"), "--yes")

    async def add_gateway(self) -> None:
        name = f"gw{len(self.other_urls) + 2}"
        url, _ = await self.cluster.spawn_gateway(name, name)
        self.other_urls.append(url)

    async def add_engines(self, count: int) -> None:
        self.replicas += count
        self._add_hosts(self.replicas)
        await self.change_pool(replicas=self.replicas)

    async def _list_engines(self) -> list[tuple[str, str]]:
        keys = self.cluster.keys
        engines = []
        for number in range(self.replicas):
            endpoint = await self.cluster.read_record(keys.endpoint(f"{MODEL}-{number}"), EndpointRecord)
            secret = await self.cluster.read_record(keys.secret(f"{MODEL}-{number}"), Secret)
            if endpoint and secret:
                engines.append((endpoint.url, secret.api_key))
        return engines

    async def _run(self, *arguments: str) -> None:
        code, output, errors = await self.cluster.cli(*arguments, timeout=LOAD_DEADLINE)
        assert code == 0, output + errors

    async def _start_front(self) -> None:
        self.url, self.admin = await self.cluster.spawn_gateway("gateway", "gw1", port=str(self._port))

    def _find_front(self) -> subprocess.Popen:
        return self.cluster.processes["gateway"]

    def _read_launch(self, number: int):
        state_file = StateFile(self.folder / f"node{number + 1}")
        (launch,) = (state for state in map(state_file.read, state_file.groups()) if state.processes)
        return launch

    def _find_engine(self, number: int) -> int:
        return self._read_launch(number).processes[0].pid

    async def restart_engine(self, number: int) -> None:
        await self._run("restart", f"group/{self._read_launch(number).group}", "--yes")

    async def kill_daemon(self, number: int, seconds: float) -> None:
        daemon = self.cluster.processes[f"noded{number + 1}"]
        daemon.kill()
        daemon.wait()
        await asyncio.sleep(seconds)
        self._start_daemon(number)

    async def cut_daemon(self, number: int, seconds: float) -> None:
        daemon = self.cluster.processes[f"noded{number + 1}"].pid
        with network.partition(lambda process: process.pid == daemon, on_host(ETCD)):
            await asyncio.sleep(seconds)

    async def freeze_store(self, seconds: float) -> None:
        self.cluster.etcd.freeze()
        await asyncio.sleep(seconds)
        self.cluster.etcd.thaw()

    async def lose_history(self, seconds: float) -> None:
        snapshot = etcd.take_snapshot()
        await asyncio.sleep(seconds)
        self.cluster.etcd.kill()
        etcd.databases.update(snapshot)
        await self.cluster.etcd.start()


class Control(Fleet):
    """Engines that are restarted when they exit, as by systemd, behind `balancer.py`."""

    async def start(self) -> None:
        self._port, *self._ports = free_ports(self.replicas + 1)
        self.url = self.admin = f"http://127.0.0.1:{self._port}"
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._new_flags: dict[int, Sequence[str]] = {}
        self.push_async_callback(self._stop)
        self._start_engines(range(self.replicas))
        await self._start_front()

    def _start_engines(self, numbers: range) -> None:
        for number in numbers:
            self.callback(asyncio.create_task(self._keep_running(number)).cancel)

    async def _list_engines(self) -> list[tuple[str, str]]:
        return [(f"http://127.0.0.1:{port}", "") for port in self._ports]

    async def _spawn(self, name: str, *arguments: str) -> asyncio.subprocess.Process:
        with open(self.folder / f"{name}.log", "ab") as log:
            self._processes[name] = await asyncio.create_subprocess_exec(
                sys.executable, "-m", *arguments, env=os.environ | ENGINE_ENV | _QUICK_EXIT, stdout=log, stderr=log
            )
        return self._processes[name]

    async def _stop(self) -> None:
        for process in self._processes.values():
            if process.returncode is None:
                process.kill()
            await process.wait()

    async def _keep_running(self, number: int) -> None:
        flags = ("--model-path", str(self.folder / MODEL), "--port", str(self._ports[number]))
        flags += ("--weight-version", content_revision(self.folder / MODEL))  # as under infctl; it decides the tokens
        flags += ("--max-running-requests", str(SLOTS), *self._engine_args)
        while True:
            new_flags = self._new_flags.get(number, ())
            engine = await self._spawn(f"engine{number}", "infctl_daemon.engine.sim", *flags, *new_flags)
            if kernel.processes:
                kernel.processes[engine.pid].host = f"n{number + 1}"
            await engine.wait()
            await asyncio.sleep(RESTART_SECONDS)

    async def _start_front(self) -> None:
        engines = (f"http://127.0.0.1:{port}" for port in self._ports)
        await self._spawn("balancer", "tests.simulation.balancer", str(self._port), *engines)

    def _find_front(self) -> asyncio.subprocess.Process:
        return self._processes["balancer"]

    def _find_engine(self, number: int) -> int:
        return self._processes[f"engine{number}"].pid

    async def restart_engine(self, number: int) -> None:
        os.kill(self._find_engine(number), signal.SIGTERM)  # SGLang then finishes its requests

    async def roll_out(self, *flags: str) -> None:
        """Restart the engines one by one. If one does not come back, give all their old flags again."""
        for number in range(self.replicas):
            self._new_flags[number] = flags
            if not await self._restart_and_wait(number):
                self._new_flags.clear()
                for changed in range(number, -1, -1):
                    await self._restart_and_wait(changed)
                return

    async def _restart_and_wait(self, number: int) -> bool:
        engine = self._processes[f"engine{number}"]
        if engine.returncode is None:
            engine.terminate()
            await engine.wait()

        async def is_ready() -> bool:
            async with aiohttp.request("GET", f"http://127.0.0.1:{self._ports[number]}/ready") as response:
                return response.ok

        try:
            return await wait_for(is_ready, "the engine is ready", PATIENCE_SECONDS, poll_seconds=2)
        except TimeoutError:
            return False
