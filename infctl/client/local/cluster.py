"""Starts, watches and stops one cluster on this machine: etcd, a daemon, gateways, two groups of two ranks.

Kept true: whatever was started is stopped by `stop`, from this process or a later one, and nothing else is; every
wait has a deadline and says what it waits for; a process that ends early is reported with the end of its log.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_cluster import EmbeddedCluster
from infctl.adapters.etcd_server import start_ticks
from infctl.client.apply import apply_specs
from infctl.client.local import wires
from infctl.client.local.containers import remove_containers
from infctl.client.local.plan import (
    GATEWAY,
    GROUPS,
    NODE,
    RANKS,
    Engine,
    Layout,
    Profile,
    breakable,
    documents,
    profile,
    read_json,
    write_json,
)
from infctl.client.local.processes import ProcessBook, launched, send, wait_gone
from infctl.client.specs import to_specs
from infctl.config.load import load_documents
from infctl.domain.errors import DeadlineExceeded, StartFailed, StoreError
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records import EndpointRecord, GatewayRecord, GroupStatus
from infctl.store.stamp import now_text

Say = Callable[[str], None]

_POLL = 0.1
_TELL_EVERY = 5.0
NODED, GATEWAYD, RELAY = "noded", "gateway", "relay"


@dataclass(frozen=True, slots=True)
class Running:
    """Where a cluster that runs can be reached."""

    endpoints: tuple[str, ...]
    gateway: str
    admin: str

    @property
    def endpoint(self) -> str:
        """One member that is as good as any."""
        return self.endpoints[0]


class LocalCluster:
    """One cluster over one folder. `say` gets a line for everything that takes longer than a moment.

    `gpus`: its daemon watches a simulated GPU for each rank, and may be asked to let one fail. `wired`: it has two
    nodes with a daemon and a group each, and its processes reach each other over lines that can be cut.
    """

    def __init__(
        self,
        layout: Layout,
        say: Say,
        *,
        listen: str = "127.0.0.1:0",
        cluster: str = "default",
        etcd_members: int = 1,
        gateways: int = 1,
        gpus: bool = False,
        wired: bool = False,
    ) -> None:
        self.layout = layout
        self.keys = Keys(cluster)
        self.book = ProcessBook(layout.book)
        self.etcd = EmbeddedCluster(layout.etcd(etcd_members), etcd_members)
        # the process of each gateway, and the gateway's own name
        self.gateways = {f"{GATEWAYD}{n}": f"{GATEWAY}{n}" for n in ("", *(f"-{i}" for i in range(2, gateways + 1)))}
        self.nodes = {NODED: NODE} | ({f"{NODED}-2": f"{NODE}-2"} if wired else {})
        self.gpus = gpus
        self.wired = wired
        self._listen = listen
        self._displaced: set[str] = set()  # gateways whose port was taken between our look and their bind
        self._say = say

    async def start(self, engine: Engine, *, streams: int = 1, model: str = "") -> Running:
        """Bring up what does not run yet and wait until both groups serve. Raises StartFailed and the like."""
        chosen = profile(engine, self.layout, streams=streams, model=model)
        self.layout.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        members = await self.etcd.start()
        endpoints = tuple(member.endpoint for member in members)
        how = "joined" if self.etcd.attached else "started"
        self._say(f"etcd {members[0].version} {how} at {', '.join(endpoints)}")
        if engine is Engine.SIM:
            await self._write_sim_model()
        if self.wired:
            wires.lay(self.layout.root, endpoints, (*self.nodes, *self.gateways), GROUPS)
        self._spawn(endpoints)
        store = EtcdStore(endpoints)
        try:
            await self._apply(store, chosen)
            return await self._wait_ready(store, endpoints, chosen)
        finally:
            await store.close()

    async def revive(self) -> None:
        """Start what does not run, as it was started before; waits only for members of etcd that it had to start, so
        that a daemon comes back beside an etcd that stands still."""
        running = list(self.etcd.running.values())
        if len(running) < self.etcd.size:
            running = await self.etcd.start()
        self._spawn(tuple(member.endpoint for member in running))

    async def stop(self, *, hurry: bool = False) -> list[str]:
        """Stop everything of this cluster; returns the names of what ran. Safe to call again."""
        stopped: list[str] = []
        states = [self._state(name) for name in self.nodes]
        engines = [r for state in states for r in launched(state) if r.alive]
        gateways = [name for name in self.book.read() if name.startswith(GATEWAYD)]
        names = (*self.nodes, *gateways)
        again = 0.1 if hurry else 3.0
        done = await asyncio.gather(
            *(self.book.stop(name, timeout=20.0, again_after=again) for name in self.nodes),
            *(self.book.stop(name, timeout=10.0) for name in gateways),
        )
        await self.book.stop(RELAY, timeout=5.0)
        stopped += [name for name, ran in zip(names, done, strict=True) if ran]
        # the daemon ends its groups; what it could not end any more is ended here
        left = [r for r in {*engines, *(one for state in states for one in launched(state))} if r.alive]
        for record in left:
            send(record, signal.SIGKILL)
        await wait_gone(left, 10.0)
        for state in states:
            await remove_containers(state)
        stopped += await self.etcd.stop()
        if engines:
            stopped.append(f"{len(engines)} engine processes")
        self.book.forget()
        return stopped

    def log_tail(self, name: str, lines: int = 12) -> str:
        try:
            text = (self.layout.logs / f"{name}.log").read_bytes()[-4000:].decode(errors="replace")
        except OSError:
            return ""
        return "\n".join(text.splitlines()[-lines:])

    def _spawn(self, endpoints: tuple[str, ...]) -> None:
        root = self.layout.root
        if self.wired and self.book.alive(RELAY) is None:
            argv = [sys.executable, "-m", "infctl.client.local.relay", str(root)]
            self.book.spawn(RELAY, argv, self.layout.logs / f"{RELAY}.log")

        def common(process: str) -> list[str]:
            reached = wires.etcd_of(root, process) if self.wired else endpoints
            return ["--endpoints", ",".join(reached), "--cluster", self.keys.cluster]

        for process, node in self.nodes.items():
            if self.book.alive(process) is not None:
                continue
            argv = [*program("infctl-noded", "infctl_daemon.node.main"), *common(process), "--node", node]
            argv += ["--stop-groups-on-exit", "--read-api", "127.0.0.1:0", "--state-dir", str(self._state(process))]
            argv += ["--run-dir", str(self.layout.node_run) + process.removeprefix(NODED)]
            argv += ["--simulated-gpus", str(RANKS * len(GROUPS))] if self.gpus else []
            argv += ["--advertise", wires.FAR] if self.wired else []
            self.book.spawn(process, argv, self.layout.logs / f"{process}.log")
        for process, name in self.gateways.items():
            if self.book.alive(process) is not None:
                continue
            state = self.layout.gateway_state
            argv = [*program("infctl-gateway", "infctl_daemon.gateway.main"), *common(process), "--name", name]
            argv += ["--listen", self._address(process), "--admin", "127.0.0.1:0", "--media-url-hosts", ""]
            argv += ["--state-dir", str(state.with_name(state.name + name.removeprefix(GATEWAY)))]
            self.book.spawn(process, argv, self.layout.logs / f"{process}.log")

    def _state(self, process: str) -> Path:
        """Of a daemon."""
        return self.layout.node_state.with_name(self.layout.node_state.name + process.removeprefix(NODED))

    def _address(self, process: str) -> str:
        """Where a gateway is to listen: as asked for the first one, else where it did before, if that is free."""
        if process in self._displaced:
            return "127.0.0.1:0"
        if process == GATEWAYD and not self._listen.endswith(":0"):
            return self._listen
        kept = str(read_json(self.layout.ports).get(process, ""))
        return free_or_any(int(kept.rpartition(":")[2])) if kept else "127.0.0.1:0"

    async def _write_sim_model(self) -> None:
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

    async def _apply(self, store: EtcdStore, chosen: Profile) -> None:
        # JSON is YAML: the same road as `infctl apply -f`
        ports = wires.ports_of(self.layout.root) if self.wired else None
        made = documents(chosen, gpus=self.gpus, nodes=tuple(self.nodes.values()), ports=ports)
        if self.gpus and await store.get(self.keys.policy) is None:  # somebody's own stays
            made.insert(0, breakable())
        sources = [(f"<{d['kind'].lower()} {d['metadata']['name']}>", json.dumps(d)) for d in made]
        async for applied in apply_specs(store, self.keys, to_specs(load_documents(sources))):
            self._say(f"{applied.address} {applied.outcome}")

    async def _wait_ready(self, store: EtcdStore, endpoints: tuple[str, ...], chosen: Profile) -> Running:
        loop = asyncio.get_running_loop()
        began = told = loop.time()
        shown: dict[str, str] = {}
        since = now_text()
        while True:
            self._check_alive(endpoints)
            phases, gateways = await self._look(store, since)
            waited = loop.time() - began
            for name, phase in phases.items():
                if shown.get(name) != phase:
                    shown[name] = phase
                    self._say(f"group/{name} {phase} ({waited:.1f} s)")
                    told = loop.time()
            if all(phases[g] == "ready" for g in GROUPS) and await self._served(gateways):
                write_json(self.layout.ports, {n: g.url.removeprefix("http://") for n, g in gateways.items()})
                gateway = gateways[GATEWAYD]
                return Running(endpoints, gateway.url, str(gateway.stats.get("admin", "")))
            if waited > chosen.start_deadline:
                raise DeadlineExceeded(
                    f"the groups are not ready after {chosen.start_deadline:.0f} s: "
                    + ", ".join(f"group/{g} {phases[g]}" for g in GROUPS),
                    hint=f"logs are in {self.layout.logs} and {self.layout.node_state}",
                )
            if loop.time() - told >= _TELL_EVERY:
                told = loop.time()
                waiting = ", ".join(f"group/{g} {p}" for g, p in phases.items() if p != "ready") or "the gateway"
                self._say(f"waiting for {waiting} ({waited:.0f} s)")
            await asyncio.sleep(_POLL)

    async def _look(self, store: EtcdStore, since: str) -> tuple[dict[str, str], dict[str, GatewayRecord]]:
        """Return each group's phase, `ready` once its endpoint is published, and each gateway's record by process.

        Raises StartFailed for a group that the daemon gave up on after `since`.
        """
        phases = dict.fromkeys(GROUPS, "waiting")
        gateways: dict[str, GatewayRecord] = {}
        with contextlib.suppress(StoreError, BadRecord):
            for group in GROUPS:
                found = await store.get(self.keys.group_status(group))
                endpoint = await store.get(self.keys.endpoint(group))
                if found is None:
                    continue
                status = decode(GroupStatus, found.value)
                if status.phase == "failed" and status.updated_at > since:
                    raise StartFailed(f"group/{group} did not start: {status.message}", hint=status.hint)
                published = decode(EndpointRecord, endpoint.value) if endpoint is not None else None
                if (
                    published is not None
                    and published.state == "ready"
                    and published.launch == status.launch
                    # an endpoint may outlive a killed cluster by its lease: the process must be there, too
                    and start_ticks(status.pid) is not None
                ):
                    phases[group] = "ready"
                elif status.phase != "ready":
                    phases[group] = status.phase + (f": {status.message}" if status.message else "")
            for process, name in self.gateways.items():
                found = await store.get(self.keys.gateway(name))
                if found is not None:
                    gateways[process] = decode(GatewayRecord, found.value)
        return phases, gateways

    async def _served(self, gateways: Mapping[str, GatewayRecord]) -> bool:
        """Every gateway is there and ready."""
        if len(gateways) < len(self.gateways):
            return False
        return all(await asyncio.gather(*(_ready(gateway.url) for gateway in gateways.values())))

    def _check_alive(self, endpoints: tuple[str, ...]) -> None:
        """Raises StartFailed for a process that ended; a gateway that lost its port gets another one, once."""
        for name in (*self.nodes, *self.gateways):
            if self.book.alive(name) is not None:
                continue
            said = self.log_tail(name)
            if name in self.gateways and "reason: PortTaken" in said and name not in self._displaced:
                self._displaced.add(name)
                self._spawn(endpoints)
                continue
            raise StartFailed(
                f"the {name} process ended:\n{said}",
                reason="ProcessEnded",
                hint=f"the whole log: {self.layout.logs / name}.log",
            )


def program(script: str, module: str) -> list[str]:
    """How a daemon is started: `INFCTL_<NAME>_COMMAND`, the console script beside our interpreter, or its module."""
    named = os.environ.get(f"{script.upper().replace('-', '_')}_COMMAND")
    if named:
        return shlex.split(named)
    beside = Path(sys.executable).parent / script
    return [str(beside)] if os.access(beside, os.X_OK) else [sys.executable, "-m", module]


def free_or_any(port: int) -> str:
    """`127.0.0.1:port` when nobody listens there, else port 0: the gateway takes a free one and publishes it."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"
    return "127.0.0.1:0"


async def _ready(url: str) -> bool:
    """GET /ready says 200."""
    host, _, port = url.removeprefix("http://").partition(":")
    try:
        async with asyncio.timeout(2.0):
            reader, writer = await asyncio.open_connection(host, int(port))
            try:
                writer.write(f"GET /ready HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
                return (await reader.readline()).split()[1:2] == [b"200"]
            finally:
                writer.close()
    except (OSError, ValueError, TimeoutError):
        return False
