"""The owner's store writes for one group: launches, generations, the endpoint and the fault notice.

Invariants: a claim is saved to the state file before its event is posted; a launch has one notice, however often it is
retried; without a definite result from the store a method raises, and the caller retries (R5).
"""

import asyncio
import contextlib
import time
from collections.abc import Callable

import msgspec

from infctl.domain.causes import Cause
from infctl.domain.group import events as ev
from infctl.domain.group.events import GroupEvent
from infctl.ports.store import Get
from infctl.store.codec import BadRecord, decode, try_decode
from infctl.store.pool_revisions import pool_for_revision
from infctl.store.records.cluster import EndpointRecord, FaultNotice, GroupSpec, PoolSpec, Secret
from infctl.store.records.controller import PoolStatus
from infctl.store.stamp import now_ms
from infctl_daemon.node.cluster.fault_notices import FaultNotices
from infctl_daemon.node.cluster.transactions import ClaimRejected
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import endpoint, engine_info, hosts, lifecycle
from infctl_daemon.node.launch.standby import Standby
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc import exit_records
from infctl_daemon.proc.state_file import GroupState
from infctl_daemon.runtime import crash

STORE_DEADLINE = 15.0
SETTINGS_TIMEOUT = 3.0


def fault_fields(notice: FaultNotice) -> dict[str, str]:
    return {"reason": notice.reason, "fault_id": notice.fault_id}


MAX_GPU_WAIT_SECONDS = 60.0  # a driver has long freed the memory of dead ranks by then


class Registrar:
    """Methods raise StoreError, BadRecord or TimeoutError when the result is not definite."""

    def __init__(self, context: NodeContext, group: str) -> None:
        self._context = context
        self._group = group
        self._disk_problem = ""
        self.notices = FaultNotices(context.node, group)
        self._refused_since: float | None = None

    async def _check_gpus(self, spec: GroupSpec) -> str:
        """Return why the GPUs cannot take the group. Only a fault keeps a group down that has run here."""
        context = self._context
        if refusal := await context.gpus.refuse(spec):
            self._refused_since = self._refused_since or time.monotonic()
            is_overdue = time.monotonic() - self._refused_since >= MAX_GPU_WAIT_SECONDS
            if not is_overdue or not context.state.read(self._group).generation:
                return refusal
            if fault := await context.gpus.refuse(spec, faults_only=True):
                return fault
            message = f"starting because no fault is known, after {refusal}"
            context.events.emit("launch.warning", f"group/{self._group}", message=message)
        self._refused_since = None
        return ""

    async def claim_launch(self, above: int, standby: Standby) -> tuple[GroupEvent, Launch | None]:
        """Claim the next launch, or defer if a prerequisite is missing."""
        context = self._context
        spec_entry = context.cluster.specs.get(self._group)
        if spec_entry is None:
            return ev.ClaimDeferred("the group's specification was deleted"), None
        spec, _ = spec_entry
        pool = context.cluster.pools.get(spec.pool)
        if pool is None:
            return ev.ClaimDeferred(f"waiting for pool {spec.pool}, which does not exist"), None
        if obstacle := hosts.find_obstacle(context, spec):
            return ev.ClaimDeferred(obstacle), None
        if obstacle := await self._check_gpus(spec):
            return ev.ClaimDeferred(obstacle), None
        standby_id = await standby.offer()
        state = context.state.read(self._group)
        if self._disk_problem and not await self._save_claim(state):  # or every try would use up a generation
            return ev.ClaimDeferred(self._disk_problem), None
        lease = context.lease()
        crash.point("claim")
        async with asyncio.timeout(STORE_DEADLINE):
            pool_status = await self._read_pool_status(pool.name) if spec.template_hash else None
            claim = await context.transactions.claim_launch(spec, max(above, state.generation), lease, standby_id)
        if isinstance(claim, ClaimRejected):
            return ev.ClaimRefused("", claim.why), None
        crash.point("claimed")
        claimed = state.begun(claim.launch, lease=lease, generation=claim.generation)
        if not await self._save_claim(claimed):
            return ev.ClaimDeferred(self._disk_problem), None
        # use the latest specification, as the state machine assumes
        spec = context.cluster.specs.get(self._group, spec_entry)[0]
        pool = pool_for_revision(context.cluster.pools.get(spec.pool, pool), pool_status, spec.template_hash)
        launch = Launch(claim.launch, spec, pool, claim.generation, lease=lease)
        is_stable = pool_status is not None and pool_status.stable == spec.template_hash
        has_served = is_stable or state.served == launch.settings_hash
        return ev.LaunchClaimed(claim.launch, claim.generation, has_served), launch

    async def _save_claim(self, state: GroupState) -> bool:
        """Return whether it is on disk. Otherwise nothing may start, because the next daemon would not find it."""
        try:
            await asyncio.to_thread(self._context.state.write, state)
            self._disk_problem = ""
        except OSError as error:
            self._disk_problem = f"waiting until the daemon can write to {self._context.state_dir}: {error.strerror}"
        return not self._disk_problem

    async def resolve_pool(self, spec: GroupSpec) -> PoolSpec | None:
        """Return the pool as a launch of this spec would get it."""
        async with asyncio.timeout(STORE_DEADLINE):
            pool_status = await self._read_pool_status(spec.pool) if spec.template_hash else None
        pool = self._context.cluster.pools.get(spec.pool)
        return pool_for_revision(pool, pool_status, spec.template_hash) if pool else None

    async def _read_pool_status(self, pool: str) -> PoolStatus | None:
        """Read the pool's revisions. The status changes with every replica, so nodes do not watch it."""
        kv = await self._context.store.get(self._context.keys.pool_status(pool))
        return try_decode(PoolStatus, kv.value) if kv else None  # a bad status must not keep the pool's replicas down

    async def claim_generation(self, name: str, current: Launch | None, above: int) -> GroupEvent:
        """Claim the next generation for the running launch; `current` is its local state."""
        lease = self._context.lease()
        async with asyncio.timeout(STORE_DEADLINE):
            claim = await self._context.transactions.claim_generation(self._group, name, above, lease)
        if isinstance(claim, ClaimRejected):
            return ev.ClaimRefused(name, claim.why)
        crash.point("generation")
        await self._save_generation(current, claim.generation, lease)
        return ev.GenerationClaimed(name, claim.generation)

    async def _save_generation(self, launch: Launch | None, generation: int, lease: int) -> None:
        """Save a newly claimed generation to the state file."""
        if launch is not None:
            launch.generation = generation
            launch.lease = lease
            await lifecycle.record(self._context, launch)

    async def publish(self, launch: Launch, generation: int, state: str, draining: Callable[[], bool]) -> GroupEvent:
        """Write the endpoint with `state`, or as draining while the group drains.

        An adopted launch whose state file lacks its settings is first published without them, because learning them
        takes seconds. A stalled engine is not asked: it would not answer.
        """
        event = await self._write_endpoint(launch, generation, state, draining)
        if isinstance(event, ev.EndpointPublished) and launch.token_limit is None and state == "ready":
            await engine_info.learn_settings(launch, self._context.inherited_env, SETTINGS_TIMEOUT)
            if not launch.ending:
                await lifecycle.record(self._context, launch)
                return await self._write_endpoint(launch, generation, state, draining)
        return event

    async def _write_endpoint(
        self, launch: Launch, generation: int, state: str, draining: Callable[[], bool]
    ) -> GroupEvent:
        name = launch.name
        if launch.parsers is None:
            await engine_info.learn_parsers(launch)
        if not launch.version:
            await engine_info.learn_version(launch)
        record = endpoint.build_record(self._context, launch, generation, state)
        secret = Secret(launch=name, api_key=launch.api_key, admin_key=launch.admin_key)
        lease = self._context.lease()
        transactions = self._context.transactions
        async with asyncio.timeout(STORE_DEADLINE):
            registered = await transactions.recall(self._group, name)
            if registered is not None and registered.generation > generation:
                # claimed by a previous run that died before saving it
                await self._save_generation(launch, registered.generation, lease)
                return ev.GenerationClaimed(name, registered.generation)
            was_draining = await self._was_draining()

            def is_withdrawn() -> bool:
                return draining() or (was_draining and self._may_be_held())

            while True:
                as_draining = is_withdrawn()
                record = msgspec.structs.replace(
                    record,
                    state="draining" if as_draining else state,
                    conversation_seconds=launch.conversation_seconds if as_draining and state != "unfit" else 0.0,
                )
                rejection = await transactions.publish(record, secret, lease)
                if rejection or as_draining == is_withdrawn():
                    break  # otherwise a drain started or was cancelled during the write
        crash.point("published")
        return ev.ClaimRefused(name, rejection.why) if rejection else ev.EndpointPublished(name, generation, state)

    def _may_be_held(self) -> bool:
        cluster = self._context.cluster
        return not cluster.listed or self._group in cluster.holds

    async def _was_draining(self) -> bool:
        """Check whether a previous run's drain has withdrawn the endpoint; it may not have resumed yet.

        A hold alone does not show that: its drain may be waiting for a permit, or have lost that with the lease.
        """
        if not self._may_be_held():
            return False
        keys = self._context.keys
        txn = await self._context.store.txn([], [Get(keys.group_hold(self._group)), Get(keys.endpoint(self._group))])
        hold, endpoint = txn.gets
        return bool(hold and endpoint) and decode(EndpointRecord, endpoint[0].value).state == "draining"

    def notice(self, name: str, current: Launch | None, reason: str, evidence: str, fault: str = "") -> FaultNotice:
        """Return the launch's fault notice; `current` is its local state."""
        if current is None or current.name != name:
            return self.notices.make(name, 0, reason, evidence, fault)
        return self.notices.make(name, current.generation, reason, evidence, fault, current.precedence, current.xid)

    async def write_fault(self, notice: FaultNotice) -> None:
        async with asyncio.timeout(STORE_DEADLINE):
            written = await self._context.transactions.write_fault(notice)
        crash.point("fault")
        self._context.log_of(self._group, notice.launch, notice.generation).info(
            "fault written" if written else "fault not needed: another launch is registered",
            **fault_fields(notice),
            took_ms=round(now_ms() - notice.at_ms, 2),
        )


async def withdraw_ended(context: NodeContext, state: GroupState) -> None:
    """Report a launch that the previous run ended while it could not reach the store. Raises StoreError.

    This run resumes the lease, so the launch's endpoint would never expire.
    """
    kv = await context.store.get(context.keys.endpoint(state.group))
    with contextlib.suppress(BadRecord):  # it must not hold up the other groups
        if kv is None or decode(EndpointRecord, kv.value).launch != state.launch:
            return
        reason: str = Cause.DAEMON_RESTARTED
        evidence = "it ended before the daemon restarted"
        for record in exit_records.read(context.state_dir, state.group):
            if record.launch == state.launch and record.reason:
                reason = record.reason
                evidence = record.message
        registrar = Registrar(context, state.group)
        await registrar.write_fault(registrar.notices.make(state.launch, state.generation, reason, evidence))
