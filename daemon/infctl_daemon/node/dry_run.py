"""`infctl-noded --once`: prints what a daemon would do, given the store, the state files and /proc.

The plan comes from the daemon's own state machines. Nothing is locked, written, started or stopped, so it can run
beside a daemon. Exit codes: 0 nothing to do, 1 actions pending, 3 store unreachable.
"""

import argparse
import asyncio
import contextlib
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from infctl.adapters.etcd import EtcdStore
from infctl.domain.errors import InfctlError
from infctl.domain.group import events as ev
from infctl.domain.group.machine import Group, step
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import Generation, GroupSpec, PoolSpec
from infctl_daemon.node.agent import NodeSettings
from infctl_daemon.node.dry_run_members import LocalState, MemberObservation, PlannedAction
from infctl_daemon.node.groups.group_loop import restart_policy
from infctl_daemon.node.launch.prepare import why_unsupported
from infctl_daemon.node.launch.state import digest
from infctl_daemon.proc.state_file import GroupState, StateFile
from infctl_daemon.runtime import log
from infctl_daemon.runtime.console import columns, print_error, print_out
from infctl_daemon.runtime.etcd_options import check_releases

STORE_DEADLINE = 10.0


@dataclass(slots=True)
class Observation(LocalState):
    """The observed state. `specs` are this node's groups, `parts` its members of groups that other nodes own."""

    parts: MemberObservation
    specs: dict[str, GroupSpec] = field(default_factory=dict)
    pools: set[str] = field(default_factory=set)
    registered: dict[str, Generation] = field(default_factory=dict)
    unreadable: list[str] = field(default_factory=list)
    lease: int = 0  # the node's lease, if it has one
    supervised: bool = False


def main(args: argparse.Namespace) -> int:
    from infctl_daemon.node.options import find_settings

    log.configure(args.log_level or "warning")
    try:
        settings = find_settings(args)
        observed = asyncio.run(_read_cluster(settings))
    except InfctlError as error:
        return print_error(error)
    groups = plan(observed)
    members = observed.parts.plan_actions(supervised=observed.supervised)
    actions = [*groups, *members]
    daemon_state = "daemon running" if observed.supervised else "no daemon running"
    others = f" and {len(members)} parts of other nodes' groups" if members else ""
    print_out(f"node {settings.node}, cluster {settings.cluster}: {len(groups)} groups{others}, {daemon_state}")
    if actions:
        print_out(
            columns((f"group/{action.group}", action.state, action.todo or "nothing to do") for action in actions)
        )
    for key in observed.unreadable:
        print_out(f"{key}: cannot be decoded, ignored")
    return int(any(action.todo for action in actions) or bool(observed.unreadable))


async def _read_cluster(settings: NodeSettings) -> Observation:
    await check_releases(settings.etcd, settings.cluster, print_out)
    async with EtcdStore(settings.etcd.endpoints, tls=settings.etcd.tls) as store:
        observed = await observe(store, Keys(settings.cluster), settings.node)
    observed.read_local_state(StateFile(settings.state_dir))
    observed.parts.read_local_state(StateFile(settings.state_dir / "parts"))
    observed.supervised = _is_locked(settings.state_dir / "lock")
    return observed


async def observe(store: Store, keys: Keys, node: str) -> Observation:
    """Read the store. Raises StoreError."""
    observed = Observation(MemberObservation(node))
    groups = await store.range(keys.groups, timeout=STORE_DEADLINE)
    pools = await store.range(keys.pools, revision=groups.revision, timeout=STORE_DEADLINE)
    faults = await store.range(keys.faults, revision=groups.revision, timeout=STORE_DEADLINE)
    lease_kv = await store.get(keys.node_lease(node), timeout=STORE_DEADLINE)
    observed.lease = lease_kv.lease if lease_kv else 0
    for kv in (*groups.kvs, *pools.kvs, *faults.kvs):
        try:
            observed.parts.take(keys.parts(kv.key), kv.value)
            match keys.parts(kv.key):
                case ("groups", group, "spec") if (spec := decode(GroupSpec, kv.value)).node == node:
                    observed.specs[group] = spec
                case ("groups", group, "generation"):
                    observed.registered[group] = decode(Generation, kv.value)
                case ("pools", pool, "spec"):
                    decode(PoolSpec, kv.value)
                    observed.pools.add(pool)
        except BadRecord:
            observed.unreadable.append(kv.key)
    return observed


def plan(observed: Observation) -> list[PlannedAction]:
    """Return the planned action for each specified or recorded group. Pure."""
    names = sorted({*observed.specs, *observed.unfinished})
    return [_plan_group(name, observed) for name in names]


def _plan_group(name: str, observed: Observation) -> PlannedAction:
    spec = observed.specs.get(name)
    record = observed.unfinished.get(name)
    alive = observed.alive.get(name, 0)
    if record is None:
        state = "not running"
    else:
        state = f"launch {record.launch}, generation {record.generation}, {alive} of {len(record.processes)} processes"
    if spec is None:
        return PlannedAction(name, state, "stop it: its specification is gone" if alive else "forget it")
    if problem := why_unsupported(spec):
        return PlannedAction(name, state, f"do not start it: {problem}")
    if spec.pool not in observed.pools:
        return PlannedAction(name, state, f"wait: pool {spec.pool} does not exist")
    registered = observed.registered.get(name)
    is_registered = record and registered and registered.launch == record.launch
    if is_registered and observed.supervised and name not in observed.lost:
        return PlannedAction(name, state, "")
    return PlannedAction(name, state, _describe_effects(_simulate_start(name, spec, record, observed)))


def _simulate_start(
    name: str, spec: GroupSpec, record: GroupState | None, observed: Observation
) -> Iterable[ev.GroupEffect]:
    """Return the effects that the group state machine would produce at start-up."""
    group = Group(name, restart_policy(spec), generation=record.generation if record else 0)
    events: list[ev.GroupEvent] = []
    follow_ups: list[ev.GroupEvent] = []
    if record and (failure := observed.lost.get(name)):
        events = [ev.LaunchFound(record.launch, record.generation, failure.reason, failure.evidence)]
        # the events that follow if those effects succeed
        follow_ups = [ev.FaultWritten(record.launch), ev.LaunchGone(record.launch), ev.TimerFired("relaunch", "")]
    elif record:
        checked = record.stage == "checked"
        events = [ev.LaunchAdopted(record.launch, record.generation, checked, record.lease, digest(spec))]
    effects: list[ev.GroupEffect] = []
    for event in (*events, ev.LeaseHeld(observed.lease), ev.SpecApplied(digest(spec)), *follow_ups):
        group, step_effects = step(group, event, time.monotonic())
        effects += step_effects
    return effects


_EFFECT_TEXTS = {
    ev.KillLaunch: "kill what is left of {launch}",
    ev.StopLaunch: "stop {launch}",
    ev.WriteFault: "write its fault notice",
    ev.ClaimLaunch: "claim and start a launch",
    ev.ClaimGeneration: "register {launch} again",
    ev.PublishEndpoint: "publish {launch}",
    ev.AwaitLoad: "wait until it has loaded",
    ev.RunCanary: "run the canary on {launch}",
}


def _describe_effects(effects: Iterable[ev.GroupEffect]) -> str:
    """Describe the effects in words, falling back to their class names."""
    phrases = []
    for effect in effects:
        if isinstance(effect, ev.Announce) and effect.kind == "launch.adopted":
            phrases.append(f"take over {effect.launch}")
        if isinstance(effect, (ev.Announce, ev.SetTimer)):
            continue
        text = _EFFECT_TEXTS.get(type(effect), type(effect).__name__)
        phrases.append(text.format(launch=getattr(effect, "launch", "")))
    return ", ".join(phrases)


def _is_locked(path: Path) -> bool:
    """Check /proc/locks for a daemon's lock. Trying to take it could make a starting daemon fail."""
    with contextlib.suppress(OSError):
        inode = f":{path.stat().st_ino}"
        locks = (line.split() for line in Path("/proc/locks").read_text().splitlines())
        return any("FLOCK" in lock and any(word.endswith(inode) for word in lock) for lock in locks)
    return False
