"""The parts of a pool's spec that tell the controller how to place, scale and roll out its groups."""

from __future__ import annotations

import msgspec


class Placement(msgspec.Struct, frozen=True, kw_only=True):
    """Where groups may run: on nodes that have all labels of `selector`, spread over the values of `spread_by`.

    Each group takes `hosts` nodes and, with `use_gpus`, one free GPU per rank. `gpus` (indexes or UUIDs) restricts the
    choice on every node. `max_per_node` limits the role's groups on a node; 0: the default.
    """

    selector: dict[str, str] = msgspec.field(default_factory=dict)
    hosts: int = 1
    spread_by: str = ""
    use_gpus: bool = True
    gpus: list[str] = msgspec.field(default_factory=list)
    max_per_node: int = 0
    gpu_model: str = ""  # whole words of the name that NVML reports
    min_gpu_memory: int = 0  # bytes


class Autoscale(msgspec.Struct, frozen=True, kw_only=True):
    """Add groups above `queue` waiting requests per group, or above the share `kv_usage` of KV memory in use.

    Pressure must last `up_after` seconds, and its absence `down_after` seconds for each group that is removed.
    """

    min: int
    max: int
    queue: float = 1.0
    kv_usage: float = 0.8
    up_after: float = 15.0
    down_after: float = 300.0


class RolloutPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """How a changed template replaces the old groups. Counts are groups of each role."""

    max_surge: int = 1
    max_unavailable: int = 1
    canary: int = 0
    auto_promote: bool = True
    auto_revert: bool = True
    min_healthy: float = 10.0
    progress_deadline: float = 1200.0
