"""Starts and stops a local cluster: etcd, node daemons, gateways and groups.

Invariant: `stop` stops exactly what was started, even from a later process. Every wait has a deadline and reports its
progress. A process that exits early is reported with the tail of its log.
"""

import asyncio
import contextlib
import hashlib
import json
import os
import shlex
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_cluster import EmbeddedCluster
from infctl.client.local import valkey, wires
from infctl.client.local.containers import remove_containers
from infctl.client.local.group_watch import GroupWatch, tail
from infctl.client.local.paired import paired_documents
from infctl.client.local.plan import (
    DRILL_KEY,
    GATEWAY,
    GROUPS,
    NODE,
    POOL,
    RANKS,
    Engine,
    Layout,
    Profile,
    documents,
    drill_policy,
    profile,
    read_json,
    replicated_pool,
    write_json,
)
from infctl.client.local.processes import ProcessRecord, ProcessRegistry, read_engine_processes, send, wait_gone
from infctl.client.ops.apply import apply_specs
from infctl.client.ops.specs import Spec, to_specs
from infctl.config.documents.load import load_documents
from infctl.domain.errors import DeadlineExceeded, InfctlError, StartFailed, StoreError
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.gateways import GatewayRecord

OnProgress = Callable[[str], None]

_POLL_S = 0.1
NODED = "noded"
GATEWAYD = "gateway"
RELAY = "relay"


@dataclass(frozen=True, slots=True)
class ClusterAddresses:
    """The addresses of a running cluster."""

    endpoints: tuple[str, ...]
    gateway: str
    admin: str

    @property
    def endpoint(self) -> str:
        """Any one etcd endpoint."""
        return self.endpoints[0]


@dataclass(frozen=True, slots=True)
class DaemonOptions:
    """More arguments for the daemons. Engines inherit `cwd`. Without `any_port`, a taken client port is an error.

    `sockets` are those of the gateway's client port, if the caller keeps it open.
    """

    gateway: tuple[str, ...] = ("--media-url-hosts", "")
    node: tuple[str, ...] = ()
    cwd: Path | None = None
    any_port: bool = True
    has_drill_key: bool = True
    sockets: tuple[socket.socket, ...] = ()


class LocalCluster:
    """A cluster in one folder. `on_progress` receives progress messages.

    With `gpus`, each rank gets a simulated GPU that drills can fail. With `wired`, there are two nodes with one group
    each, and all connections pass through a relay that can block them. With `replicated`, there are two nodes, and
    the controller makes the groups from a template. With `kv_store`, hand-written groups share KV. With `paired`, there
    are two prefill groups and two decode groups. With `single`, there is one group, and requests wait for it.
    With `request_store`, gateways keep request data in Valkey.
    """

    def __init__(
        self,
        layout: Layout,
        on_progress: OnProgress,
        *,
        listen: str = "127.0.0.1:0",
        cluster: str = "default",
        etcd_members: int = 1,
        gateways: int = 1,
        gpus: bool = False,
        single: bool = False,
        wired: bool = False,
        replicated: bool = False,
        kv_store: bool = False,
        paired: bool = False,
        request_store: bool = False,
        options: DaemonOptions = DaemonOptions(),
    ) -> None:
        self.layout = layout
        self.keys = Keys(cluster)
        self.processes = ProcessRegistry(layout.processes_file)
        self.etcd = EmbeddedCluster(layout.etcd(etcd_members), etcd_members, private=True)
        suffixes = ["", *(f"-{number}" for number in range(2, gateways + 1))]
        self.gateways = {GATEWAYD + suffix: GATEWAY + suffix for suffix in suffixes}  # gateway name by process name
        self.nodes = {NODED: NODE} | ({f"{NODED}-2": f"{NODE}-2"} if wired or replicated else {})
        self.gpus = gpus
        self.single = single
        self.wired = wired
        self.replicated = replicated
        self.kv_store = kv_store
        self.paired = paired
        self.request_store = request_store
        self._listen = listen
        self._options = options
        self._displaced: set[str] = set()  # gateways whose port was taken between our check and their bind
        self._on_progress = on_progress

    async def start(self, engine: Engine, *, streams: int = 1, model: str = "") -> ClusterAddresses:
        """Start any missing processes and wait until the demo pool's two groups serve. Raises InfctlError."""
        engine_profile = profile(engine, self.layout, streams=streams, model=model)
        endpoints = await self.start_etcd()
        if engine is Engine.SIM:
            await self.write_sim_model()
        if self.wired:
            wires.write_links(self.layout.root, endpoints, (*self.nodes, *self.gateways), GROUPS)
        ports = wires.ports_of(self.layout.root) if self.wired else None
        spec_documents = documents(engine_profile, gpus=self.gpus, nodes=tuple(self.nodes.values()), ports=ports)
        if self.single:
            spec_documents = spec_documents[:2]
            spec_documents[0]["spec"]["launchWaitSeconds"] = engine_profile.start_deadline
        if self.paired:
            spec_documents = paired_documents(engine_profile, self.layout)
        names = [document["metadata"]["name"] for document in spec_documents[1:]]
        if self.kv_store:
            self.layout.kv_store.mkdir(exist_ok=True)
            spec_documents[0]["spec"]["kvStore"] = {"path": str(self.layout.kv_store)}
        async with EtcdStore(endpoints) as store:
            if self.replicated:
                return await self._launch_replicas(store, endpoints, engine_profile)
            if self.gpus and await store.get(self.keys.policy) is None:  # keep an existing policy
                spec_documents.insert(0, drill_policy())
            groups = GroupWatch(store, self.keys, self.layout, names, self._on_progress, engine_profile.start_deadline)
            return await self.launch(store, endpoints, specs_of(spec_documents), groups)

    async def _launch_replicas(
        self, store: EtcdStore, endpoints: tuple[str, ...], engine_profile: Profile
    ) -> ClusterAddresses:
        """Start with one replica on each node, whichever daemon is first, and then let either node take more."""
        names = [f"{POOL}-{number}" for number in range(len(GROUPS))]
        groups = GroupWatch(store, self.keys, self.layout, names, self._on_progress, engine_profile.start_deadline)
        await self.launch(store, endpoints, specs_of([replicated_pool(engine_profile, per_node=1)]), groups)
        return await self.launch(store, endpoints, specs_of([replicated_pool(engine_profile, per_node=0)]), groups)

    async def start_etcd(self) -> tuple[str, ...]:
        """Start etcd unless it is running, and return its endpoints. Raises InfctlError."""
        self.layout.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        members = await self.etcd.start()
        endpoints = tuple(member.endpoint for member in members)
        verb = "joined" if self.etcd.attached else "started"
        self._on_progress(f"etcd {members[0].version} {verb} at {', '.join(endpoints)}")
        return endpoints

    async def launch(
        self, store: EtcdStore, endpoints: tuple[str, ...], specs: Sequence[Spec], groups: GroupWatch
    ) -> ClusterAddresses:
        """Apply the specs, start any missing daemons and wait until `groups` serve. Raises InfctlError."""
        # specs first, or a daemon would launch those of the previous run
        async for applied in apply_specs(store, self.keys, specs):
            self._on_progress(f"{applied.address} {applied.outcome}")
        self._spawn(endpoints)
        return await self._wait_ready(store, endpoints, groups)

    async def revive(self) -> None:
        """Restart stopped processes. Waits for etcd only if it had to be started, so a frozen etcd does not block."""
        running = list(self.etcd.running.values())
        if len(running) < self.etcd.size:
            running = await self.etcd.start()
        self._spawn(tuple(member.endpoint for member in running))

    async def stop(self, *, hurry: bool = False) -> list[str]:
        """Stop the cluster and return the names of what was running. Idempotent. Raises InfctlError."""
        stopped: list[str] = []
        states = [self._state_dir(name) for name in self.nodes]
        engines = [r for state in states for r in read_engine_processes(state) if r.alive]
        gateways = [name for name in self.processes.read() if name.startswith(GATEWAYD)]
        names = (*self.nodes, *gateways)
        again_after = 0.1 if hurry else 3.0
        were_running = await asyncio.gather(
            *(self.processes.stop(name, timeout=20.0, again_after=again_after) for name in self.nodes),
            *(self.processes.stop(name, timeout=10.0) for name in gateways),
        )
        await self.processes.stop(RELAY, timeout=5.0)
        await self.processes.stop(valkey.VALKEY, timeout=5.0)
        stopped += [name for name, ran in zip(names, were_running, strict=True) if ran]
        # daemons stop their own groups; kill whatever they left
        recorded_now = [record for state in states for record in read_engine_processes(state)]
        survivors = [record for record in {*engines, *recorded_now} if record.alive]
        for record in survivors:
            send(record, signal.SIGKILL)
        await wait_gone(survivors, 10.0)
        for state in states:
            await remove_containers(state)
        stopped += await self.etcd.stop()
        if engines:
            stopped.append(f"{len(engines)} engine processes")
        self._check_gone([*self.processes.read().values(), *survivors])
        self.processes.forget()
        return stopped

    def _check_gone(self, killed: Sequence[ProcessRecord]) -> None:
        stuck = [f"{record.name} (pid {record.pid})" for record in killed if record.alive]
        if stuck:
            hint = "it waits in the kernel, and keeps its ports and GPUs; try again later, or reboot"
            raise InfctlError(f"{', '.join(stuck)} survived SIGKILL", reason="ProcessStuck", hint=hint)

    def log_tail(self, name: str, lines: int = 12) -> str:
        return tail(self.layout.logs / f"{name}.log", lines)

    def _spawn(self, endpoints: tuple[str, ...]) -> None:
        root = self.layout.root
        if self.wired and self.processes.alive(RELAY) is None:
            argv = [sys.executable, "-m", "infctl.client.local.relay", str(root)]
            self.processes.spawn(RELAY, argv, self.layout.logs / f"{RELAY}.log")
        gateway_options = self._options.gateway
        if self.request_store:
            argv, config = valkey.configure(root)
            gateway_options += ("--config", str(config))
            if self.processes.alive(valkey.VALKEY) is None:
                self.processes.spawn(valkey.VALKEY, argv, self.layout.logs / f"{valkey.VALKEY}.log")

        def common_flags(process: str) -> list[str]:
            etcd_endpoints = wires.etcd_of(root, process) if self.wired else endpoints
            return ["--endpoints", ",".join(etcd_endpoints), "--cluster", self.keys.cluster, "--owner-only"]

        for process, node in self.nodes.items():
            if self.processes.alive(process) is not None:
                continue
            argv = [*program("infctl-noded", "infctl_daemon.node.main"), *common_flags(process), "--node", node]
            argv += ["--stop-groups-on-exit", "--read-api", "127.0.0.1:0", "--state-dir", str(self._state_dir(process))]
            argv += ["--run-dir", str(self.layout.node_run) + process.removeprefix(NODED)]
            argv += ["--simulated-gpus", str(RANKS * len(GROUPS))] if self.gpus else []
            argv += ["--advertise", wires.FAR] if self.wired else []
            argv += self._options.node
            self.processes.spawn(process, argv, self.layout.logs / f"{process}.log", self._options.cwd)
        for process, name in self.gateways.items():
            if self.processes.alive(process) is not None:
                continue
            state = self.layout.gateway_state
            argv = [*program("infctl-gateway", "infctl_daemon.gateway.main"), *common_flags(process), "--name", name]
            argv += ["--listen", self._choose_address(process), "--admin", "127.0.0.1:0", *gateway_options]
            argv += ["--state-dir", str(state.with_name(state.name + name.removeprefix(GATEWAY)))]
            if self._options.has_drill_key:
                entry = {"name": DRILL_KEY, "sha256": hashlib.sha256(DRILL_KEY.encode()).hexdigest()}
                write_json(self.layout.drill_keys, {"keys": [entry]})
                argv += ["--keys-file", str(self.layout.drill_keys), "--anonymous"]
            descriptors = [sock.fileno() for sock in self._options.sockets]
            self.processes.spawn(process, argv, self.layout.logs / f"{process}.log", self._options.cwd, descriptors)

    def _state_dir(self, process: str) -> Path:
        """Return a daemon's state folder."""
        return self.layout.node_state.with_name(self.layout.node_state.name + process.removeprefix(NODED))

    def _choose_address(self, process: str) -> str:
        """Choose a gateway's address: the requested one for the first gateway, else its previous port if free."""
        if process in self._displaced:
            return "127.0.0.1:0"
        if process == GATEWAYD and (self._listen != "127.0.0.1:0" or self._options.sockets):
            return self._listen
        previous = str(read_json(self.layout.ports).get(process, ""))
        return free_or_any(int(previous.rpartition(":")[2])) if previous else "127.0.0.1:0"

    async def write_sim_model(self) -> None:
        if (self.layout.sim_model / "tokenizer.json").exists():
            return
        argv = [sys.executable, "-m", "infctl_daemon.engine.sim.model", str(self.layout.sim_model)]
        process = await asyncio.create_subprocess_exec(
            *argv, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
        )
        try:
            _, err = await asyncio.wait_for(process.communicate(), 60.0)
        except TimeoutError:
            process.kill()
            raise DeadlineExceeded("writing the simulated engine's model took more than 60 s") from None
        if process.returncode:
            raise StartFailed(f"cannot write the simulated engine's model: {err.decode(errors='replace')[-500:]}")

    async def _wait_ready(self, store: EtcdStore, endpoints: tuple[str, ...], groups: GroupWatch) -> ClusterAddresses:
        while True:
            self._check_alive(endpoints)
            ready = await groups.poll()
            gateways = await self._read_gateways(store)
            if ready and await self._are_gateways_ready(gateways):
                write_json(self.layout.ports, {n: g.url.partition("://")[2] for n, g in gateways.items()})
                gateway = gateways[GATEWAYD]
                return ClusterAddresses(endpoints, gateway.url, str(gateway.stats.get("admin", "")))
            groups.check_start()
            await asyncio.sleep(_POLL_S)

    async def _read_gateways(self, store: EtcdStore) -> dict[str, GatewayRecord]:
        """Return each gateway's record by process name."""
        gateways: dict[str, GatewayRecord] = {}
        with contextlib.suppress(StoreError, BadRecord):
            for process, name in self.gateways.items():
                kv = await store.get(self.keys.gateway(name))
                if kv is not None:
                    gateways[process] = decode(GatewayRecord, kv.value)
        return gateways

    async def _are_gateways_ready(self, gateways: Mapping[str, GatewayRecord]) -> bool:
        """Return whether every gateway is registered and ready."""
        if len(gateways) < len(self.gateways):
            return False
        return all(await asyncio.gather(*(responds(gateway.url, "/ready", 2.0) for gateway in gateways.values())))

    def _check_alive(self, endpoints: tuple[str, ...]) -> None:
        """Raise StartFailed if a process has exited. A gateway that lost its port is restarted once on another."""
        for name in (*self.nodes, *self.gateways):
            if self.processes.alive(name) is not None:
                continue
            log = self.log_tail(name)
            is_port_taken = name in self.gateways and "reason: PortTaken" in log
            if is_port_taken and self._options.any_port and name not in self._displaced:
                self._displaced.add(name)
                self._spawn(endpoints)
                continue
            raise StartFailed(
                f"the {name} process exited:\n{log}",
                reason="ProcessEnded",
                hint=f"full log: {self.layout.logs / name}.log",
            )


def specs_of(documents: Sequence[Mapping[str, Any]]) -> list[Spec]:
    """Validate documents as `infctl apply -f` does, and return their specs. Raises ConfigError."""
    sources = [(f"<{d['kind'].lower()} {d['metadata']['name']}>", json.dumps(d, ensure_ascii=False)) for d in documents]
    return to_specs(load_documents(sources))


def program(script: str, module: str) -> list[str]:
    """Return a daemon's command: `INFCTL_<NAME>_COMMAND`, the console script beside Python, or `-m module`."""
    override = os.environ.get(f"{script.upper().replace('-', '_')}_COMMAND")
    if override:
        return shlex.split(override)
    script_path = Path(sys.executable).parent / script
    return [str(script_path)] if os.access(script_path, os.X_OK) else [sys.executable, "-m", module]


def free_or_any(port: int) -> str:
    """Return `127.0.0.1:port` if the port is free, else port 0 to let the gateway choose."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"
    return "127.0.0.1:0"


async def responds(url: str, path: str, seconds: float) -> bool:
    """Return whether a GET returns 200 within `seconds`."""
    parts = urlsplit(url)
    tls = None
    if parts.scheme == "https":  # our own child, whose certificate names its public address; nothing secret is sent
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
    try:
        async with asyncio.timeout(seconds):
            reader, writer = await asyncio.open_connection(parts.hostname, parts.port, ssl=tls)
            try:
                writer.write(f"GET {path} HTTP/1.1\r\nHost: {parts.netloc}\r\nConnection: close\r\n\r\n".encode())
                return (await reader.readline()).split()[1:2] == [b"200"]
            finally:
                writer.close()
    except OSError, ValueError, TimeoutError:
        return False
