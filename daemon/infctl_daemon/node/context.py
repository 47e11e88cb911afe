"""State shared by all groups of a daemon: the store and its writers, directories, ports and the cluster snapshot."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp

from infctl.adapters.migrating_store import MigratingStore
from infctl.adapters.request_store_finder import RequestStoreFinder
from infctl.domain.engine.cores import Share
from infctl.domain.engine.hub import Repo
from infctl.domain.errors import NotFound
from infctl.domain.model import Limits
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import PoolSpec, StreamRecord
from infctl_daemon.engine.tls import EngineTls
from infctl_daemon.node.cluster.events import EventWriter
from infctl_daemon.node.cluster.rank_keys import RankKeys
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.cluster.status import StatusWriter
from infctl_daemon.node.cluster.transactions import GroupTransactions
from infctl_daemon.node.counters import NodeCounters
from infctl_daemon.node.gpu_port import GpuPort, NoGpus
from infctl_daemon.node.images import Images
from infctl_daemon.node.launch_lock import LaunchLock
from infctl_daemon.proc.drivers import DriverChoice
from infctl_daemon.proc.ports import PortReservations
from infctl_daemon.proc.session import SessionDriver
from infctl_daemon.proc.state_file import StateFile
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.recorder import Recorder
from infctl_daemon.runtime.tasks import TaskSet


@dataclass(frozen=True, slots=True)
class GpuSuspicion:
    """A suspicion about a GPU of this node's member. `ends`: stop the launch once its streams finish."""

    why: str = ""
    ends: bool = False
    finding: str = ""


@dataclass(frozen=True, slots=True)
class HubSettings:
    """`hub` of node.yaml."""

    cache_dir: str = ""
    token_file: Path | None = None


@dataclass(slots=True)
class Download:
    """One commit's download, which all who need it share. Sizes are in bytes. One that has failed keeps its `error`."""

    repo: Repo
    task: asyncio.Task[str] | None = None
    waiters: int = 0
    done: int = 0
    total: int = 0
    error: str = ""


@dataclass(slots=True)
class Downloads:
    by_receipt: dict[Path, Download] = field(default_factory=dict)
    commits: dict[str, str] = field(default_factory=dict)  # the pools' commits as last read, by their keys
    # by repository; none of its downloads begins while its lock is held
    removals: defaultdict[str, asyncio.Lock] = field(default_factory=lambda: defaultdict(asyncio.Lock))
    changed: asyncio.Event = field(default_factory=asyncio.Event)  # the node's report on its models is due

    @property
    def running(self) -> list[Download]:
        return [download for download in self.by_receipt.values() if download.task and not download.task.done()]


@dataclass(slots=True)
class NodeContext:
    """Created once by the agent."""

    node: str
    address: str  # where engines listen
    store: Store
    valkey: RequestStoreFinder
    keys: Keys
    limits: Limits
    transactions: GroupTransactions
    events: EventWriter
    status: StatusWriter
    rank_keys: RankKeys
    state: StateFile
    state_dir: Path
    run_dir: Path
    http: aiohttp.ClientSession  # opens a new connection for each request
    http_pool: aiohttp.ClientSession  # unlike `http`, it reuses connections
    engine_tls: EngineTls | None  # for new launches
    images: Images
    recorder: Recorder
    log: Logger
    lease: Callable[[], int]
    cluster: ClusterSnapshot = field(default_factory=ClusterSnapshot)
    containers: DriverChoice = field(default_factory=lambda: DriverChoice(SessionDriver(), {}))
    ports: dict[str, int] = field(default_factory=dict)
    cores: dict[str, Share] = field(default_factory=dict)  # of the groups whose cores the daemon has chosen
    port_reservations: PortReservations = field(default_factory=PortReservations)
    launch_lock: LaunchLock = field(default_factory=LaunchLock)
    counters: NodeCounters = field(default_factory=NodeCounters)
    stalled: dict[str, bool] = field(default_factory=dict)
    gpu_doubts: dict[str, GpuSuspicion] = field(default_factory=dict)  # by launch
    starting_groups: set[str] = field(default_factory=set)  # whose engines have yet to take their memory
    kv_events_failed: set[str] = field(default_factory=set)  # groups whose engines must go without KV events
    kv_store_failures: dict[str, int] = field(default_factory=dict)  # that a KV store may explain, by launch hash
    errors_without_kv_store: dict[str, str] = field(default_factory=dict)  # of failed starts, by launch hash
    kv_folders_in_use: dict[str, Path] = field(default_factory=dict)  # by the launches that sweep them
    gpus: GpuPort = field(default_factory=NoGpus)
    hub: HubSettings = HubSettings()
    downloads: Downloads = field(default_factory=Downloads)
    inherited_env: dict[str, str] = field(default_factory=dict, repr=False)  # beyond the basic variables
    advertise: str = ""  # the engines' address for gateways; "" means `address`
    read_api: str = ""  # the read API's URL for gateways; "" until it listens
    members_due_at: float = 0.0  # loop time by which other hosts have written their rank keys into a replaced store
    is_standby: bool = False  # in the copy that starts a standby, which has its own `state` and `launch_lock`
    _writes: TaskSet = field(default_factory=TaskSet)

    def record_soon(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a write in the background."""
        self._writes.start(work)

    def port_owner(self, group: str) -> str:
        """Return the group's key in `ports`."""
        return f"{group}/standby" if self.is_standby else group

    def log_of(self, group: str, launch: str = "", generation: int = 0) -> Logger:
        """Return a logger bound to the group and, where known, its pool, launch and generation."""
        spec = self.cluster.specs.get(group)
        fields = {"pool": spec[0].pool if spec else "", "group": group, "launch": launch, "generation": generation}
        return self.log.bind(**{name: value for name, value in fields.items() if value})

    def should_suspend_kills(self) -> bool:
        """Check whether at least half of four or more groups look bad, which points to the probe or the host (R6)."""
        # Among fewer groups, one or two real faults would be half.
        return len(self.stalled) >= 4 and 2 * sum(self.stalled.values()) >= len(self.stalled)

    async def read_pool(self, name: str) -> PoolSpec:
        """Read a pool that this node may not be watching. Raises NotFound, BadRecord or StoreError."""
        if (kv := await self.store.get(self.keys.pool_spec(name))) is None:
            raise NotFound(f"pool/{name} not found")
        return decode(PoolSpec, kv.value)

    async def find_request_store(self) -> RequestStore:
        """Return the store that has the records of streams. Raises StoreError."""
        valkey = await self.valkey.find()
        return MigratingStore(self.store, valkey, [self.keys.streams]) if valkey else self.store

    async def list_streams(self, launches: Collection[str], states: Collection[str]) -> list[StreamRecord]:
        """Return the streams on `launches` that are in one of `states`. Raises StoreError.

        The store also has every recent stream of the whole cluster, which is too much to read at once.
        """
        store = await self.find_request_store()
        records = []
        async for kv in store.scan(self.keys.streams):
            try:
                record = decode(StreamRecord, kv.value)
            except BadRecord:
                continue
            if record.launch in launches and record.state in states:
                records.append(record)
        return records
