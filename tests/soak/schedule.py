"""The soak's faults and their times. A seed gives the same schedule each time, and a longer run only extends it."""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from infctl.client.local.plan import Engine
from tests.soak.settings import RequestStore, Settings

ROUND_SECONDS = 240.0
SHORTEST_SECONDS = 2.0
LONGEST_SECONDS = 14.0  # beyond the stall time and the lease
LONG_LOSS_SECONDS = 80.0  # beyond the minute after which the groups of a lost node are replaced


class Kind(StrEnum):
    KILL_RANK = "kill-rank"
    KILL_GROUP = "kill-group"
    KILL_DAEMON = "kill-daemon"
    KILL_NODE = "kill-node"
    KILL_GATEWAY = "kill-gateway"
    KILL_ETCD = "kill-etcd"
    FREEZE_RANK = "freeze-rank"
    FREEZE_DAEMON = "freeze-daemon"
    FREEZE_GATEWAY = "freeze-gateway"
    FREEZE_ETCD = "freeze-etcd"
    DRAIN_GROUP = "drain-group"
    DRAIN_NODE = "drain-node"
    DRAIN_GATEWAY = "drain-gateway"
    ROLLOUT = "rollout"
    SCALE = "scale"
    KILL_POOL = "kill-pool"
    KILL_NODES = "kill-nodes"
    KILL_IN_WARMUP = "kill-in-warmup"
    KILL_IN_DRAIN = "kill-in-drain"
    KILL_GATEWAY_WORKER = "kill-gateway-worker"
    KILL_VALKEY = "kill-valkey"
    KILL_SHARD = "kill-shard"
    FREEZE_VALKEY = "freeze-valkey"
    LATE_MODEL = "late-model"
    POISON = "poison"
    OVERLOAD = "overload"
    SLOW_DOWNLOAD = "slow-download"
    FULL_DISK = "full-disk"
    CUT_ENGINE = "cut-engine"  # from the gateways
    CUT_DAEMON = "cut-daemon"  # from other hosts
    CUT_NODE = "cut-node"
    CUT_GATEWAY = "cut-gateway"  # from everything, its clients too
    CUT_ETCD = "cut-etcd"  # from one gateway
    SET_CLOCK = "set-clock"


ONLY_SIMULATED = (Kind.CUT_ENGINE, Kind.CUT_DAEMON, Kind.CUT_NODE, Kind.CUT_GATEWAY, Kind.CUT_ETCD, Kind.SET_CLOCK)
STALLS = (Kind.FREEZE_RANK, Kind.CUT_ENGINE, Kind.CUT_NODE)  # a gateway cannot tell these apart
ETCD_OUTAGES = (Kind.KILL_ETCD, Kind.FREEZE_ETCD, Kind.CUT_ETCD)
VALKEY_LOSSES = (Kind.KILL_VALKEY, Kind.KILL_SHARD)  # it comes back empty
VALKEY_OUTAGES = (*VALKEY_LOSSES, Kind.FREEZE_VALKEY)
GATEWAY_KILLS = (Kind.KILL_GATEWAY, Kind.KILL_GATEWAY_WORKER)
GATEWAY_FAULTS = (*GATEWAY_KILLS, Kind.FREEZE_GATEWAY, Kind.CUT_GATEWAY)
DAEMON_KILLS = (Kind.KILL_DAEMON, Kind.KILL_NODE, Kind.KILL_NODES, Kind.KILL_IN_DRAIN)
DAEMON_FAULTS = (*DAEMON_KILLS, Kind.FREEZE_DAEMON, Kind.CUT_DAEMON, Kind.CUT_NODE)
# The share of a round within which a fault starts. Those that take long start early.
_LATEST_START = {Kind.ROLLOUT: 0.1, Kind.LATE_MODEL: 0.5, Kind.POISON: 0.5, Kind.OVERLOAD: 0.5, Kind.SLOW_DOWNLOAD: 0.5}


@dataclass(frozen=True)
class Fault:
    """`choice` selects among the targets that exist at `start`. After `seconds` the fault is reverted."""

    start: float
    kind: Kind
    seconds: float
    choice: int

    def choose[T](self, targets: Sequence[T]) -> T:
        return targets[self.choice % len(targets)]

    def __str__(self) -> str:
        return f"{self.start:7.1f} {self.kind} for {self.seconds:.1f} s, choice {self.choice}"


def list_kinds(settings: Settings) -> list[Kind]:
    """Return the faults that have a target in such a cluster."""
    missing = {*settings.without, *ONLY_SIMULATED}
    if settings.store is RequestStore.ETCD:
        missing.update(VALKEY_OUTAGES)
    if settings.store is RequestStore.VALKEY:
        missing.add(Kind.KILL_SHARD)
    if settings.workers == 1:
        missing.add(Kind.KILL_GATEWAY_WORKER)
    if settings.engine is Engine.SGLANG:  # a warm-up takes minutes on a CPU
        missing.add(Kind.KILL_IN_WARMUP)
    return [kind for kind in Kind if kind not in missing]


def make_schedule(settings: Settings, round_seconds: float = ROUND_SECONDS) -> list[Fault]:
    """Each round has every kind once, at independent times. A run that is shorter than a round compresses one."""
    rng = random.Random(settings.seed)
    duration = settings.duration
    is_compressed = duration < round_seconds
    round_seconds = min(round_seconds, duration)
    faults = []
    for number in range(round(duration / round_seconds) + 1):
        for kind in list_kinds(settings):
            offset = rng.uniform(0, _LATEST_START.get(kind, 0.9))
            if kind is Kind.ROLLOUT and is_compressed:
                offset += 0.9  # last, because new groups that are killed every few seconds rightly fail a rollout
            seconds = rng.uniform(SHORTEST_SECONDS, LONGEST_SECONDS)
            if kind is Kind.KILL_NODES and number % 2:
                seconds = LONG_LOSS_SECONDS
            faults.append(Fault((number + offset) * round_seconds, kind, seconds, rng.randrange(1000)))
    return sorted((fault for fault in faults if fault.start < duration), key=lambda fault: fault.start)
