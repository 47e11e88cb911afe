"""The node daemon's metric definitions. The metrics reference page is generated from them."""

from infctl.domain.causes import Cause
from infctl.domain.operations.drain import Result
from infctl_daemon.runtime.metrics import Catalogue

NODE = Catalogue("infctl_node_")

# launches of groups that this node owns
ENDED_LAUNCHES = NODE.counter("ended_launches", "Launches that ended, by cause, including planned stops.", fault=Cause)
FAILED_PROCESSES = NODE.counter("failed_processes", "Engine processes whose exit ended their launch.", fault=Cause)
FAULT_NOTICE_SECONDS = NODE.seconds(
    "fault_notice_seconds", "Time from the end of a launch to its fault notice in etcd."
)
KILL_SECONDS = NODE.seconds("kill_seconds", "Time from the end of a launch to the exit of its last process.")
RESTART_SECONDS = NODE.seconds("restart_seconds", "Time from the end of a launch until the next one is ready.")
FAILED_CANARIES = NODE.counter(
    "failed_canaries", "Canary requests that returned a wrong answer or timed out.", reason=("wrong", "silent")
)
STUCK = NODE.gauge("stuck_groups", "Groups with processes that survived SIGKILL.")

# drains
DRAINING = NODE.gauge("running_drains", "Groups being drained.")
DRAINS = NODE.counter("drains", "Finished drains, by result.", result=Result)
DRAIN_SECONDS = NODE.seconds("drain_seconds", "Drain duration.")
DRAINED_STREAMS = NODE.counter(
    "drained_streams",
    "Streams running when a drain began, and how many of them were migrated or cut off.",
    outcome=("all", "moved", "cut"),
)

LAST_DRILL = NODE.gauge(
    "last_drill_seconds",
    "Time of the last drill fault on this node, in Unix seconds; 0 if none.",
    unit="seconds",
)

# the store
LEASE_HELD = NODE.gauge("lease_held", "1 while the node's lease is known to be valid.")
LEASES_LOST = NODE.counter("lost_leases", "Node leases that expired or were revoked.")

# control hosts
TARGETS = NODE.gauge(
    "cluster_targets",
    "Always 1; on control hosts, each daemon and gateway of a host that has joined and was not deleted.",
    node=(),
    target=(),
)
LAST_SNAPSHOT = NODE.gauge(
    "last_snapshot_seconds", "Time of this control host's newest snapshot, in Unix seconds; 0 if none.", unit="seconds"
)
SNAPSHOT_INTERVAL = NODE.gauge(
    "snapshot_interval_seconds", "How often this control host should save a snapshot.", unit="seconds"
)

# shared KV stores
KV_UP = NODE.gauge("kv_store_up", "1 if the last sweep of the pool's KV store succeeded.", pool=())
KV_BYTES = NODE.gauge("kv_store_bytes", "Size of the pool's KV store at its last sweep.", unit="bytes", pool=())
KV_TOKENS = NODE.counter(
    "kv_store_tokens",
    "Tokens `written` to the KV store, `reused` from it, or found there but `recomputed`.",
    pool=(),
    outcome=(),
)
KV_REJECTED = NODE.counter(
    "kv_store_rejected_blocks",
    "Blocks that an engine refused: `corrupt`, or `stale` if written for another identity or prefix.",
    pool=(),
    reason=(),
)
KV_ERRORS = NODE.counter(
    "kv_store_errors", "Operations given up because the store was `slow`, `full` or `unavailable`.", pool=(), reason=()
)
KV_REMOVED = NODE.counter(
    "kv_store_removed_blocks",
    "Blocks that this node swept: `orphan`, `expired`, `evicted`, or `dropped` after wrong answers.",
    pool=(),
    reason=(),
)
KV_REMOVALS = ("orphan", "expired", "evicted", "dropped")
KV_COUNTS = {
    KV_TOKENS: ("written", "reused", "recomputed"),
    KV_REJECTED: ("corrupt", "stale"),
    KV_ERRORS: ("slow", "full", "unavailable"),
}

# by group
PHASE = NODE.gauge("group_phase", "Always 1; labelled with the group's phase.", pool=(), group=(), phase=())
GENERATION = NODE.gauge("group_generation", "Generation of the group's launch.", pool=(), group=())
PROCESSES = NODE.gauge("group_processes", "Live processes of the group's launch on this node.", pool=(), group=())
RESTARTS = NODE.counter("group_restarts", "Relaunches since this daemon started.", pool=(), group=())
