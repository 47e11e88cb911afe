"""`infctl-noded --once`: prints what a daemon would do, given the store, the state files and /proc.

The plan comes from the daemon's own state machines. Nothing is locked, written, started or stopped, so it can run
beside a daemon. Exit codes: 0 nothing to do, 1 actions pending, 3 store unreachable.
"""

from __future__ import annotations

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
from infctl.store.records import Generation, GroupSpec, PoolSpec
from infctl_daemon.node.agent import NodeSettings
from infctl_daemon.node.dry_run_members import MemberObservation, PlannedAction
from infctl_daemon.node.groups.group_loop import policy
from infctl_daemon.node.launch.adopt import AdoptionFailed, check_living
from infctl_daemon.node.launch.prepare import unsupported
from infctl_daemon.node.launch.state import digest
from infctl_daemon.proc import procfs
from infctl_daemon.proc.state_file import GroupState, StateFile
from infctl_daemon.runtime import log
from infctl_daemon.runtime.console import columns, print_error, print_out

STORE_DEADLINE = 10.0


@dataclass(slots=True)
class Observation:
    """The observed state. `specs` are this node's groups, `parts` its members of groups that other nodes own."""

    parts: MemberObservation
    specs: dict[str, GroupSpec] = field(default_factory=dict)
    pools: set[str] = field(default_factory=set)
    registered: dict[str, Generation] = field(default_factory=dict)
    unreadable: list[str] = field(default_factory=list)
    recorded: dict[str, GroupState] = field(default_factory=dict)
    alive: dict[str, int] = field(default_factory=dict)
    lost: dict[str, AdoptionFailed] = field(default_factory=dict)
    lease: int = 0  # the node's lease, if it has one
    supervised: bool = False


def main(args: argparse.Namespace) -> int:
    from infctl_daemon.node.options import find_settings

    log.configure(args.log_level or "warning")
    try:
        chosen = find_settings(args)
        seen = asyncio.run(_read_cluster(chosen))
    except InfctlError as error:
        return print_error(error)
    groups = plan(seen)
    parts = seen.parts.findings(supervised=seen.supervised)
    findings = [*groups, *parts]
    running = "daemon running" if seen.supervised else "no daemon running"
    others = f" and {len(parts)} parts of other nodes' groups" if parts else ""
    print_out(f"node {chosen.node}, cluster {chosen.cluster}: {len(groups)} groups{others}, {running}")
    if findings:
        print_out(columns((f"group/{one.group}", one.state, one.todo or "nothing to do") for one in findings))
    for key in seen.unreadable:
        print_out(f"{key}: cannot be decoded, ignored")
    return int(any(one.todo for one in findings) or bool(seen.unreadable))


async def _read_cluster(chosen: NodeSettings) -> Observation:
    store = EtcdStore(chosen.etcd.endpoints, tls=chosen.etcd.tls)
    try:
        seen = await observe(store, Keys(chosen.cluster), chosen.node)
    finally:
        await store.close()
    records(seen, StateFile(chosen.state_dir))
    seen.parts.read_local_state(StateFile(chosen.state_dir / "parts"))
    seen.supervised = _held(chosen.state_dir / "lock")
    return seen


async def observe(store: Store, keys: Keys, node: str) -> Observation:
    """Read the store. Raises StoreError."""
    seen = Observation(MemberObservation(node))
    groups = await store.range(keys.groups, timeout=STORE_DEADLINE)
    pools = await store.range(keys.pools, revision=groups.revision, timeout=STORE_DEADLINE)
    faults = await store.range(keys.faults, revision=groups.revision, timeout=STORE_DEADLINE)
    own = await store.get(keys.node_lease(node), timeout=STORE_DEADLINE)
    seen.lease = own.lease if own else 0
    for kv in (*groups.kvs, *pools.kvs, *faults.kvs):
        try:
            seen.parts.take(keys.parts(kv.key), kv.value)
            match keys.parts(kv.key):
                case ("groups", group, "spec") if (spec := decode(GroupSpec, kv.value)).node == node:
                    seen.specs[group] = spec
                case ("groups", group, "generation"):
                    seen.registered[group] = decode(Generation, kv.value)
                case ("pools", pool, "spec"):
                    decode(PoolSpec, kv.value)
                    seen.pools.add(pool)
        except BadRecord:
            seen.unreadable.append(kv.key)
    return seen


def records(seen: Observation, state: StateFile) -> None:
    """Read the state files and check which recorded processes are alive."""
    for group in state.groups():
        known = state.read(group)
        if not known.unfinished:
            continue
        seen.recorded[group] = known
        seen.alive[group] = sum(procfs.is_alive(p.ident) for p in state.leftovers(group))
        try:
            check_living(known)
        except AdoptionFailed as lost:
            seen.lost[group] = lost


def plan(seen: Observation) -> list[PlannedAction]:
    """Return the planned action for each specified or recorded group. Pure."""
    names = sorted({*seen.specs, *seen.recorded})
    return [_finding(name, seen) for name in names]


def _finding(name: str, seen: Observation) -> PlannedAction:
    spec = seen.specs.get(name)
    record = seen.recorded.get(name)
    alive = seen.alive.get(name, 0)
    if record is None:
        state = "not running"
    else:
        state = f"launch {record.launch}, generation {record.generation}, {alive} of {len(record.processes)} processes"
    if spec is None:
        return PlannedAction(name, state, "stop it: its specification is gone" if alive else "forget it")
    if why := unsupported(spec):
        return PlannedAction(name, state, f"do not start it: {why}")
    if spec.pool not in seen.pools:
        return PlannedAction(name, state, f"wait: pool {spec.pool} does not exist")
    registered = seen.registered.get(name)
    if record and name not in seen.lost and seen.supervised and registered and registered.launch == record.launch:
        return PlannedAction(name, state, "")
    return PlannedAction(name, state, _describe_effects(_effects(name, spec, record, seen)))


def _effects(name: str, spec: GroupSpec, record: GroupState | None, seen: Observation) -> Iterable[ev.GroupEffect]:
    """Return the effects that the group state machine would produce at start-up."""
    group = Group(name, policy(spec), generation=record.generation if record else 0)
    events: list[ev.GroupEvent] = []
    then: list[ev.GroupEvent] = []
    if record and (lost := seen.lost.get(name)):
        events = [ev.LaunchFound(record.launch, record.generation, lost.reason, lost.evidence)]
        # the events that follow if those effects succeed
        then = [ev.FaultWritten(record.launch), ev.LaunchGone(record.launch), ev.TimerFired("relaunch", "")]
    elif record:
        checked = record.stage == "checked"
        events = [ev.LaunchAdopted(record.launch, record.generation, checked, record.lease, digest(spec))]
    effects: list[ev.GroupEffect] = []
    for event in (*events, ev.LeaseHeld(seen.lease), ev.SpecApplied(digest(spec)), *then):
        group, more = step(group, event, time.monotonic())
        effects += more
    return effects


_TODO = {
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
    said = []
    for effect in effects:
        if isinstance(effect, ev.Announce) and effect.kind == "launch.adopted":
            said.append(f"take over {effect.launch}")
        if isinstance(effect, (ev.Announce, ev.SetTimer)):
            continue
        text = _TODO.get(type(effect), type(effect).__name__)
        said.append(text.format(launch=getattr(effect, "launch", "")))
    return ", ".join(said)


def _held(path: Path) -> bool:
    """Check /proc/locks for a daemon's lock. Trying to take it could make a starting daemon fail."""
    with contextlib.suppress(OSError):
        inode = f":{path.stat().st_ino}"
        locks = (line.split() for line in Path("/proc/locks").read_text().splitlines())
        return any("FLOCK" in lock and any(word.endswith(inode) for word in lock) for lock in locks)
    return False
