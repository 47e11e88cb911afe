"""Real controllers on the in-memory store, with stand-ins for the daemons.

The stand-ins start whatever is specified and drain whatever is asked, without regard for the pool's rules, so that
`check` judges the controller alone.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any

import pytest
import structlog
from msgspec.structs import replace

from infctl.domain.errors import StoreUnavailable
from infctl.domain.operations.planner.spec import RolloutPolicy
from infctl.ports.store import Compare, Delete, Op, Put, TxnResult
from infctl.store.codec import BadRecord, Record, decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import (
    EndpointRecord,
    EventRecord,
    Generation,
    GroupSpec,
    GroupStatus,
    LaunchRecord,
    NodeLease,
    NodeStatus,
    PoolSpec,
    RoleSpec,
)
from infctl.store.records.controller import Leader, PoolStatus
from infctl.store.records.gpus import GpuRecord
from infctl.store.records.intents import Hold, Intent, IntentStatus
from infctl.store.records.models import ModelCopy, ModelReport
from infctl.store.spec_hash import template_hash
from infctl_daemon.controller import driver, election, service
from infctl_daemon.controller.service import Controller
from tests.support.clients.stream_client import until
from tests.support.store.memory_store import MemoryStore

K = Keys()


class Connection:
    """One daemon's connection to the store. `before_write` may raise, or clear `running` to freeze the daemon."""

    def __init__(self, store: MemoryStore) -> None:
        self._store = store
        self.running = asyncio.Event()
        self.running.set()
        self.dead = False
        self.before_write: Callable[[Sequence[Compare], Sequence[Op]], None] = lambda compares, ops: None

    def __getattr__(self, name: str) -> Any:
        async def call(*arguments: Any, **options: Any) -> Any:
            await self._turn()
            return await getattr(self._store, name)(*arguments, **options)

        return call

    async def _turn(self) -> None:
        await asyncio.sleep(0)
        if self.dead:
            raise StoreUnavailable("killed")
        await self.running.wait()

    async def txn(self, compares: Sequence[Compare], then: Sequence[Op], orelse: Sequence[Op] = ()) -> TxnResult:
        await self._turn()
        if any(op.key != K.controller_leader for op in then):
            self.before_write(compares, then)
        await self._turn()
        return await self._store.txn(compares, then, orelse)

    async def watch(self, prefix: str, *, start_revision: int) -> AsyncIterator[Any]:
        async with contextlib.aclosing(self._store.watch(prefix, start_revision=start_revision)) as items:
            async for item in items:
                await self.running.wait()
                yield item


class MemoryCluster:
    def __init__(self) -> None:
        self.store = MemoryStore()
        self.connections: dict[str, Connection] = {}
        self.controllers: dict[str, Controller] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.leases: dict[str, int] = {}
        self.starts = True  # whether new groups become ready
        self.loading: set[str] = set()  # groups that do not become ready yet
        self.check: Callable[[], None] = lambda: None  # called after each of the daemons' steps

    def all[R: Record](self, kind: type[R], prefix: str, suffix: str = "") -> dict[str, R]:
        """Return the readable records below `prefix`, by the rest of their key without `suffix`."""
        records = {}
        for kv in self.store.under(prefix):
            with contextlib.suppress(BadRecord):
                if kv.key.endswith(suffix):
                    records[kv.key[len(prefix) :].removesuffix(suffix)] = decode(kind, kv.value)
        return records

    @property
    def groups(self) -> dict[str, GroupSpec]:
        return self.all(GroupSpec, K.groups, "/spec")

    @property
    def ready(self) -> set[str]:
        return {name for name, endpoint in self.all(EndpointRecord, K.endpoints).items() if endpoint.state == "ready"}

    @property
    def status(self) -> PoolStatus | None:
        return self.all(PoolStatus, K.pools, "/status").get("p")

    @property
    def leader(self) -> str:
        return next((leader.node for leader in self.all(Leader, K.controller_leader).values()), "")

    def events(self) -> Counter[str]:
        return Counter(event.kind for event in self.all(EventRecord, K.events).values())

    async def add_node(self, name: str, gpus: int) -> None:
        lease = self.leases[name] = (await self.store.grant(3600)).id
        record = NodeLease(node=name, boot_id="b", incarnation="i")
        devices = [GpuRecord(name=f"gpu{n}", pci=f"0{n}", index=n, uuid=f"GPU-{n}", state="ok") for n in range(gpus)]
        await self.store.put(K.node_lease(name), encode(record), lease=lease)
        models = ModelReport(copies=[ModelCopy(model="/m", is_complete=True)])
        await self.store.put(K.node_status(name), encode(NodeStatus(node=name, gpus=devices, models=models)))

    def start(self, node: str) -> Connection:
        connection: Any = Connection(self.store)
        self.connections[node] = connection
        quiet = structlog.wrap_logger(structlog.ReturnLogger(), processors=[])
        self.controllers[node] = Controller(connection, K, node, 3600, quiet, asyncio.Event().wait)
        self.controllers[node].registered.set()
        self.tasks[node] = asyncio.create_task(self.controllers[node].run())
        return connection

    async def stop(self, node: str, *, kill: bool = False) -> None:
        self.connections[node].dead = kill
        self.connections[node].running.set()
        self.tasks[node].cancel()
        await asyncio.wait([self.tasks.pop(node)])

    async def expire_leader(self) -> None:
        kv = await self.store.get(K.controller_leader)
        assert kv is not None
        self.store.expire(kv.lease)

    async def apply(self, replicas: int, *arguments: str, **fields: Any) -> None:
        template = GroupSpec(
            name="", pool="", node="", model_path="/m", max_running=1, max_queued=1, engine_args=list(arguments)
        )
        roles = {"unified": RoleSpec(replicas=replicas, template=template)}
        self.pool = replace(PoolSpec(name="p", model="m", roles=roles, rollout=RolloutPolicy(min_healthy=0)), **fields)
        await self.store.put(K.pool_spec("p"), encode(self.pool))

    def is_complete(self) -> bool:
        status = self.status
        groups = self.groups
        wanted = template_hash(self.pool)
        hashes = [group.template_hash for group in groups.values()]
        whole = hashes == [wanted] * self.pool.roles["unified"].replicas and self.ready == groups.keys()
        return whole and status is not None and (status.state, status.stable) == ("complete", wanted)

    async def until(self, condition: Callable[[], object], what: str) -> None:
        """Let the daemons work until the condition holds."""

        async def step() -> object:
            self.check()
            if not self.store.unavailable:
                await self._run_intents()
                await self._run_groups()
            self.check()
            return condition()

        await until(step, 60, what, every=0.002)

    async def plans(self, node: str, count: int = 5) -> None:
        """Wait until the leader has planned this many more times."""

        def planned() -> int:
            rows = next(rows for metric, rows in self.controllers[node].metrics() if "plan" in metric.name)
            return sum(rows[()].counts)  # type: ignore[union-attr]

        goal = planned() + count
        await self.until(lambda: planned() >= goal, "more plans")

    async def _run_groups(self) -> None:
        endpoints = self.all(EndpointRecord, K.endpoints)
        holds = self.all(Hold, K.groups, "/hold")
        for name, spec in self.groups.items():
            may_start = self.starts and name not in self.loading
            if name in endpoints or name in holds or not may_start or not await self._lives(spec.node):
                continue
            number = self.all(Generation, K.groups, "/generation").get(name, Generation(generation=0, launch=""))
            generation = number.generation + 1
            launch = f"{name}-{number.generation + 1}"
            endpoint = EndpointRecord(
                group=name, pool=spec.pool, node=spec.node, generation=generation, launch=launch, url="", model="m",
                revision="", tokenizer="", tokenizer_digest="", context_length=1, vocab_size=1, max_running=1,
                max_queued=1,
            )  # fmt: skip
            ops = [
                Put(K.group_generation(name), encode(Generation(generation=generation, launch=launch))),
                Put(K.group_launch(name, launch), encode(LaunchRecord(launch=launch, group=name, node=spec.node))),
                Put(K.endpoint(name), encode(endpoint), self.leases[spec.node]),
                self._status(spec, "ready"),
            ]
            await self.store.txn([], ops)

    async def _run_intents(self) -> None:
        closed = self.all(IntentStatus, K.intents)
        for name, intent in self.all(Intent, K.intents).items():
            spec = self.groups.get(intent.target.removeprefix("group/"))
            if spec is None or any(key.startswith(name) for key in closed) or not await self._lives(spec.node):
                continue
            hold = Hold(group=spec.name, intent=name, by=intent.target, state="drained", actor=intent.actor)
            ops: list[Op] = [
                Delete(K.endpoint(spec.name)),
                Put(K.group_hold(spec.name), encode(hold)),
                Put(K.intent_status(name, spec.node), encode(IntentStatus(intent=name, executor="", state="done"))),
                self._status(spec, "idle"),
            ]
            await self.store.txn([], ops)

    async def _lives(self, node: str) -> bool:
        return await self.store.get(K.node_lease(node)) is not None

    def _status(self, spec: GroupSpec, phase: str) -> Put:
        status = GroupStatus(group=spec.name, node=spec.node, phase=phase, spec_revision=self.store.revision)
        return Put(K.group_status(spec.name), encode(status))


@contextlib.asynccontextmanager
async def memory_cluster(monkeypatch: pytest.MonkeyPatch, *gpus: int) -> AsyncIterator[MemoryCluster]:
    """Nodes n1, n2, ... have these numbers of GPUs; n1 runs the controller, which hardly waits between plans."""
    for module, name, value in (
        (driver, "REST_SECONDS", (0.0, 0.0)),
        (driver, "IDLE_PLAN_SECONDS", 0.005),
        (election, "JITTER", 0.0),
        (service, "RETRY_SECONDS", 0.002),
    ):
        monkeypatch.setattr(module, name, value)
    cluster = MemoryCluster()
    try:
        for number, count in enumerate(gpus, 1):
            await cluster.add_node(f"n{number}", count)
        cluster.start("n1")
        await cluster.until(lambda: cluster.leader == "n1", "n1 leads")
        yield cluster
    finally:
        for node in list(cluster.tasks):
            await cluster.stop(node)
        await cluster.store.close()
