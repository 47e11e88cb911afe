"""Runs etcd and node daemons with fake GPUs and simulated engines, for the GPU benchmarks."""

import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_server import EmbeddedEtcd
from infctl.client.local.cluster import program
from infctl.ports.store import Events
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, FaultNotice, GroupSpec, Host, NodeStatus, PoolSpec, Restart
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.proc import kill
from infctl_daemon.proc.state_file import StateFile
from tests.support.engines.engine_env import ENGINE_ENV
from tests.support.gpu.gpus import FakeGpus


@dataclass
class GpuHost:
    """The daemons, and the endpoints and fault notices seen by watches, with monotonic arrival times."""

    root: Path
    endpoint: str
    store: EtcdStore
    gpus: FakeGpus
    keys: Keys = field(default_factory=Keys)
    endpoints: dict[str, EndpointRecord] = field(default_factory=dict)
    faults: dict[str, tuple[FaultNotice, float]] = field(default_factory=dict)
    changed: dict[str, float] = field(default_factory=dict)
    daemons: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    updated: asyncio.Event = field(default_factory=asyncio.Event)

    def start(self, node: str, **gpu: Any) -> int:
        """Start a daemon with this `gpu` configuration section and return its pid."""
        folder = self.root / node
        folder.mkdir()
        config = self.gpus.write(folder / "node.yaml", **gpu)
        argv = [*program("infctl-noded", "infctl_daemon.node.main"), "--node", node, "--config", str(config)]
        argv += ["--state-dir", str(folder / "state"), "--run-dir", str(folder / "run"), "--read-api", "127.0.0.1:0"]
        argv += ["--endpoints", self.endpoint, "--stop-groups-on-exit"]
        env = {**os.environ, **self.gpus.nvml.env}
        with open(folder / "log", "ab") as log:
            self.daemons[node] = subprocess.Popen(argv, env=env, stdout=log, stderr=log, start_new_session=True)
        return self.daemons[node].pid

    async def apply(self, group: str, gpus: list[int]) -> None:
        model = self.root / "model"
        if not model.exists():
            await asyncio.to_thread(write_model, model)
            await self.store.put(self.keys.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
        spec = GroupSpec(
            name=group, pool="p", node="n1", hosts=[Host(node="n1", gpus=[str(index) for index in gpus])],
            engine="sim", model_path=str(model), tp=len(gpus), max_running=256, max_queued=64,
            engine_args=["--sim-load-seconds", "0.1"], env=ENGINE_ENV,
            restart=Restart(first_delay=0.2, max_delay=0.2, attempts=10_000),
        )  # fmt: skip
        await self.store.put(self.keys.group_spec(group), encode(spec))

    async def until[T](self, probe: Callable[[], T | None], seconds: float, description: str) -> T:
        """Return the first result of `probe` that is not None, checking after each watch event."""
        try:
            async with asyncio.timeout(seconds):
                while True:
                    self.updated.clear()
                    if (outcome := probe()) is not None:
                        return outcome
                    await self.updated.wait()
        except TimeoutError:
            raise TimeoutError(f"timed out after {seconds:g} s waiting for {description}") from None

    async def ready(self, group: str, old: str = "") -> EndpointRecord:
        """Wait until the group has a ready endpoint from a launch other than `old`."""

        def probe() -> EndpointRecord | None:
            endpoint = self.endpoints.get(group)
            return endpoint if endpoint is not None and endpoint.state == "ready" and endpoint.launch != old else None

        return await self.until(probe, 90.0, f"{group} to be ready")

    async def unfit(self, group: str) -> float:
        """Return the time at which the watch showed the endpoint as unfit or deleted."""

        def probe() -> float | None:
            endpoint = self.endpoints.get(group)
            return self.changed[group] if endpoint is None or endpoint.state == "unfit" else None

        return await self.until(probe, 10.0, f"routing to {group} to stop")

    async def notice(self, launch: str) -> tuple[FaultNotice, float]:
        return await self.until(lambda: self.faults.get(launch), 20.0, f"the fault notice of {launch}")

    async def gpu_name(self, index: int) -> str:
        kv = await self.store.get(self.keys.node_status("n1"))
        gpus = decode(NodeStatus, kv.value).gpus if kv is not None else []
        return next(gpu.name for gpu in gpus if gpu.index == index)

    async def clear(self, index: int) -> None:
        """Run `infctl gpu clear`."""
        argv = [*program("infctl", "infctl.cli.entry"), "gpu", "clear", await self.gpu_name(index), "--reason", "bench"]
        process = await asyncio.create_subprocess_exec(
            *argv,
            env={**os.environ, "INFCTL_ENDPOINTS": self.endpoint},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
        )
        _, stderr = await asyncio.wait_for(process.communicate(), 30)
        if process.returncode:
            sys.stderr.write(f"GPU {index} was not cleared: {stderr.decode(errors='replace')}\n")

    async def watch(self, prefix: str, revision: int) -> None:
        async with aclosing(self.store.watch(prefix, start_revision=revision + 1)) as items:
            async for item in items:
                if isinstance(item, Events):
                    now = time.monotonic()
                    for event in item.events:
                        self._on_event(prefix, event.key.rpartition("/")[2], event.value, now)
                    self.updated.set()

    def _on_event(self, prefix: str, name: str, value: bytes | None, now: float) -> None:
        if prefix == self.keys.faults:
            if value is not None:
                notice = decode(FaultNotice, value)
                self.faults.setdefault(notice.launch, (notice, now))
            return
        self.changed[name] = now
        if value is None:
            self.endpoints.pop(name, None)
        else:
            self.endpoints[name] = decode(EndpointRecord, value)


@asynccontextmanager
async def gpu_host(count: int) -> AsyncIterator[GpuHost]:
    """Start etcd, and on exit stop it and every daemon started meanwhile."""
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        root = Path(folder)
        etcd = EmbeddedEtcd(root / "etcd")
        running = await etcd.start()
        store = EtcdStore([running.endpoint])
        host = GpuHost(root, running.endpoint, store, FakeGpus(root, count=count))
        tasks: list[asyncio.Task[None]] = []
        try:
            for prefix in (host.keys.endpoints, host.keys.faults):
                revision = (await store.range(prefix)).revision
                tasks.append(asyncio.create_task(host.watch(prefix, revision)))
            yield host
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.to_thread(stop_daemons, host)
            await store.close()
            await etcd.stop()
            host.gpus.close()


def stop_daemons(host: GpuHost) -> None:
    """Stop the daemons and their groups, then kill any leftovers recorded in their state files."""
    for process in host.daemons.values():
        process.terminate()
    for node, process in host.daemons.items():
        try:
            process.wait(40)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(10)
        state = StateFile(host.root / node / "state")
        for group in state.groups():
            if leftovers := state.leftovers(group):
                with suppress(OSError):
                    kill.kill_recorded(leftovers[0].ident, frozenset(leftover.ident for leftover in leftovers))
