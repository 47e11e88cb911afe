"""Watches the services for crashes and growing memory, and finds what is left over at the end of a soak."""

import asyncio
import contextlib
import os
import re
import statistics
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime

import psutil

from infctl.adapters.valkey.connection import MAX_CALLS
from infctl.client.drill.leftovers import KV_TOKENS, REQUESTS, wait_until_idle
from infctl.ports.store import KeyValue
from infctl.store.codec import decode
from infctl.store.records.cluster import StreamRecord
from infctl.view.describe.context import TERMINAL
from tests.soak.cluster import SoakCluster
from tests.soak.report import Report
from tests.soak.schedule import DAEMON_KILLS, LONGEST_SECONDS, Kind
from tests.soak.settings import GATEWAYS, NODES, POOLS, SLEEPING_POOLS
from tests.soak.timeline import AFTERMATH_SECONDS, Span
from tests.support.processes.leftovers import Footprint, footprint, left_of

SAMPLE_SECONDS = 2.0
CLEANUP_SECONDS = 60.0  # beyond the resume window
MAX_GROWTH_MIB = 16.0
MAX_GROWTH_FILES = 8

# See docs/reference/etcd-keys.md.
_DURABLE_KEYS = re.compile(
    r"nodes/noded[^/]*/(spec|status|notification|history)|groups/[^/]+/generation|peer-key|format.*|tools/history"
)
_EXPIRING_KEYS = re.compile(
    r"(nodes|gateways|events|faults|suspicions|intents|streams|idem|responses|tools|tool-data)/.*"
)
_JOURNAL_KEYS = re.compile(r"(prompts|tokens)/.*")
_KILLS = (*DAEMON_KILLS, Kind.KILL_GATEWAY)


def measure_growth(samples: Sequence[float]) -> float:
    """Compare the last fifth of a run with its third fifth. Before that, caches are still filling."""
    fifth = max(1, len(samples) // 5)
    return statistics.median(samples[-fifth:]) - statistics.median(samples[-3 * fifth :][:fifth])


class LeakCheck:
    def __init__(self, cluster: SoakCluster, report: Report) -> None:
        self._cluster = cluster
        self._report = report
        self._footprints: dict[str, Footprint] = {}
        self._pids: dict[str, set[int]] = {name: set() for name in (*NODES, *GATEWAYS)}
        self._log_lines: Counter[str] = Counter()
        self._survivors = {name: cluster.processes.read()[name] for name in (NODES[0], GATEWAYS[0])}
        for worker in cluster.list_workers(GATEWAYS[0]):
            self._survivors[f"worker {worker.pid}"] = worker
        self._memory: dict[str, list[float]] = {name: [] for name in self._survivors}
        self._open_files: dict[str, int] = {name: self._count_open_files(name) for name in self._memory}

    def sample(self) -> None:
        cluster = self._cluster
        for name, record in cluster.processes.read().items():
            self._pids[name].add(record.pid)
        for name, record in self._survivors.items():
            if record.alive:
                process = psutil.Process(record.pid)
                self._memory[name].append(process.memory_info().rss / 2**20)
        for node in NODES:
            for launch in cluster.read_launches(node):
                known = self._footprints.get(launch.launch)
                if known is None or not {process.ident for process in launch.processes} <= known.idents:
                    with contextlib.suppress(AssertionError):  # it has just ended
                        self._footprints[launch.launch] = footprint(
                            cluster.state_dir(node), cluster.run_dir(node), launch.group
                        )

    def describe_machine(self) -> str:
        memory = ", ".join(f"{name} {samples[-1]:.1f} MiB" for name, samples in self._memory.items())
        return f"{memory}; load {os.getloadavg()[0]:.1f}"

    def check_logs(self) -> None:
        for name in self._pids:
            lines = self._cluster.read_log(name)
            for number in range(self._log_lines[name], len(lines)):
                if "Traceback" in lines[number]:
                    self._report.add_problem(f"logs/{name}.log:{number + 1} has a traceback: {lines[number][-300:]}")
            self._log_lines[name] = len(lines)

    async def check_end(self) -> None:
        """With all clients gone, check the idle cluster. Then delete its pools, and check what remains."""
        self._check_services()
        self._check_memory()
        await self._expect_none(self._find_work)
        for pool in self._cluster.pools + self._cluster.sleeping_pools:
            code, output = await self._cluster.run_cli("delete", f"pool/{pool}", "--confirm", pool, "--force")
            if code:
                self._report.add_problem(f"pool/{pool} was not deleted: {output}")
        await asyncio.gather(self._expect_none(self._find_keys), self._expect_none(self._find_files))
        await self._expect_none(self._find_launches)
        await self._expect_none(self._find_open_files)
        self.check_logs()

    def _check_services(self) -> None:
        kills = Counter(injection.target for injection in self._report.timeline.injections if injection.kind in _KILLS)
        for name, pids in self._pids.items():
            if len(pids) > kills[name] + 1 or not self._cluster.processes.alive(name):
                self._report.add_problem(f"{name} exited by itself")
        lost_workers = sum("gateway.worker_lost" in line for name in GATEWAYS for line in self._cluster.read_log(name))
        if lost_workers > self._report.faults[Kind.KILL_GATEWAY_WORKER]:
            self._report.add_problem("a gateway's worker exited by itself; search the logs for gateway.worker_lost")

    def _check_memory(self) -> None:
        for name in self._memory:
            memory = measure_growth(self._memory[name])
            message = f"{name} grew by {memory:.1f} MiB"
            if memory > MAX_GROWTH_MIB:
                self._report.add_problem(message)
            else:
                self._report.log(message)

    async def _expect_none(self, find: Callable[[], Awaitable[list[str]]]) -> None:
        deadline = self._report.now() + self._cluster.settings.resume_seconds + CLEANUP_SECONDS
        while leftovers := await find():
            if self._report.now() > deadline:
                self._report.add_problem(f"{len(leftovers)} left over: {'; '.join(leftovers[:30])}")
                return
            await asyncio.sleep(SAMPLE_SECONDS)

    async def _find_work(self) -> list[str]:
        cluster = self._cluster
        leftovers = []
        for fields in (REQUESTS, KV_TOKENS):
            if (count := await wait_until_idle(cluster.store, cluster.keys, SAMPLE_SECONDS, fields)) != 0:
                leftovers.append(f"the engines' {' + '.join(fields)} is {count}")
        for gateway in GATEWAYS:
            async with cluster.http.get(f"{cluster.read_listeners(gateway)[-1]['admin']}/v1/status") as response:
                if count := (await response.json())["streams"]:
                    leftovers.append(f"{gateway} has {count} streams")
        return leftovers

    async def _find_keys(self) -> list[str]:
        root = self._cluster.keys.nodes.removesuffix("nodes/")
        entries = {kv.key.removeprefix(root): kv for kv in (await self._cluster.store.range(root)).kvs}
        if self._cluster.valkey:
            entries |= {kv.key.removeprefix(root): kv for kv in await self._read_valkey(root)}
        streams = [decode(StreamRecord, kv.value) for key, kv in entries.items() if key.startswith("streams/")]
        leftovers = [
            f"stream {record.stream} of {record.owner} is {record.state}"
            for record in streams
            if record.state not in TERMINAL
        ]
        deletable = {record.stream for record in streams if self._can_delete_journal(record)}
        for key, kv in entries.items():
            is_orphan = _JOURNAL_KEYS.fullmatch(key) and key.split("/")[1] not in deletable
            will_expire = kv.lease and (_EXPIRING_KEYS.fullmatch(key) or is_orphan)
            if not will_expire and not _DURABLE_KEYS.fullmatch(key):
                leftovers.append(f"key {key}{' (leased)' if kv.lease else ''}")
        return leftovers

    async def _read_valkey(self, root: str) -> list[KeyValue]:
        store = self._cluster.valkey.connect()
        try:
            return [
                kv for prefix in ("streams/", "prompts/", "tokens/") for kv in (await store.range(root + prefix)).kvs
            ]
        finally:
            await store.close()

    def _can_delete_journal(self, record: StreamRecord) -> bool:
        """A gateway tries once, after the resume window. If it or the store is gone then, the journal expires."""
        age = time.time() - datetime.fromisoformat(record.updated_at).timestamp()
        ended_at = self._report.now() - age
        delay = self._cluster.settings.resume_seconds + LONGEST_SECONDS + AFTERMATH_SECONDS  # the gateway may be frozen
        timeline = self._report.timeline
        has_outage = timeline.find(timeline.store_outages, Span(ended_at, ended_at + delay))
        is_gateway_gone = record.owner.startswith((GATEWAYS[1], "node/"))  # a daemon ends the orphans of a dead one
        return not is_gateway_gone and not has_outage

    async def _find_files(self) -> list[str]:
        """Find whatever is named after a group or a launch, except the logs, and unfinished downloads."""
        cluster = self._cluster
        folders = [folder for node in NODES for folder in (cluster.state_dir(node), cluster.run_dir(node))]
        paths = [path for folder in folders for path in folder.rglob("*")]
        paths = [path for path in paths if path.name.lstrip(".").startswith((*POOLS, *SLEEPING_POOLS))]
        paths += (cluster.folder / "hub").rglob("*.incomplete")
        return [f"file {path}" for path in paths if path.suffix != ".log"]

    def _count_open_files(self, name: str) -> int:
        """Leave out the connection pools for Valkey, which keep their peak size, as far as they are within bounds."""
        process = psutil.Process(self._survivors[name].pid)
        ports = Counter(connection.raddr.port for connection in process.net_connections("tcp") if connection.raddr)
        servers = self._cluster.valkey.servers if self._cluster.valkey else ()
        pooled = sum(min(ports[server.port], MAX_CALLS) for server in servers)
        self._report.log(f"{name} has {process.num_fds()} open files, {pooled} of them to Valkey", is_printed=False)
        return process.num_fds() - pooled

    async def _find_open_files(self) -> list[str]:
        growth = {name: self._count_open_files(name) - before for name, before in self._open_files.items()}
        return [f"{count} open files of {name}" for name, count in growth.items() if count > MAX_GROWTH_FILES]

    async def _find_launches(self) -> list[str]:
        leftovers = []
        for launch in self._footprints.values():
            for leftover in await left_of(self._cluster.store, self._cluster.keys, launch):
                # It may have made a file since its daemon's last scan, and a daemon deletes only what it has seen.
                if launch.launch in self._cluster.killed_in_start and leftover.startswith("/dev/shm/"):
                    self._report.log(f"allowed: {launch.launch} was killed in its start and left {leftover}")
                else:
                    leftovers.append(leftover)
        return leftovers
