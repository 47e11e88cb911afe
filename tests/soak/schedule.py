"""The soak's faults and their times. A seed gives the same schedule each time, and a longer run only extends it."""

from __future__ import annotations

import random
from dataclasses import dataclass
from enum import StrEnum

ROUND_SECONDS = 120.0
SHORTEST_SECONDS = 2.0
LONGEST_SECONDS = 14.0  # beyond the stall time and the lease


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


@dataclass(frozen=True)
class Fault:
    """`choice` selects among the targets that exist at `start`. After `seconds` the fault is reverted."""

    start: float
    kind: Kind
    seconds: float
    choice: int

    def __str__(self) -> str:
        return f"{self.start:7.1f} {self.kind} for {self.seconds:.1f} s, choice {self.choice}"


def make_schedule(seed: int, duration: float, round_seconds: float = ROUND_SECONDS) -> list[Fault]:
    """Each round has every kind once, at independent times. A run that is shorter than a round compresses one."""
    rng = random.Random(seed)
    round_seconds = min(round_seconds, duration)
    faults = []
    for number in range(round(duration / round_seconds) + 1):
        for kind in Kind:
            # A rollout takes most of a round, so it starts early.
            offset = rng.uniform(0, 0.1 if kind is Kind.ROLLOUT else 0.9)
            seconds = rng.uniform(SHORTEST_SECONDS, LONGEST_SECONDS)
            faults.append(Fault((number + offset) * round_seconds, kind, seconds, rng.randrange(1000)))
    return sorted((fault for fault in faults if fault.start < duration), key=lambda fault: fault.start)
