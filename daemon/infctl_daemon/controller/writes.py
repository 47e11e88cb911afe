"""Turns the planner's actions into transactions.

Invariants: an action and its event are one transaction; it applies only if the controller is not paused, and if the
pool, the group and the nodes that it was decided on are as in the snapshot.
"""

from collections.abc import Sequence
from typing import cast

from msgspec.structs import replace

from infctl.domain.causes import Cause
from infctl.domain.operations.intents import FOR_DAEMONS, IntentKind, State
from infctl.domain.operations.planner.actions import Action, Create, Drain, Fence, Remove, Update
from infctl.domain.operations.planner.spec import State as PoolState
from infctl.ports.store import Compare, Delete, Op, Put, Store
from infctl.store.codec import decode_stored, encode
from infctl.store.fence import BY_INFCTL, NOTICE_TTL, fence
from infctl.store.intent_timer import with_timer
from infctl.store.notifications import notify, notify_hosts
from infctl.store.records.cluster import EventRecord, GroupSpec, Host
from infctl.store.records.controller import CONTROLLER, PoolStatus, RolloutControl
from infctl.store.records.intents import Intent, IntentStatus
from infctl.store.records.models import WantedModels
from infctl.store.stamp import event_id, intent_id, now_text
from infctl_daemon.controller.election import Leadership
from infctl_daemon.controller.snapshot import Snapshot
from infctl_daemon.runtime.log import Logger

RETENTION_SECONDS = 6 * 3600.0  # events and closed intents
KEYS_PER_LEASE = 128  # with roles on, newer servers check every key of a lease on each put

Change = tuple[list[Compare], list[Op]]


def build_event(kind: str, subject: str, message: str, **fields: object) -> EventRecord:
    return EventRecord(at=now_text(), kind=kind, subject=subject, actor=CONTROLLER, message=message, fields=fields)


class Writes:
    """The writes of one plan. Each returns whether it was applied, and raises Deposed or StoreError."""

    def __init__(self, store: Store, leadership: Leadership, snapshot: Snapshot, log: Logger) -> None:
        self._store = store
        self._leadership = leadership
        self._snapshot = snapshot
        self._keys = snapshot.keys
        self._log = log
        self._lease = self._lease_uses = 0

    async def apply(self, action: Action) -> bool:
        snapshot = self._snapshot
        keys = self._keys
        name = action.group
        spec = _spec_of(action) if isinstance(action, Create) else snapshot.groups[name]
        nodes = ", ".join(f"node/{host.node}" for host in spec.placement)
        compares: list[Compare] = []
        match action:
            case Create():
                kind = "created"
                message = f"on {nodes}: {action.reason}"
                compares = [Compare.absent(keys.group_spec(name))]
                compares += snapshot.unchanged(*(keys.node_spec(host.node) for host in spec.placement))
                ops: list[Op] = [Put(keys.group_spec(name), encode(spec)), Delete(keys.group_hold(name))]
                ops += notify_hosts(keys, spec)
            case Update():
                kind = "updated"
                message = "restart and drain settings from the pool's template"
                template = cast("GroupSpec", action.template)
                stored = decode_stored(GroupSpec, snapshot.kvs[keys.group_spec(name)].value)
                updated = replace(spec, restart=template.restart, drain=template.drain, standby=template.standby)
                ops = [Put(keys.group_spec(name), stored.encode(updated))]
            case Drain():
                kind = "draining"
                message = action.reason
                ops = await self._build_drain(spec, action)
            case Fence():
                kind = "fenced"
                message = action.reason
                compares, ops = await self._build_fence(name, action.reason, end=False)
            case Remove():
                kind = "removed"
                message = f"from {nodes}: {action.reason}"
                ops = []
                if action.fence:
                    compares, ops = await self._build_fence(name, action.reason, end=True)
                compares += snapshot.unchanged(keys.endpoint(name), keys.group_generation(name))
                ops += await self._build_removal(name, fenced=bool(ops))
        compares += snapshot.unchanged(keys.group_spec(name), keys.group_hold(name))
        compares += snapshot.unchanged(*(keys.node_lease(host.node) for host in spec.placement))
        record = build_event(
            f"group.{kind}", f"group/{name}", message, pool=spec.pool, template_hash=spec.template_hash
        )
        return await self._write(spec.pool, compares, ops, [record])

    async def status(self, status: PoolStatus, events: Sequence[EventRecord]) -> bool:
        value = encode(replace(status, updated_at=now_text()))
        ops: list[Op] = [Put(self._keys.pool_status(status.pool), value)]
        control = self._snapshot.controls.get(status.pool)
        if control and control.promoted and not _may_use_promotion(status, control.promoted):
            # otherwise it would also promote a retry, or a later rollout of the same template
            key = self._keys.pool_rollout(status.pool)
            stored = decode_stored(RolloutControl, self._snapshot.kvs[key].value)
            ops.append(Put(key, stored.encode(replace(control, promoted=""))))
        return await self._write(status.pool, [], ops, events)

    async def wanted_models(self, wanted: WantedModels) -> bool:
        key = self._keys.wanted_models
        stored = self._snapshot.kvs.get(key)
        value = encode(wanted) if wanted.paths or wanted.pulls else None
        if value == (stored.value if stored else None):
            return False
        return await self._leadership.write([], [Put(key, value) if value else Delete(key)])

    async def forget(self, pool: str) -> bool:
        """Delete the status of a pool without templates, and whatever daemons wrote for a deleted one."""
        keys = self._keys
        ops: list[Op] = [Delete(keys.pool_status(pool))]
        if keys.pool_spec(pool) not in self._snapshot.kvs:
            ops = [Delete(f"{keys.pools}{pool}/", prefix=True), Delete(keys.disruption(pool))]
        return await self._write(pool, [], ops, [])

    async def announce(self, record: EventRecord) -> bool:
        """Write an event about the controller itself."""
        self._log.warning(record.kind, subject=record.subject, why=record.message)
        return await self._leadership.write(
            [], [Put(self._keys.event(event_id()), encode(record), await self._retention_lease())]
        )

    async def _write(self, pool: str, compares: list[Compare], ops: list[Op], events: Sequence[EventRecord]) -> bool:
        keys = self._keys
        pool_unchanged = self._snapshot.unchanged(keys.pool_spec(pool), keys.pool_status(pool), keys.pool_rollout(pool))
        event_puts = [Put(keys.event(event_id()), encode(record), await self._retention_lease()) for record in events]
        succeeded = await self._leadership.write(
            [Compare.absent(keys.controller_pause), *pool_unchanged, *compares], [*ops, *event_puts]
        )
        if succeeded:
            for record in events:
                self._log.info(record.kind, subject=record.subject, why=record.message)
        return succeeded

    async def _retention_lease(self) -> int:
        if self._lease_uses % KEYS_PER_LEASE == 0:
            self._lease = (await self._store.grant(RETENTION_SECONDS)).id
        self._lease_uses += 1
        return self._lease

    async def _build_drain(self, spec: GroupSpec, action: Drain) -> list[Op]:
        generation = self._snapshot.generations.get(spec.name)
        intent = Intent(
            intent=intent_id(),
            kind=str(IntentKind.DRAIN),
            target=f"group/{spec.name}",
            generation=generation.generation if generation else 0,
            actor=CONTROLLER,
            reason=action.reason,
            at=now_text(),
            parameters={"deadline_s": spec.drain.deadline, "below_min": action.below_min, "faulty": action.is_faulty},
        )
        put = Put(self._keys.intent(intent.intent), encode(await with_timer(self._store, intent)))
        return [put, *notify(self._keys, [spec.node], intents=[intent.intent])]

    async def _build_fence(self, group: str, evidence: str, *, end: bool) -> Change:
        if (target := self._snapshot.fence_target(group)) is None:
            return [], []
        is_host_lost = not all(self._snapshot.is_alive(host.node) for host in target.spec.placement)
        lease = (await self._store.grant(NOTICE_TTL)).id if end else 0
        cause = Cause.HOST_LOST if is_host_lost else Cause.DELETED
        return fence(self._keys, target, by=CONTROLLER, cause=cause, evidence=evidence, notice_lease=lease)

    async def _build_removal(self, group: str, *, fenced: bool) -> list[Op]:
        """Delete the group's keys except its generation (R1), and close its intents: the name will be used again."""
        snapshot = self._snapshot
        keys = self._keys
        ops: list[Op] = [Delete(keys.group_spec(group)), Delete(keys.group_hold(group))]
        if not snapshot.has_processes(group):
            ops.append(Delete(keys.group_status(group)))
        if not fenced:
            ops.append(Delete(f"{keys.group(group)}launches/", prefix=True))
        for intent in snapshot.open_intents():
            if intent.target == f"group/{group}" and intent.kind in FOR_DAEMONS:
                name = intent.intent
                lease = await self._retention_lease()
                closed = IntentStatus(
                    intent=name, executor=CONTROLLER, state=str(State.EXPIRED), outcome="expired",
                    message="the controller removed the group", updated_at=now_text(),
                )  # fmt: skip
                ops.append(Put(keys.intent(name), snapshot.kvs[keys.intent(name)].value, lease))
                for executor in snapshot.intent_status.get(name) or (BY_INFCTL,):
                    ops.append(Put(keys.intent_status(name, executor), encode(closed), lease))
        return ops


def _may_use_promotion(status: PoolStatus, template_hash: str) -> bool:
    """Check whether the rollout of this template is still under way."""
    is_newest = bool(status.history) and status.history[0].template_hash == template_hash
    has_failed = status.state in (PoolState.FAILED, PoolState.REVERTING, PoolState.REVERTED)
    return is_newest and not has_failed and status.stable != template_hash


def _spec_of(action: Create) -> GroupSpec:
    hosts = [Host(node=host.node, gpus=list(host.gpus)) for host in action.hosts]
    return replace(
        cast("GroupSpec", action.template),
        name=action.group,
        pool=action.pool,
        role=action.role,
        node=hosts[0].node,
        hosts=hosts if len(hosts) > 1 or hosts[0].gpus else [],
        template_hash=action.template_hash,
        created_at=now_text(),
    )
