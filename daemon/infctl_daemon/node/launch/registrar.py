"""The owner's store writes for one group: launches, generations, the endpoint and the fault notice.

Invariants: a claim is saved to the state file before its event is posted; a launch has one notice, however often it is
retried; without a definite result from the store a method raises, and the caller retries (R5).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import msgspec

from infctl.domain.group import events as ev
from infctl.domain.group.events import GroupEvent
from infctl.store.codec import BadRecord, decode
from infctl.store.controller_records import PoolStatus
from infctl.store.intent_records import Hold
from infctl.store.pool_revisions import pool_for_revision
from infctl.store.records import FaultNotice, GroupSpec, PoolSpec, Secret
from infctl.store.stamp import now_ms
from infctl_daemon.node.cluster.fault_notices import FaultNotices
from infctl_daemon.node.cluster.transactions import ClaimRejected
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import endpoint, engine_info, hosts, lifecycle
from infctl_daemon.node.launch.standby import Standby
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.runtime import crash

STORE_DEADLINE = 15.0
SETTINGS_TIMEOUT = 3.0


def fault_fields(notice: FaultNotice) -> dict[str, str]:
    return {"reason": notice.reason, "fault_id": notice.fault_id}


class Registrar:
    """Methods raise StoreError, BadRecord or TimeoutError when the result is not definite."""

    def __init__(self, context: NodeContext, group: str) -> None:
        self._context = context
        self._group = group
        self.notices = FaultNotices(context.node, group)

    async def claim_launch(self, above: int, standby: Standby) -> tuple[GroupEvent, Launch | None]:
        """Claim the next launch, or defer if a prerequisite is missing."""
        context = self._context
        known = context.world.specs.get(self._group)
        if known is None:
            return ev.ClaimDeferred("the group's specification was deleted"), None
        pool = context.world.pools.get(known[0].pool)
        if pool is None:
            return ev.ClaimDeferred(f"waiting for pool {known[0].pool}, which does not exist"), None
        if why := hosts.not_ready(context, known[0]):
            return ev.ClaimDeferred(why), None
        if why := await context.gpus.refuse(known[0]):
            return ev.ClaimDeferred(why), None
        standby_id = await standby.offer()
        state = context.state.read(self._group)
        lease = context.lease()
        crash.point("claim")
        async with asyncio.timeout(STORE_DEADLINE):
            pool_status = await self._read_pool_status(pool.name) if known[0].template_hash else None
            got = await context.claims.claim_launch(known[0], max(above, state.generation), lease, standby_id)
        if isinstance(got, ClaimRejected):
            return ev.ClaimRefused("", got.why), None
        if got.before < state.generation:
            # the file is written after the store, so the store must have been replaced or restored
            message = f"generation {state.generation} was registered, but the store has {got.before}; was it restored?"
            log = context.log_of(self._group, state.launch, state.generation)
            log.error("the store is behind the local state file", message=message)
            context.events.emit("store.replaced", f"group/{self._group}", message=message)
        crash.point("claimed")
        begun = state.begun(got.launch, lease=lease, generation=got.generation)
        await asyncio.to_thread(context.state.write, begun)
        # use the latest specification, as the state machine assumes
        spec = context.world.specs.get(self._group, known)[0]
        pool = pool_for_revision(context.world.pools.get(spec.pool, pool), pool_status, spec.template_hash)
        return ev.LaunchClaimed(got.launch, got.generation), Launch(got.launch, spec, pool, got.generation, lease=lease)

    async def resolve_pool(self, spec: GroupSpec) -> PoolSpec | None:
        """Return the pool as a launch of this spec would get it."""
        async with asyncio.timeout(STORE_DEADLINE):
            pool_status = await self._read_pool_status(spec.pool) if spec.template_hash else None
        pool = self._context.world.pools.get(spec.pool)
        return pool_for_revision(pool, pool_status, spec.template_hash) if pool else None

    async def _read_pool_status(self, pool: str) -> PoolStatus | None:
        """Read the pool's revisions. The status changes with every replica, so nodes do not watch it."""
        kv = await self._context.store.get(self._context.keys.pool_status(pool))
        try:
            return decode(PoolStatus, kv.value) if kv else None
        except BadRecord:
            return None  # an unreadable status must not keep the pool's replicas down

    async def claim_generation(self, name: str, current: Launch | None, above: int) -> GroupEvent:
        """Claim the next generation for the running launch; `current` is its local state."""
        lease = self._context.lease()
        async with asyncio.timeout(STORE_DEADLINE):
            got = await self._context.claims.claim_generation(self._group, name, above, lease)
        if isinstance(got, ClaimRejected):
            return ev.ClaimRefused(name, got.why)
        crash.point("generation")
        await self._raised(current, got.generation, lease)
        return ev.GenerationClaimed(name, got.generation)

    async def _raised(self, launch: Launch | None, generation: int, lease: int) -> None:
        """Save a newly claimed generation to the state file."""
        if launch is not None:
            launch.generation = generation
            launch.lease = lease
            await lifecycle.record(self._context, launch)

    async def publish(self, launch: Launch, generation: int, state: str, draining: Callable[[], bool]) -> GroupEvent:
        """Write the endpoint with `state`, or as draining while the group drains.

        A launch adopted from an older daemon is first published as that daemon knew it, because learning the rest
        takes seconds. A stalled engine is not asked: it would not answer.
        """
        event = await self._write(launch, generation, state, draining)
        if isinstance(event, ev.EndpointPublished) and launch.token_limit is None and state == "ready":
            await engine_info.learn_settings(launch, SETTINGS_TIMEOUT)
            if not launch.ending:
                await lifecycle.record(self._context, launch)
                return await self._write(launch, generation, state, draining)
        return event

    async def _write(self, launch: Launch, generation: int, state: str, draining: Callable[[], bool]) -> GroupEvent:
        name = launch.name
        if launch.parsers is None:
            await engine_info.learn_parsers(launch)
        if not launch.version:
            await engine_info.learn_version(launch)
        written = endpoint.record(self._context, launch, generation, state)
        secret = Secret(launch=name, api_key=launch.api_key)
        lease = self._context.lease()
        claims = self._context.claims
        async with asyncio.timeout(STORE_DEADLINE):
            registered = await claims.recall(self._group, name)
            if registered is not None and registered.generation > generation:
                # claimed by a previous run that died before saving it
                await self._raised(launch, registered.generation, lease)
                return ev.GenerationClaimed(name, registered.generation)
            earlier = await self._drained_earlier()

            def withdrawn() -> bool:
                return draining() or (earlier and not self._context.world.listed)

            while True:
                drains = withdrawn()
                written = msgspec.structs.replace(written, state="draining" if drains else state)
                refused = await claims.publish(written, secret, lease)
                if refused or drains == withdrawn():
                    break  # otherwise a drain started or was cancelled during the write
        crash.point("published")
        return ev.ClaimRefused(name, refused.why) if refused else ev.EndpointPublished(name, generation, state)

    async def _drained_earlier(self) -> bool:
        """Check for a previous run's drain directly, since the lease may be held before the store is listed."""
        if self._context.world.listed:
            return False
        kv = await self._context.store.get(self._context.keys.group_hold(self._group))
        return kv is not None and decode(Hold, kv.value).state == "draining"

    def notice(self, name: str, current: Launch | None, reason: str, evidence: str, fault: str = "") -> FaultNotice:
        """Return the launch's fault notice; `current` is its local state."""
        if current is None or current.name != name:
            return self.notices.make(name, 0, reason, evidence, fault)
        return self.notices.make(name, current.generation, reason, evidence, fault, current.precedence)

    async def write_fault(self, notice: FaultNotice) -> None:
        async with asyncio.timeout(STORE_DEADLINE):
            written = await self._context.claims.write_fault(notice)
        crash.point("fault")
        self._context.log_of(self._group, notice.launch, notice.generation).info(
            "fault written" if written else "fault not needed: another launch is registered",
            **fault_fields(notice),
            took_ms=round(now_ms() - notice.at_ms, 2),
        )
