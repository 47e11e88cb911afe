"""Allows drills in the cluster's policy for as long as one of them runs."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from msgspec.structs import replace

from infctl.client.drill.target import DrillTarget
from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.policy import CurrentPolicy, read_policy, write_policy
from infctl.client.ops.specs import THE_POLICY
from infctl.domain.errors import Conflict, InfctlError, StoreDenied
from infctl.ports.store import Compare, Delete
from infctl.store.records.gpus import DrillPolicy

_RESET_BY_HAND = "set spec.drills.enabled to false with infctl policy edit"


@asynccontextmanager
async def allow_drills(target: DrillTarget) -> AsyncIterator[None]:
    """Raises Conflict if the policy cannot be changed, and InfctlError if it cannot be changed back."""
    before = await read_policy(target.store, target.keys)
    if before.policy.drills.enabled:
        yield
        return
    allowing = replace(before.policy, drills=DrillPolicy(enabled=True))
    try:  # a write that was interrupted may still have been applied
        try:
            await write_policy(target.store, target.keys, before, allowing, reason=target.reason)
        except StoreDenied:
            hint = "ask an admin to set spec.drills.enabled with infctl policy edit"
            raise Conflict("your role may not change the policy", reason="DrillsNotAllowed", hint=hint) from None
        yield
    finally:
        forbidding = asyncio.create_task(_forbid_drills(target, before))
        try:
            try:
                await asyncio.shield(forbidding)
            finally:  # also if Ctrl-C comes just now
                await forbidding
        except InfctlError as error:
            message = f"the policy may still allow drills: {error.message}"
            raise InfctlError(message, reason="DrillFailed", hint=_RESET_BY_HAND) from None


async def _forbid_drills(target: DrillTarget, before: CurrentPolicy) -> None:
    """Keep what others have changed meanwhile. A policy that was never stored goes on following the defaults."""
    store = target.store
    keys = target.keys
    current = await read_policy(store, keys)
    if not current.policy.drills.enabled:
        return
    restored = replace(current.policy, drills=before.policy.drills)
    if before.stored is not None or restored != before.policy:
        await write_policy(store, keys, current, restored, reason=target.reason)
        return
    event = operator_event("spec.deleted", f"policy/{THE_POLICY}", target.reason)
    unchanged = Compare.unchanged(keys.policy, current.revision)
    if not await audited_write(store, keys, [unchanged], [Delete(keys.policy)], event):
        raise Conflict("it was modified concurrently", reason="LostRace")
