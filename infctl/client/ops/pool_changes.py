"""`infctl scale` and `infctl rollout`: decides what to change in a pool's spec or rollout record, and writes it.

Invariants: a change is decided on one snapshot and written only if the spec is still the one in it. The CLI never
touches the pool's groups; the controller does, so interrupting a command stops nothing.
"""

import dataclasses
import json
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.change_note import with_change_note
from infctl.client.ops.diff import canonical, changes
from infctl.client.ops.specs import with_launch_wait
from infctl.client.ops.uncertain_write import uncertain_write
from infctl.config.documents.load import load_documents
from infctl.domain.errors import Conflict, NotFound, UsageError
from infctl.ports.store import Compare, Op, Put, Store
from infctl.store.codec import BadRecord, Stored, decode_stored
from infctl.store.keys import Keys
from infctl.store.pool_revisions import apply_settings
from infctl.store.records.cluster import PoolSpec, RoleSpec
from infctl.store.records.controller import PoolRevision, RolloutControl
from infctl.store.spec_hash import template_hash
from infctl.store.stamp import now_text
from infctl.view.state.replicas import REVERTED, awaits_controller, runs_old_spec
from infctl.view.state.rollout import FAILED, templated
from infctl.view.state.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class PoolChange:
    """A new `spec` and new fields of the rollout record; with neither, `outcome` says why nothing changes.

    `event` is the event's kind. `stops`: running groups will be drained. `continues`: a halted rollout goes on.
    """

    outcome: str
    event: str = ""
    spec: PoolSpec | None = None
    control: dict[str, Any] = field(default_factory=dict)
    stops: bool = False
    continues: bool = False


def scale(
    snapshot: Snapshot,
    name: str,
    role: str,
    replicas: int | None,
    minimum: int | None,
    maximum: int | None,
    *,
    below_min: bool,
) -> PoolChange:
    """Set a role's replicas, or the limits of its autoscaling. Raises UsageError, or Conflict below minReady."""
    pool = templated(snapshot, name)
    role = role or "unified"
    if role not in pool.roles:
        raise UsageError(f"pool/{name} has no {role} template", hint=f"pass --role {' or --role '.join(pool.roles)}")
    old = pool.roles[role]
    new = _scale_role(name, old, replicas, minimum, maximum)
    if new == old:
        return PoolChange(f"unchanged ({_format_size(role, old)})")
    new_minimum = new.autoscale.min if new.autoscale else new.replicas
    lowers_minimum = new_minimum < (old.autoscale.min if old.autoscale else old.replicas)
    hand_written = sum((g.pool, g.role, g.template_hash) == (name, role, "") for g in snapshot.groups.values())
    if lowers_minimum and new_minimum + new.spares + hand_written < pool.min_ready and not below_min:
        raise Conflict(
            f"pool/{name} would have fewer groups than its minReady of {pool.min_ready}",
            reason="Guarded",
            hint="lower minReady, or pass --allow-below-min",
        )
    stops = new.autoscale.max < old.autoscale.max if new.autoscale and old.autoscale else lowers_minimum
    spec = _validate(with_launch_wait(replace(pool, roles=pool.roles | {role: new})))
    return PoolChange(f"scaled to {_format_size(role, new)}", "pool.scaled", spec, stops=stops)


def _scale_role(name: str, role: RoleSpec, replicas: int | None, minimum: int | None, maximum: int | None) -> RoleSpec:
    if (autoscale := role.autoscale) is None:
        if replicas is None:
            raise UsageError(f"pool/{name} does not autoscale", hint="pass --replicas N, or apply spec.autoscale")
        return replace(role, replicas=replicas)
    if replicas is not None:
        raise UsageError(
            f"pool/{name} autoscales between {autoscale.min} and {autoscale.max} replicas",
            hint=f"change the limits instead; --min {replicas} --max {replicas} fixes the count",
        )
    minimum = autoscale.min if minimum is None else minimum
    autoscale = dataclasses.replace(autoscale, min=minimum, max=maximum or autoscale.max)
    if autoscale.min > autoscale.max:
        raise UsageError(
            f"the minimum ({autoscale.min}) would exceed the maximum ({autoscale.max})", hint="pass --min and --max"
        )
    return replace(role, autoscale=autoscale, replicas=min(max(role.replicas, autoscale.min), autoscale.max))


def _format_size(name: str, role: RoleSpec) -> str:
    count = f"between {role.autoscale.min} and {role.autoscale.max}" if role.autoscale else str(role.replicas)
    noun = "replica" if count == "1" else "replicas"
    return f"{count} {noun}" if name == "unified" else f"{count} {name} {noun}"


def pause(snapshot: Snapshot, name: str) -> PoolChange:
    templated(snapshot, name)
    if snapshot.rollouts.get(name, RolloutControl()).paused:
        return PoolChange("rollout is already paused")
    return PoolChange("rollout paused", "rollout.paused", control={"paused": True})


def resume(snapshot: Snapshot, name: str) -> PoolChange:
    """End a pause, or else retry what has failed: ending a pause alone never brings a bad template back."""
    templated(snapshot, name)
    control = snapshot.rollouts.get(name, RolloutControl())
    status = snapshot.pool_status.get(name)
    if control.paused:
        return PoolChange("rollout resumed", "rollout.resumed", control={"paused": False}, continues=True)
    if status is not None and (status.state in FAILED or status.host_failures or status.sleep.failed_starts):
        return PoolChange(
            "rollout retried", "rollout.retried", control={"retries": control.retries + 1}, continues=True
        )
    return PoolChange("rollout is not paused")


def promote(snapshot: Snapshot, name: str) -> PoolChange:
    """Accept the canaries of the current template, even before they are ready. Raises Conflict if they failed."""
    pool = templated(snapshot, name)
    status = snapshot.pool_status.get(name)
    wanted_hash = template_hash(pool)
    if status is None or status.stable == wanted_hash or not (pool.rollout.canary or status.on_trial):
        return PoolChange("has no canaries to promote")
    _refuse_failed(snapshot, name, FAILED)
    if snapshot.rollouts.get(name, RolloutControl()).promoted == wanted_hash:
        return PoolChange("rollout is already promoted")
    return PoolChange("rollout promoted", "rollout.promoted", control={"promoted": wanted_hash}, continues=True)


def restart(snapshot: Snapshot, name: str) -> PoolChange:
    """Replace every replica by a rollout. Raises Conflict if that would bring a reverted template back."""
    pool = templated(snapshot, name)
    _refuse_failed(snapshot, name, REVERTED)
    return PoolChange("restart requested", "rollout.restarted", replace(pool, restarted_at=now_text()), stops=True)


def restarted_in_place(snapshot: Snapshot, name: str, *, outdated: bool) -> list[str]:
    """Return the pool's hand-written groups, or all that run an older spec; never one that is drained."""
    groups = [
        group for group, spec in sorted(snapshot.groups.items()) if spec.pool == name and group not in snapshot.holds
    ]
    if outdated:
        return [f"group/{group}" for group in groups if runs_old_spec(snapshot, group)]
    return [f"group/{group}" for group in groups if not snapshot.groups[group].template_hash]


def _refuse_failed(snapshot: Snapshot, name: str, states: tuple[str, ...]) -> None:
    status = snapshot.pool_status.get(name)
    if status and status.state in states and not awaits_controller(snapshot, name):
        raise Conflict(
            f"the template of pool/{name} has failed: {status.message}",
            reason="Refused",
            hint=f"go back with infctl rollout undo pool/{name}, or retry with infctl rollout resume pool/{name}",
        )


def undo(snapshot: Snapshot, name: str, number: int) -> PoolChange:
    """Put an earlier revision back, without a pause or a manual promotion. Counts stay as they are.

    Raises NotFound, or ConfigError if the templates do not fit the pool's current placement.
    """
    pool = templated(snapshot, name)
    status = snapshot.pool_status.get(name)
    history = status.history if status else []
    if number:
        candidates = [revision for revision in history if revision.number == number]
    elif status and status.stable != template_hash(pool):
        candidates = [revision for revision in history if revision.template_hash == status.stable]
    else:
        completed = (revision for revision in history if revision.state == "complete")
        candidates = [revision for revision in completed if _runs_differently(pool, revision)]
    if not candidates:
        description = f"revision {number}" if number else "earlier revision that completed"
        raise NotFound(f"pool/{name} has no {description}", hint=f"infctl rollout history pool/{name}")
    revision = candidates[0]
    spec = _restore(pool, revision)
    if spec == pool:
        return PoolChange(f"already has the template of revision {revision.number}")
    control = {"paused": False, "promoted": template_hash(spec)}
    return PoolChange(f"set back to revision {revision.number}", "rollout.undone", _validate(spec), control, stops=True)


def _runs_differently(pool: PoolSpec, revision: PoolRevision) -> bool:
    """Check whether going back to the revision would be more than a restart."""
    restored = _restore(pool, revision)
    return (restored.roles, restored.model, restored.kv_store) != (pool.roles, pool.model, pool.kv_store)


def _restore(pool: PoolSpec, revision: PoolRevision) -> PoolSpec:
    roles = dict(revision.roles)
    for name in roles.keys() & pool.roles.keys():
        old_role = roles[name]
        role = pool.roles[name]
        placement = dataclasses.replace(role.placement, hosts=old_role.placement.hosts)
        roles[name] = replace(role, template=old_role.template, placement=placement)
    if revision.template_hash != template_hash(pool):
        pool = apply_settings(pool, revision.settings)
    return replace(pool, roles=roles, restarted_at=revision.restarted_at)


def _validate(pool: PoolSpec) -> PoolSpec:
    """Raise ConfigError if `infctl apply` would refuse this spec."""
    load_documents([(f"pool/{pool.name}", json.dumps(canonical(pool), ensure_ascii=False))])
    return pool


async def write_change(
    store: Store, keys: Keys, snapshot: Snapshot, name: str, change: PoolChange, reason: str
) -> None:
    """Write a change that was decided on `snapshot`. Raises Conflict if the pool has changed since, or StoreError."""
    fields = (
        ", ".join(field_change.field for field_change in changes(snapshot.pools[name], change.spec))
        if change.spec
        else ""
    )
    message = f"{change.outcome}; changed: {fields}" if fields else change.outcome
    event = operator_event(change.event, f"pool/{name}", reason, message)
    compares = [Compare.unchanged(keys.pool_spec(name), snapshot.pool_revisions[name])]
    ops: list[Op] = []
    if change.spec and (kv := await store.get(keys.pool_spec(name))):
        spec = with_change_note(snapshot.pools[name], change.spec, reason)
        ops.append(Put(kv.key, decode_stored(PoolSpec, kv.value).encode(spec)))
    if change.control:
        key = keys.pool_rollout(name)
        kv = await store.get(key)
        try:
            stored = decode_stored(RolloutControl, kv.value if kv else b"{}")
        except BadRecord:
            stored = Stored(RolloutControl(), {})
        compares.append(Compare.unchanged(key, kv.mod_revision if kv else 0))
        ops.append(Put(key, stored.encode(replace(stored.record, **change.control, actor=event.actor, at=event.at))))
    with uncertain_write(f"pool/{name} may have been changed", f"infctl describe pool/{name}"):
        written = await audited_write(store, keys, compares, ops, event)
    if not written:
        hint = "check its current state, then try again"
        raise Conflict(f"pool/{name} was modified concurrently: nothing was written", reason="LostRace", hint=hint)
