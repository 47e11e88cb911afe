"""Applies etcd key changes to a snapshot. All views get their records through it, so they cannot disagree."""

from __future__ import annotations

from typing import TypeVar

from infctl.store.codec import Record, decode
from infctl.store.controller_records import ControllerPause, Leader, PoolStatus, RolloutControl
from infctl.store.gateway_records import GatewayRecord
from infctl.store.intent_records import Hold, Intent, IntentStatus
from infctl.store.launch_forecast import LaunchTime
from infctl.store.records import (
    EndpointRecord,
    EventRecord,
    FaultNotice,
    Generation,
    GroupSpec,
    GroupStatus,
    KnownAnswer,
    LaunchPlan,
    LaunchRecord,
    NodeLease,
    NodeSpec,
    NodeStatus,
    PoolSpec,
    RankPart,
    StreamRecord,
    Suspicion,
)
from infctl.view.state.snapshot import Snapshot

Name = TypeVar("Name", str, tuple[str, str], tuple[str, str, str])
R = TypeVar("R", bound=Record)

# the snapshot fields filled from each prefix of `Keys`
FIELDS: dict[str, tuple[str, ...]] = {
    "nodes": ("node_leases", "node_status", "node_specs", "leaders", "pauses"),
    "pools": ("pools", "pool_revisions", "pool_status", "rollouts", "rollout_revisions", "answers", "launch_times"),
    "groups": (
        *("groups", "spec_revisions", "group_status", "holds", "generations", "launches", "plans", "parts"),
    ),
    "endpoints": ("endpoints",),
    "faults": ("faults",),
    "suspicions": ("suspicions",),
    "streams": ("streams",),
    "gateways": ("gateways",),
    "intents": ("intents", "intent_status"),
    "events": ("events",),
}  # fmt: skip


def change(s: Snapshot, parts: tuple[str, ...], value: bytes | None, revision: int) -> None:
    """Apply a put, or a delete if `value` is None. Raises BadRecord and keeps the old value on a decoding error."""
    match parts:
        case ("nodes", name, "lease"):
            _set(s.node_leases, name, NodeLease, value)
        case ("nodes", name, "status"):
            _set(s.node_status, name, NodeStatus, value)
        case ("nodes", name, "spec"):
            _set(s.node_specs, name, NodeSpec, value)
        case ("nodes", name, "leader"):
            _set(s.leaders, name, Leader, value)
        case ("nodes", name, "pause"):
            _set(s.pauses, name, ControllerPause, value)
        case ("pools", name, "spec"):
            _set(s.pools, name, PoolSpec, value)
            _set_revision(s.pool_revisions, name, revision, value)
        case ("pools", name, "status"):
            _set(s.pool_status, name, PoolStatus, value)
        case ("pools", name, "rollout"):
            _set(s.rollouts, name, RolloutControl, value)
            _set_revision(s.rollout_revisions, name, revision, value)
        case ("pools", name, "launch-time"):
            _set(s.launch_times, name, LaunchTime, value)
        case ("pools", name, "answer"):
            _set(s.answers, name, KnownAnswer, value)
        case ("groups", name, "spec"):
            _set(s.groups, name, GroupSpec, value)
            _set_revision(s.spec_revisions, name, revision, value)
        case ("groups", name, "status"):
            _set(s.group_status, name, GroupStatus, value)
        case ("groups", name, "hold"):
            _set(s.holds, name, Hold, value)
        case ("groups", name, "generation"):
            _set(s.generations, name, Generation, value)
        case ("groups", _, "launches", launch):
            _set(s.launches, launch, LaunchRecord, value)
        case ("groups", _, "launches", launch, "plan"):
            _set(s.plans, launch, LaunchPlan, value)
        case ("groups", _, "ranks", launch, host):
            hosts = s.parts.get(launch, {})
            _set(hosts, host, RankPart, value)
            s.parts[launch] = hosts
            if not hosts:
                del s.parts[launch]
        case ("endpoints", name):
            _set(s.endpoints, name, EndpointRecord, value)
        case ("faults", name, launch):
            _set(s.faults, (name, launch), FaultNotice, value)
        case ("suspicions", name, launch, gateway):
            _set(s.suspicions, (name, launch, gateway), Suspicion, value)
        case ("streams", name):
            _set(s.streams, name, StreamRecord, value)
        case ("gateways", name):
            _set(s.gateways, name, GatewayRecord, value)
        case ("intents", name):
            _set(s.intents, name, Intent, value)
        case ("intents", name, "status", executor):
            _set(s.intent_status, (name, executor), IntentStatus, value)
        case ("events", name):
            _set(s.events, name, EventRecord, value)


def _set(known: dict[Name, R], name: Name, kind: type[R], value: bytes | None) -> None:
    if value is None:
        known.pop(name, None)
    else:
        known[name] = decode(kind, value)


def _set_revision(known: dict[str, int], name: str, revision: int, value: bytes | None) -> None:
    if value is None:
        known.pop(name, None)
    else:
        known[name] = revision
