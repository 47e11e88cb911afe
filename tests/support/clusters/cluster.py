"""A local cluster: etcd, a node daemon, a gateway and groups of simulated engines.

All are real processes, and specs are applied with `infctl apply`. Leaving the context ends every process by pid,
whatever the test killed or froze.
"""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import aiohttp
import psutil
import yaml

from infctl.adapters.etcd import EtcdStore, TlsFiles
from infctl.store.codec import Record, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, EventRecord, FaultNotice, GroupStatus, Secret, StreamRecord
from infctl.store.records.gateways import GatewayRecord
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.proc import kill
from infctl_daemon.proc.state_file import StateFile
from tests.support.clients.stream_client import until
from tests.support.clusters.lenient_timers import is_simulated
from tests.support.engines.engine_env import ENGINE_ENV
from tests.support.monitoring.log_file import whole_lines
from tests.support.processes.containers import remove_cgroups
from tests.support.processes.leftovers import Footprint, footprint, nothing_left, sweep
from tests.support.store.etcd import BINARIES, LiveCluster, LiveEtcd

BIN = Path(sys.executable).parent
COMMAND_S = 180.0  # deadline of a command; a drain waits for streams, which are longer on a busy machine


def _runs(pid: int) -> bool:
    """Check that the process is neither dead nor stopped, nor about to be by a pending signal."""
    try:
        status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    except OSError:
        return False
    pending = int(status["SigPnd"], 16) | int(status["ShdPnd"], 16)
    doomed = any(pending >> (number - 1) & 1 for number in (signal.SIGKILL, signal.SIGSTOP))
    return status["State"].split()[0] in "RSD" and not doomed


class Cluster:
    """Inspect a running cluster and inject faults."""

    def __init__(self, folder: Path, etcd: Any, record: bool, tls: TlsFiles | None = None) -> None:
        self.folder = folder
        self.etcd = etcd
        self.keys = Keys()
        self.store = EtcdStore(etcd.endpoints, tls=tls)
        self.env = {**os.environ, "INFCTL_ENDPOINTS": ",".join(etcd.endpoints), "HOME": str(folder / "home")}
        self.env["XDG_STATE_HOME"] = self.env["XDG_CACHE_HOME"] = self.env["XDG_CONFIG_HOME"] = str(folder / "home")
        self.record_dir = folder / "record"
        if record:
            self.env["INFCTL_RECORD"] = str(self.record_dir)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.gateway_flags: list[str] = []
        self.daemon_flags: list[str] = []
        self.stops_groups = True
        self.ports: dict[str, int] = {}  # fixed ports, by group
        self.host = "127.0.0.1"  # of the gateways
        self.url = ""
        self.admin = ""
        self._state_dirs = {folder / "node"}

    def spawn(self, name: str, command: Sequence[str]) -> None:
        with open(self.folder / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                command, env=self.env, stdout=log, stderr=log, cwd=self.folder, start_new_session=True
            )

    def start_daemon(self) -> None:
        command = [str(BIN / "infctl-noded"), "--node", "n1", "--state-dir", str(self.folder / "node")]
        command += ["--stop-groups-on-exit"] if self.stops_groups else []
        command += ["--run-dir", str(self.folder / "run"), "--read-api", "127.0.0.1:0"]
        self.spawn("noded", [*command, *self.daemon_flags])

    def start_other_daemon(self, number: int) -> None:
        """Start the node `n<number>`, as the process `noded<number>`."""
        state_dir = self.folder / f"node{number}"
        self._state_dirs.add(state_dir)
        command = [str(BIN / "infctl-noded"), "--node", f"n{number}", "--state-dir", str(state_dir)]
        command += ["--run-dir", str(self.folder / f"run{number}"), "--read-api", "127.0.0.1:0"]
        self.spawn(f"noded{number}", [*command, "--stop-groups-on-exit", *self.daemon_flags])

    async def start_gateway(self, command: Sequence[str] = ()) -> None:
        self.url, self.admin = await self.spawn_gateway("gateway", "gw1", command)

    async def spawn_gateway(
        self, process: str, name: str, command: Sequence[str] = (), port: str = "0"
    ) -> tuple[str, str]:
        """Start another gateway; return its client and admin URLs."""
        log = self.folder / f"{process}.log"
        before = self.log(process).count("gateway.listening") if log.exists() else 0
        run = list(command or [str(BIN / "infctl-gateway")])
        run = [*run, "--name", name, "--state-dir", str(self.folder / "gateway"), *self.gateway_flags]
        self.spawn(process, [*run, "--listen", f"{self.host}:{port}", "--admin", f"{self.host}:0"])
        await until(lambda: self.log(process).count("gateway.listening") > before, 30, f"{name} listens")
        line = [line for line in self.log(process).splitlines() if "gateway.listening" in line][-1]
        url, admin = (re.search(rf'"{word}": "([^"]+)"', line) for word in ("url", "admin"))
        assert url and admin
        return url[1], admin[1]

    def log(self, name: str) -> str:
        return whole_lines(self.folder / f"{name}.log")

    async def cli(self, *arguments: str, timeout: float = 60.0) -> tuple[int, str, str]:
        process = await asyncio.create_subprocess_exec(
            str(BIN / "infctl"), *arguments, env=self.env, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
        try:
            async with asyncio.timeout(max(timeout, COMMAND_S)):
                out, err = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
        return process.returncode or 0, out.decode(), err.decode()

    async def outlasts(self, commands: int, token_s: float) -> int:
        """Return the length in tokens of a stream that outlasts this many commands at the machine's current speed."""
        began = time.monotonic()
        await self.cli("get", "groups")
        return int((3.0 + commands * (1.0 + 3 * (time.monotonic() - began))) / token_s)

    async def apply_groups(
        self,
        names: Sequence[str],
        *,
        tp: int,
        sim: Sequence[str],
        gpus: Mapping[str, Sequence[int | str]] | None = None,
        own: Mapping[str, Sequence[str]] | None = None,
        pool: Mapping[str, object] | None = None,
        **spec: object,
    ) -> None:
        """`gpus`: those of each group, where they are named; `own`: engine arguments that one group alone gets.

        `pool`: more of the pool's spec.
        """
        model = self.folder / "model"
        if not model.exists():
            write_model(model)
        head = {"apiVersion": "infctl/v1"}
        documents: list[dict[str, object]] = [
            {**head, "kind": "Pool", "metadata": {"name": "tiny"}, "spec": {"model": "tiny", **(pool or {})}}
        ]
        for name in names:
            body = {
                "pool": "tiny",
                "node": "n1",
                "engine": "sim",
                "modelPath": str(model),
                "tensorParallel": tp,
                "maxRunning": 256,
                "maxQueued": 64,
                "engineArgs": (arguments := [*sim, *(own or {}).get(name, ())]),
                **spec,
            }
            if gpus is not None:
                body["hosts"] = [{"node": body.pop("node"), "gpus": list(gpus[name])}]
            elif "hosts" in body:
                del body["node"]
            if body["engine"] == "sim":
                body["engineArgs"] = [*arguments, "--sim-named-memory"]
                body["env"] = ENGINE_ENV
                body.setdefault("health", {"warmup": False})  # it would add two seconds to every launch
            if name in self.ports:
                body["port"] = self.ports[name]
            documents.append({**head, "kind": "Group", "metadata": {"name": name}, "spec": body})
        file = self.folder / "specs.yaml"
        file.write_text(yaml.safe_dump_all(documents))
        code, out, err = await self.cli("apply", "-f", str(file))
        assert code == 0, out + err

    async def read_record(self, key: str, kind: type[Record]) -> Record | None:
        kv = await self.store.get(key)
        return decode(kind, kv.value) if kv else None

    async def admin_headers(self, group: str) -> dict[str, str]:
        """Return the headers for the admin routes of the group's engine."""
        secret = await self.read_record(self.keys.secret(group), Secret)
        assert isinstance(secret, Secret)
        return {"authorization": f"Bearer {secret.admin_key}"}

    async def endpoint(self, group: str) -> EndpointRecord | None:
        kv = await self.store.get(self.keys.endpoint(group))
        return decode(EndpointRecord, kv.value) if kv else None

    async def ready(self, *groups: str, timeout: float = 60.0, above: int = 0) -> list[EndpointRecord]:
        """Wait until every group has an endpoint (of a generation above `above`) and the gateway routes to it."""

        async def routed() -> list[EndpointRecord] | None:
            endpoints = [await self.endpoint(g) for g in groups]
            good = [e for e in endpoints if e is not None and e.generation > above]
            if len(good) < len(groups):
                return None
            status = await self.get(self.admin + "/v1/status") if self.admin else {"routable": [e.launch for e in good]}
            return good if {e.launch for e in good} <= set(status["routable"]) else None

        shortest = 0.05 if is_simulated() else 0.2  # on real processes, a poll takes about 10 ms of CPU
        interval = max(shortest, timeout / 1200)  # a real engine, which has a long timeout, needs the CPU to start
        try:
            return await until(routed, timeout, f"{', '.join(groups)} ready", every=interval)
        except AssertionError as error:
            for group in groups:
                status = await self.read_record(self.keys.group_status(group), GroupStatus)
                error.add_note(f"{group} is {status.phase}: {status.message}" if status else f"{group} has no status")
            raise

    async def healthy(self, *groups: str, timeout: float = 60.0) -> list[str]:
        """Wait until nothing that an earlier test did can keep a request from these groups; return their launches.

        `ready` is not enough for that: a launch stays published for a moment after one of its processes was killed.
        """

        async def recovered() -> list[str]:
            endpoints = await self.ready(*groups, timeout=timeout)
            quarantined = (await self.get(self.admin + "/v1/status"))["quarantined"] if self.admin else ()
            for endpoint in endpoints:
                state = StateFile(self.folder / "node").read(endpoint.group)
                if endpoint.state != "ready" or endpoint.launch in quarantined or state.launch != endpoint.launch:
                    return []
                needed = state.processes[:1] + [p for p in state.processes if "::" in p.title]  # others come and go
                if not needed or not all(_runs(process.pid) for process in needed):
                    return []
            return [endpoint.launch for endpoint in endpoints]

        return await until(recovered, timeout, f"{', '.join(groups)} healthy", every=0.05)

    async def gateway_caught_up(self) -> None:
        """Wait until the first gateway routes by the endpoints that are in etcd now."""
        revision = max(kv.mod_revision for kv in (await self.store.range(self.keys.endpoints)).kvs)

        async def acknowledged() -> bool:
            record = await self.read_record(self.keys.gateway("gw1"), GatewayRecord)
            return isinstance(record, GatewayRecord) and record.endpoints_revision >= revision

        await until(acknowledged, 20, "the gateway has seen every endpoint")

    async def get(self, url: str) -> dict[str, object]:
        async with aiohttp.ClientSession() as http, http.get(url) as answer:
            result: dict[str, object] = await answer.json()
            return result

    async def status(self, group: str) -> GroupStatus:
        kv = await self.store.get(self.keys.group_status(group))
        assert kv is not None
        return decode(GroupStatus, kv.value)

    async def events(self, kind: str = "") -> list[EventRecord]:
        listed = await self.store.range(self.keys.events)
        every = [decode(EventRecord, kv.value) for kv in listed.kvs]
        return [e for e in every if not kind or e.kind == kind]

    async def faults(self) -> list[FaultNotice]:
        return [decode(FaultNotice, kv.value) for kv in (await self.store.range(self.keys.faults)).kvs]

    async def stream(self, stream: str) -> StreamRecord | None:
        kv = await self.store.get(self.keys.stream(stream))
        return decode(StreamRecord, kv.value) if kv else None

    def footprint(self, group: str) -> Footprint:
        return footprint(self.folder / "node", self.folder / "run", group)

    async def nothing_left(self, footprint: Footprint, seconds: float = 5.0) -> None:
        await nothing_left(self.store, self.keys, footprint, seconds)

    async def tree(self, group: str) -> list[psutil.Process]:
        """Return the processes of the group's launch, main first. The status may lag the endpoint."""

        async def read_current_status() -> GroupStatus | None:
            status = await self.status(group)
            endpoint = await self.endpoint(group)
            return status if status.pid and (endpoint is None or endpoint.launch == status.launch) else None

        main = psutil.Process(
            (await until(read_current_status, 20, f"the status tells of the processes of {group}")).pid
        )
        return [main, *main.children(recursive=True)]

    async def rank(self, group: str, rank: int) -> psutil.Process:
        for process in await self.tree(group):
            with contextlib.suppress(psutil.NoSuchProcess):
                if re.search(rf"scheduler_TP{rank}\b", " ".join(process.cmdline())):
                    return process
        raise AssertionError(f"{group} has no rank {rank}")

    async def close(self) -> None:
        with contextlib.suppress(Exception):
            await self.store.close()
        for name in sorted(self.processes, key="noded".__eq__):
            if (process := self.processes[name]).poll() is None:
                with contextlib.suppress(ProcessLookupError):
                    process.send_signal(signal.SIGCONT)
                    process.terminate()
        deadline = time.monotonic() + 20
        for process in self.processes.values():
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait(5)
        for state_dir in self._state_dirs:
            state = StateFile(state_dir)
            for group in state.groups():
                if processes := state.leftovers(group):
                    kill.kill_recorded(processes[0].ident, frozenset(p.ident for p in processes))
            remove_cgroups(state_dir)
            sweep(state_dir)


@contextlib.asynccontextmanager
async def running(
    folder: Path,
    groups: Sequence[str] = ("a", "b"),
    *,
    tp: int = 2,
    sim: Sequence[str] = (),
    record: bool = False,
    gateway: Sequence[str] = (),
    etcd_members: int = 1,
    stops_groups: bool = True,
    patience: float = 60.0,
    ports: Mapping[str, int] | None = None,
    daemon: Sequence[str] = (),
    daemon_env: Mapping[str, str] | None = None,
    **spec: object,
) -> AsyncIterator[Cluster]:
    """Start a cluster and wait up to `patience` seconds for its groups. Extra keywords go into every group's spec."""
    kind: Any = LiveEtcd if etcd_members == 1 else LiveCluster
    etcd = await kind(BINARIES[0], folder / "etcd").start()
    cluster = Cluster(folder, etcd, record)
    cluster.stops_groups = stops_groups
    cluster.daemon_flags = list(daemon)
    cluster.env |= dict(daemon_env or {})
    cluster.ports = dict(ports or {})
    try:
        cluster.start_daemon()
        await asyncio.gather(
            cluster.start_gateway(gateway),
            cluster.apply_groups(groups, tp=tp, sim=sim, **spec),  # type: ignore[arg-type]
        )
        if groups:
            await cluster.ready(*groups, timeout=patience)
        yield cluster
    finally:
        await cluster.close()
        await etcd.close()
