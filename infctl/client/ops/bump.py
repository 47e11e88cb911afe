"""`infctl bump`: raises a group's generation directly in etcd, which fences its launch even if the daemon is down.

Invariant: one transaction compares the generation the operator saw, raises it and records the intent. The launch ends
through the same keys as after a fault. With `fence_only` nothing is stopped, and the launch receives work again once
its owner re-registers it.
"""

import contextlib

from infctl.client.connect import actor
from infctl.client.ops.intents import AUDIT_TTL_SECONDS
from infctl.client.ops.uncertain_write import uncertain_write
from infctl.domain.causes import Cause
from infctl.domain.errors import Conflict, NotFound, StoreError
from infctl.domain.operations.intents import IntentKind, State
from infctl.ports.store import Compare, Get, Put, Store
from infctl.store.codec import decode, encode
from infctl.store.fence import BY_INFCTL, NOTICE_TTL, FenceTarget, fence
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord, Generation, GroupSpec, LaunchRecord
from infctl.store.records.intents import Intent, IntentStatus
from infctl.store.stamp import event_id, intent_id, now_text


async def read_launch(store: Store, keys: Keys, group: str) -> FenceTarget:
    """Read the launch to fence. Raises NotFound, Conflict or StoreError."""
    group_txn = await store.txn([], [Get(keys.group_spec(group)), Get(keys.group_generation(group))])
    if not group_txn.gets[0]:
        raise NotFound(f"group/{group} not found", hint="infctl get groups")
    if not group_txn.gets[1]:
        raise Conflict(f"group/{group} has never run: there is nothing to fence", reason="NothingToFence")
    generation = decode(Generation, group_txn.gets[1][0].value)
    generation_revision = group_txn.gets[1][0].mod_revision
    launch_txn = await store.txn(
        [Compare.unchanged(keys.group_generation(group), generation_revision)],
        [Get(keys.group_launch(group, generation.launch)), Get(keys.fault(group, generation.launch))],
    )
    if not launch_txn.succeeded:
        raise _lost_race_error(group)
    record, notice = (kvs[0] if kvs else None for kvs in launch_txn.gets)
    launch = decode(LaunchRecord, record.value) if record else None
    if record is None or launch is None or launch.ended_at or notice is not None:
        raise Conflict(
            f"group/{group}: its last launch, {generation.launch}, has already ended: there is nothing to fence",
            reason="NothingToFence",
            hint=f"infctl describe group/{group}",
        )
    return FenceTarget(
        group,
        decode(GroupSpec, group_txn.gets[0][0].value),
        generation,
        launch,
        generation_revision,
        record.mod_revision,
    )


async def bump(store: Store, keys: Keys, target: FenceTarget, *, fence_only: bool, reason: str = "") -> int:
    """Raise the generation and return the new one. Raises Conflict on a concurrent change, or StoreError."""
    operator = actor()
    at = now_text()
    group = target.group
    generation = target.generation.generation + 1
    outcome = "fenced" if fence_only else "bumped"
    intent = Intent(
        intent=intent_id(),
        kind=str(IntentKind.BUMP),
        target=f"group/{group}",
        generation=target.generation.generation,
        actor=operator,
        reason=reason,
        at=at,
        parameters={"fence_only": fence_only},
    )
    status = IntentStatus(
        intent=intent.intent, executor="infctl", state=str(State.DONE), outcome=outcome, updated_at=at,
        message=f"generation {generation}",
    )  # fmt: skip
    event = EventRecord(
        at=at, kind=f"group.{outcome}", subject=f"group/{group}", actor=operator, message=reason,
        fields={"launch": target.generation.launch, "generation": generation, "intent": intent.intent},
    )  # fmt: skip
    lease = (await store.grant(AUDIT_TTL_SECONDS)).id
    notice_lease = 0 if fence_only else (await store.grant(NOTICE_TTL)).id
    evidence = f"bumped{f': {reason}' if reason else ''}"
    # the audit log takes records with the same time for one action
    compares, ops = fence(
        keys, target, by=operator, cause=Cause.OPERATOR, evidence=evidence, notice_lease=notice_lease, at=at
    )
    ops += [
        Put(keys.intent(intent.intent), encode(intent), lease),
        Put(keys.intent_status(intent.intent, BY_INFCTL), encode(status), lease),
        Put(keys.event(event_id()), encode(event), lease),
    ]
    with uncertain_write(f"group/{group} may have been {outcome}", f"infctl describe group/{group}"):
        txn = await store.txn(compares, ops)
    if txn.succeeded:
        return generation
    for unused in filter(None, (lease, notice_lease)):
        with contextlib.suppress(StoreError):
            await store.revoke(unused)
    raise _lost_race_error(group)


def _lost_race_error(group: str) -> Conflict:
    return Conflict(
        f"group/{group} was registered again concurrently: nothing was fenced",
        reason="LostRace",
        hint="check its current state, then run the command again",
    )
