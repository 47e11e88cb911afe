"""`infctl apply`: writes specs and the policy. `infctl diff` is its dry run.

Invariant: all input is validated before the first write, each write is conditional on the revision it read, unknown
fields are preserved, an unreadable record is replaced, and applying the same file twice changes nothing.
"""

import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

import msgspec

from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.change_note import with_change_note
from infctl.client.ops.diff import FieldChange, changes, unified
from infctl.client.ops.specs import Spec, address, key_of
from infctl.client.ops.uncertain_write import uncertain_write
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import Conflict, NotFound
from infctl.ports.store import Compare, KeyValue, Put, Store
from infctl.store.codec import BadRecord, Stored, decode_stored, encode
from infctl.store.keys import Keys
from infctl.store.notifications import notify_hosts
from infctl.store.records.cluster import CANARY_PROMPT, LEGACY_CANARY_PROMPT, GroupSpec, PoolSpec
from infctl.store.stamp import now_text
from infctl.view.state import downtime

_TRIES = 4


class ApplyOutcome(StrEnum):
    CREATED = "created"
    CONFIGURED = "configured"
    UNCHANGED = "unchanged"


@dataclass(frozen=True, slots=True)
class ApplyResult:
    """The actual or predicted result for one document. `lines` is the unified diff of its canonical form.

    `unreadable` says why the record that it replaces could not be read. `removed` lists the roles that lose their
    template, and with it their groups.
    """

    address: str
    outcome: ApplyOutcome
    changes: tuple[FieldChange, ...] = ()
    lines: tuple[str, ...] = ()
    unreadable: str = ""
    removed: tuple[str, ...] = ()


async def apply_specs(
    store: Store,
    keys: Keys,
    specs: Sequence[Spec],
    *,
    reason: str = "",
    dry_run: bool = False,
    based_on: int | None = None,
) -> AsyncIterator[ApplyResult]:
    """Write each changed spec and yield each result. Raises NotFound for a missing pool, or Conflict.

    `based_on` is the mod revision of a stored spec that was edited, so that a change made since is not overwritten.
    """
    await _check_pools(store, keys, specs)
    for spec in specs:
        if isinstance(spec, GroupSpec):
            with contextlib.suppress(BadRecord):
                _keep_stored(spec, _decode_spec(spec, await store.get(key_of(keys, spec))))
    for spec in specs:
        yield await _apply(store, keys, spec, reason, dry_run, based_on)


async def forecast_apply(store: Store, keys: Keys, specs: Sequence[Spec]) -> list[str]:
    """Say which models will not answer if these specs are applied. Raises StoreError."""
    snapshot = await read_prefixes(store, keys, downtime.PREFIXES)
    pools = {name: Stored[Spec](pool, {}) for name, pool in snapshot.pools.items()}
    to_store = [_keep_stored(spec, pools.get(spec.name)) if isinstance(spec, PoolSpec) else spec for spec in specs]
    return downtime.forecast_specs(snapshot, to_store)


async def _check_pools(store: Store, keys: Keys, specs: Sequence[Spec]) -> None:
    known_pools = {spec.name for spec in specs if isinstance(spec, PoolSpec)}
    for spec in specs:
        if isinstance(spec, GroupSpec) and spec.pool not in known_pools:
            if await store.get(keys.pool_spec(spec.pool)) is None:
                raise NotFound(
                    f"{address(spec)} belongs to pool/{spec.pool}, which does not exist",
                    reason="PoolNotFound",
                    hint="apply the pool first, or put both documents into one file",
                )
            known_pools.add(spec.pool)


async def _apply(store: Store, keys: Keys, spec: Spec, reason: str, dry_run: bool, based_on: int | None) -> ApplyResult:
    key = key_of(keys, spec)
    for _ in range(_TRIES):
        kv = await store.get(key)
        if based_on is not None and based_on != (kv.mod_revision if kv else 0):
            break
        try:
            stored = _decode_spec(spec, kv)
            spec = _fill_canary_prompt(_keep_stored(spec, stored), stored)
            applied = _predict_result(spec, stored)
        except BadRecord as error:
            stored = None
            spec = _fill_canary_prompt(spec, None)
            applied = replace(_predict_result(spec, None), outcome=ApplyOutcome.CONFIGURED, unreadable=error.message)
        if dry_run or applied.outcome is ApplyOutcome.UNCHANGED:
            return applied
        if isinstance(spec, PoolSpec):
            before = stored.record if stored else None
            spec = with_change_note(before if isinstance(before, PoolSpec) else None, spec, reason)
        value = stored.encode(spec) if stored is not None else encode(spec)
        compare = Compare.unchanged(key, kv.mod_revision if kv else 0)
        hosts = notify_hosts(keys, spec) if isinstance(spec, GroupSpec) else []
        changed = ", ".join(change.field for change in applied.changes)
        message = f"changed: {changed}" if changed else ""
        event = operator_event(f"spec.{applied.outcome}", applied.address, reason or "Applied", message)
        with uncertain_write(f"{address(spec)} may have been {applied.outcome}", f"infctl get {address(spec)}"):
            written = await audited_write(store, keys, [compare], [Put(key, value), *hosts], event)
        if written:
            return applied
    raise Conflict(f"{address(spec)} is being modified concurrently", hint="run the command again")


def _decode_spec(spec: Spec, kv: KeyValue | None) -> Stored[Spec] | None:
    return decode_stored(type(spec), kv.value, kv.mod_revision) if kv else None


def _keep_stored(spec: Spec, stored: Stored[Spec] | None) -> Spec:
    """Fill in the fields that no document has. Raises Conflict for a group that the controller made."""
    before = stored.record if stored else None
    if isinstance(spec, PoolSpec) and isinstance(before, PoolSpec):
        return msgspec.structs.replace(spec, restarted_at=before.restarted_at, change_note=before.change_note)
    if not isinstance(spec, GroupSpec):
        return spec
    if isinstance(before, GroupSpec) and before.template_hash:
        raise Conflict(
            f"{address(spec)} is a replica of pool/{before.pool}, and the controller manages it",
            reason="ManagedGroup",
            hint="change the pool's template, or give this group another name",
        )
    return msgspec.structs.replace(spec, created_at=getattr(before, "created_at", "") if stored else now_text())


def _fill_canary_prompt(spec: Spec, stored: Stored[Spec] | None) -> Spec:
    """Choose the prompt of a pool whose document has none, so that a file written for 0.2.0 changes nothing."""
    if not isinstance(spec, PoolSpec) or spec.canary_prompt:
        return spec
    before = stored.record if stored else None
    has_legacy_prompt = isinstance(before, PoolSpec) and before.canary_prompt == LEGACY_CANARY_PROMPT
    prompt = LEGACY_CANARY_PROMPT if has_legacy_prompt or spec.canary_answer else CANARY_PROMPT
    return msgspec.structs.replace(spec, canary_prompt=prompt)


def _predict_result(spec: Spec, stored: Stored[Spec] | None) -> ApplyResult:
    before = stored.record if stored is not None else None
    if before == spec:
        return ApplyResult(address(spec), ApplyOutcome.UNCHANGED)
    outcome = ApplyOutcome.CONFIGURED if before is not None else ApplyOutcome.CREATED
    removed = tuple(role for role in getattr(before, "roles", ()) if role not in getattr(spec, "roles", ()))
    return ApplyResult(address(spec), outcome, changes(before, spec), tuple(unified(before, spec)), removed=removed)
