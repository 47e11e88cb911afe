"""Which record is stored under which key, and where a snapshot of the cluster keeps it."""

import re

from infctl.store.codec import Record
from infctl.store.launch_forecast import LaunchTime
from infctl.store.records import cluster
from infctl.store.records.controller import ControllerPause, Leader, PoolStatus, RolloutControl
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.intents import Hold, Intent, IntentStatus
from infctl.store.records.models import ModelTask
from infctl.store.records.poison import LoadLimitRecord, PoisonRecord

# For each prefix of `Keys`: the rest of the key, the snapshot's field and the record's type.
# `*` is a name that identifies the record; `_` is one that does not, because launch ids are unique.
RECORDS: dict[str, list[tuple[str, str, type[Record]]]] = {
    "nodes": [
        ("*/lease", "node_leases", cluster.NodeLease),
        ("*/status", "node_status", cluster.NodeStatus),
        ("*/spec", "node_specs", cluster.NodeSpec),
        ("*/leader", "leaders", Leader),
        ("*/pause", "pauses", ControllerPause),
        ("*/model-tasks/*", "model_tasks", ModelTask),
    ],
    "pools": [
        ("*/spec", "pools", cluster.PoolSpec),
        ("*/status", "pool_status", PoolStatus),
        ("*/rollout", "rollouts", RolloutControl),
        ("*/answer", "answers", cluster.KnownAnswer),
        ("*/answer-prefill", "prefill_answers", cluster.KnownAnswer),
        ("*/launch-time", "launch_times", LaunchTime),
        ("*/commits/*", "commits", cluster.ModelCommit),
    ],
    "groups": [
        ("*/spec", "groups", cluster.GroupSpec),
        ("*/status", "group_status", cluster.GroupStatus),
        ("*/hold", "holds", Hold),
        ("*/generation", "generations", cluster.Generation),
        ("_/launches/*", "launches", cluster.LaunchRecord),
        ("_/launches/*/plan", "plans", cluster.LaunchPlan),
        ("_/ranks/*/*", "parts", cluster.RankPart),
    ],
    "endpoints": [("*", "endpoints", cluster.EndpointRecord)],
    "faults": [("*/*", "faults", cluster.FaultNotice)],
    "suspicions": [("*/*/*", "suspicions", cluster.Suspicion)],
    "streams": [("*", "streams", cluster.StreamRecord)],
    "gateways": [("*", "gateways", GatewayRecord)],
    "intents": [("*", "intents", Intent), ("*/status/*", "intent_status", IntentStatus)],
    "events": [("*", "events", cluster.EventRecord)],
    "verdicts": [
        ("crashes/requests/*", "poison_requests", PoisonRecord),
        ("crashes/limits/*", "load_limits", LoadLimitRecord),
    ],
}

_PATTERNS = {
    prefix: [
        (re.compile(pattern.replace("*", "([^/]*)").replace("_", "[^/]*")), field, record_type)
        for pattern, field, record_type in rows
    ]
    for prefix, rows in RECORDS.items()
}


def prefix_of(parts: tuple[str, ...]) -> str:
    """Return the name in `Keys` of a key's prefix."""
    return "verdicts" if parts[:2] == ("tools", "crashes") else parts[0]


def match_key(parts: tuple[str, ...]) -> tuple[str, type[Record], tuple[str, ...]] | None:
    """Return the snapshot's field, the record's type and its names, for a key as `Keys.parts` splits it."""
    if len(parts) < 2:
        return None
    rest = "/".join(parts[1:])
    for pattern, field, record_type in _PATTERNS.get(prefix_of(parts), ()):
        if match := pattern.fullmatch(rest):
            return field, record_type, match.groups()
    return None
