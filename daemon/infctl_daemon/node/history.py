"""Notices a store that has lost history, and writes this node's running launches back into it (ADR 32).

Invariants: the daemon takes no lease and obeys no spec before the check has passed; the controller is paused before it
can see a launch that was written back; a repair that is interrupted is repeated.
"""

import asyncio
import contextlib
from dataclasses import dataclass, field

import msgspec

from infctl.domain.errors import StoreError, StoreUnavailable
from infctl.ports.store import Compare, Delete, Get, KeyValue, Op, Put
from infctl.store.codec import Record, encode, try_decode
from infctl.store.fault_notice import withdrawal_ops
from infctl.store.keys import Keys
from infctl.store.lost_history import record_loss
from infctl.store.records.cluster import EndpointRecord, Generation, GroupSpec, LaunchRecord
from infctl.store.records.controller import ControllerPause
from infctl.store.records.intents import Hold, Intent
from infctl.store.stamp import now_ms, now_text, text_of
from infctl_daemon.node.cluster.watcher import RETRY_SECONDS
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch.adopt import AdoptionFailed, check_living
from infctl_daemon.proc.state_file import GroupState, StateFile

REASON = "etcd has lost history"
MAX_DIFFERENCES = 100  # more than anyone reads, and far below etcd's limit for a value


class History:
    def __init__(self, context: NodeContext, member_files: StateFile) -> None:
        self._context = context
        self._files = (context.state, member_files)
        self._key = context.keys.node_history(context.node)
        self._has_changed = asyncio.Event()
        self._is_lost = False

    def note_change(self, key: str) -> None:
        match self._context.keys.parts(key):
            case ("groups" | "pools", _, "spec" | "generation" | "hold") | ("groups", _, "launches", _):
                self._has_changed.set()

    async def run(self) -> None:
        """Count the changes, until cancelled."""
        while True:
            await self._has_changed.wait()
            self._has_changed.clear()
            try:
                await self._count_change()
            except StoreError:
                self._has_changed.set()
            await asyncio.sleep(RETRY_SECONDS)

    async def _count_change(self) -> None:
        store = self._context.store
        version = (await store.txn([], [Put(self._key, encode(Record())), Get(self._key)])).gets[0][0].version
        store.require(self._key, version)
        with contextlib.suppress(OSError):  # an older count only hides the loss of the latest changes
            await asyncio.to_thread(self._context.state.save_history, version, now_ms())

    async def check(self) -> None:
        """Repair the store if it lacks something that this node has written. Raises StoreError."""
        context = self._context
        states = [file.read(group) for file in self._files for group in file.groups()]
        counter = await context.store.get(self._key)
        self._is_lost |= (counter.version if counter else 0) < context.state.node.history
        for state in filter(_is_running, states):  # state files of releases up to 0.3.0 have no count
            kv = await context.store.get(context.keys.group_generation(state.group))
            registered = _decode(Generation, kv) if kv else Generation(generation=0, launch="")
            self._is_lost |= registered is not None and registered.generation < state.generation
        if self._is_lost:
            await record_loss(context.store, context.keys, context.state.node.history_at_ms)
            await self._repair(states)
            await self._count_change()
        elif counter:
            context.store.require(self._key, counter.version)

    async def _repair(self, states: list[GroupState]) -> None:
        context = self._context
        store = context.store
        keys = context.keys
        prefixes = (keys.groups, keys.pools, keys.endpoints, keys.intents)
        stored = {kv.key: kv for prefix in prefixes for kv in (await store.range(prefix)).kvs}
        plan = RepairPlan(keys, context.node, stored)
        plan.add_all(states, list(filter(_is_running, states)))
        if plan.differences:
            await self._pause_controller(plan.differences)
        for ops in filter(None, plan.transactions):
            compares = [Compare.unchanged(op.key, stored[op.key].mod_revision if op.key in stored else 0) for op in ops]
            await self._write(compares, ops)
        if (old := await store.get(keys.node_lease(context.node))) and old.lease:
            await store.revoke(old.lease)  # with the endpoints that it had at the time of the snapshot
        context.members_due_at = asyncio.get_running_loop().time() + context.limits.lease_ttl  # as for any restart
        message = "; ".join([REASON, *plan.differences])
        context.log.error("store.replaced", message=message, hint="see infctl doctor")
        context.events.emit("store.replaced", f"node/{context.node}", message=message)

    async def _pause_controller(self, differences: list[str]) -> None:
        key = self._context.keys.controller_pause
        kv = await self._context.store.get(key)
        pause = _decode(ControllerPause, kv)
        pause = pause or ControllerPause(actor=f"node/{self._context.node}", reason=REASON, at=now_text())
        merged = tuple(sorted({*pause.differences, *differences}))[:MAX_DIFFERENCES]
        if merged != pause.differences:
            value = encode(msgspec.structs.replace(pause, differences=merged))
            await self._write([Compare.unchanged(key, kv.mod_revision if kv else 0)], [Put(key, value)])

    async def _write(self, compares: list[Compare], ops: list[Op]) -> None:
        if not (await self._context.store.txn(compares, ops)).succeeded:
            raise StoreUnavailable("another node is repairing the same records")


@dataclass
class RepairPlan:
    """The writes that make the store agree with one node's state files. No I/O."""

    keys: Keys
    node: str
    stored: dict[str, KeyValue]
    transactions: list[list[Op]] = field(default_factory=list)
    differences: list[str] = field(default_factory=list)

    def _get[R: Record](self, kind: type[R], key: str) -> R | None:
        return _decode(kind, self.stored.get(key))

    def add_all(self, states: list[GroupState], running: list[GroupState]) -> None:
        specs = {state.group: msgspec.convert(state.spec, GroupSpec) for state in running}
        for pool, record in {specs[state.group].pool: state.pool for state in running if not state.node_rank}.items():
            if self.keys.pool_spec(pool) not in self.stored:
                self.differences.append(f"pool/{pool} was missing; its spec is that of a running launch")
                self.transactions.append([Put(self.keys.pool_spec(pool), msgspec.json.encode(record))])
        self._drop_intents({f"node/{self.node}", *(f"group/{group}" for group in specs)})
        used_gpus = {gpu for spec in specs.values() for gpu in self._list_gpus(spec)}
        for state in states:
            if state in running:
                self.transactions.append(self._register(state, specs[state.group]))
            elif state.group not in specs and not state.node_rank:
                self.transactions.append(self._retire(state, used_gpus))

    def _list_gpus(self, spec: GroupSpec) -> list[str]:
        return [gpu for host in spec.placement if host.node == self.node for gpu in host.gpus]

    def _drop_intents(self, targets: set[str]) -> None:
        """A drain that was open at the time of the snapshot would stop what runs now."""
        for key in self.stored:
            intent = self._get(Intent, key) if key.startswith(self.keys.intents) else None
            if intent is not None and intent.target in targets and key == self.keys.intent(intent.intent):
                self.transactions.append([Delete(key), Delete(self.keys.intent_statuses(intent.intent), prefix=True)])

    def _register(self, state: GroupState, spec: GroupSpec) -> list[Op]:
        keys = self.keys
        group = state.group
        endpoint = self._get(EndpointRecord, keys.endpoint(group))
        ops: list[Op] = []
        if endpoint and endpoint.launch != state.launch and not state.node_rank:
            if endpoint.generation > state.generation:
                return []  # a later launch serves under this name
            ops += withdrawal_ops(keys, group)
        launch_key = keys.group_launch(group, state.launch)
        if launch_key not in self.stored:
            others = [key for key in self.stored if key.startswith(keys.group_launch(group, ""))]
            if state.node_rank and any(self._is_later_launch(key, state) for key in others):
                return []
            ops += map(Delete, others)
            started_at = text_of(state.started * 1000)
            record = LaunchRecord(launch=state.launch, group=group, node=spec.node, tp=spec.tp, started_at=started_at)
            ops.append(Put(launch_key, encode(record)))
        if state.plan and keys.launch_plan(group, state.launch) not in self.stored:
            ops.append(Put(keys.launch_plan(group, state.launch), msgspec.json.encode(state.plan)))
        if state.node_rank:
            return ops
        if keys.group_hold(group) in self.stored:
            self.differences.append(f"group/{group} runs, but etcd had it as drained")
            ops.append(Delete(keys.group_hold(group)))
        old = self._get(GroupSpec, keys.group_spec(group))
        if old is None or (old.placement, old.template_hash) != (spec.placement, spec.template_hash):
            before = f"had it {_describe(old)}" if old else "did not have it"
            self.differences.append(f"group/{group} runs {_describe(spec)}, but etcd {before}")
            ops.append(Put(keys.group_spec(group), encode(spec)))
        return [*ops, self._put_generation(state)]

    def _is_later_launch(self, key: str, state: GroupState) -> bool:
        """A member knows no generation."""
        record = self._get(LaunchRecord, key)
        return record is not None and record.started_at > text_of(state.started * 1000)

    def _retire(self, state: GroupState, used_gpus: set[str]) -> list[Op]:
        """Keep the generation of a group that has ended here, and keep it from starting beside its successor."""
        keys = self.keys
        group = state.group
        registered = self._get(Generation, keys.group_generation(group))
        ops: list[Op] = []
        if state.generation > (registered.generation if registered else 0):
            ops.append(self._put_generation(state))
        spec = self._get(GroupSpec, keys.group_spec(group))
        if spec is None or spec.node != self.node or state.unfinished:
            return ops
        if spec.template_hash:
            self.differences.append(f"etcd had group/{group} {_describe(spec)}, where it no longer runs")
            ops += [Delete(keys.group_spec(group)), Delete(keys.group_status(group))]
        elif used_gpus.intersection(self._list_gpus(spec)):
            self.differences.append(f"group/{group} is now drained, because another group runs on its GPUs")
            hold = Hold(
                group=group, intent="", by=f"group/{group}", state="drained", actor=f"node/{self.node}", reason=REASON
            )
            ops.append(Put(keys.group_hold(group), encode(hold)))
        return ops

    def _put_generation(self, state: GroupState) -> Put:
        key = self.keys.group_generation(state.group)
        old = self._get(Generation, key) or Generation(generation=0, launch="")
        generation = max(state.generation, old.generation)
        record = msgspec.structs.replace(old, generation=generation, launch=state.launch, owner=self.node, fenced=False)
        return Put(key, encode(record))


def _describe(spec: GroupSpec) -> str:
    return f"on node/{spec.node}" + (f" with template {spec.template_hash}" if spec.template_hash else "")


def _is_running(state: GroupState) -> bool:
    try:
        check_living(state)
        msgspec.convert(state.spec, GroupSpec)
    except AdoptionFailed, msgspec.ValidationError:
        return False
    return state.unfinished


def _decode[R: Record](kind: type[R], kv: KeyValue | None) -> R | None:
    return try_decode(kind, kv.value) if kv else None
