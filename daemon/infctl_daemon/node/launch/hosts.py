"""Coordinates the hosts of a multi-host launch through its plan and their rank keys.

Invariants: the plan is retried until it is stored or the launch ends; a host is lost only when its rank key is deleted,
never because the store is unreachable (R5); only a rejected plan ends a launch here.
"""

import asyncio
from collections.abc import Collection, Iterable

from infctl.config.host_address import is_loopback
from infctl.domain.errors import StoreError
from infctl.store.codec import BadRecord
from infctl.store.records.cluster import GroupSpec, RankPart
from infctl.store.records.gpus import GpuRecord, is_taken
from infctl_daemon.engine import roles
from infctl_daemon.node.cluster.transactions import write_plan
from infctl_daemon.node.context import GpuSuspicion, NodeContext
from infctl_daemon.node.launch.state import Launch

RETRY_SECONDS = 0.5
LOADED = "loaded"


def find_obstacle(context: NodeContext, spec: GroupSpec) -> str:
    """Return why a launch on these hosts cannot start now, or ""."""
    cluster = context.cluster
    members = [host.node for host in spec.placement[1:]]
    if not members:
        return ""
    if unregistered := [node for node in members if node not in cluster.nodes]:
        return f"waiting for {_format_nodes(unregistered)}: no daemon is registered there"
    for host in spec.placement[1:]:
        if held := held_gpus(cluster.gpus.get(host.node, ()), host.gpus, spec.ranks_per_host):
            return f"waiting for node/{host.node}: {held}"
    is_on_loopback = is_loopback(context.address)
    if mismatched := [node for node in members if is_loopback(cluster.nodes[node].engines_at) != is_on_loopback]:
        unreachable = context.node if is_on_loopback else ", ".join(mismatched)
        return (
            f"other hosts cannot reach {_format_nodes([unreachable])}: its address in node.yaml is a loopback address"
        )
    return ""


def held_gpus(gpus: Iterable[GpuRecord], gpu_names: Collection[str], ranks: int = 1) -> str:
    """Describe which of the named GPUs (default: the first `ranks` visible ones) are held.

    A GPU that only needs a check is not listed: its host runs the check before it starts its member.
    """
    held = [gpu for gpu in gpus if gpu.held and not gpu.check_due and is_taken(gpu, gpu_names, ranks)]
    return ", ".join(f"GPU {gpu.index} is held: {gpu.reason}" for gpu in held)


def _format_nodes(names: list[str]) -> str:
    return ", ".join(f"node/{name}" for name in names)


def member_nodes(launch: Launch) -> list[str]:
    return [host.node for host in launch.spec.placement[1:]]


def find_lost(context: NodeContext, launch: Launch) -> tuple[str, ...]:
    """Return the hosts without a rank key; none until the store has been read."""
    if not context.cluster.listed:
        return ()
    parts = context.cluster.parts.get(launch.name, {})
    return tuple(node for node in member_nodes(launch) if node not in parts)


def find_remaining(context: NodeContext, launch: str) -> list[str]:
    """Return the other hosts that still have a rank key for the launch."""
    return sorted(node for node in context.cluster.parts.get(launch, {}) if node != context.node)


def describe_pending(context: NodeContext, launch: Launch, wanted: Collection[str] = (LOADED,)) -> str:
    """Describe the member hosts that are in none of the `wanted` states; "" if there are none."""
    parts = context.cluster.parts.get(launch.name, {})
    phrases = []
    for node in member_nodes(launch):
        part = parts.get(node)
        if part is None:
            is_registered = node in context.cluster.nodes
            phrases.append(f"{node} has not started" if is_registered else f"no daemon is registered on {node}")
        elif part.state not in wanted:
            phrases.append(f"{node} is {part.state}" + (f" ({part.message})" if part.message else ""))
    return ", ".join(phrases)


def publish_state(context: NodeContext, launch: Launch, state: str, message: str = "") -> None:
    """Publish this host's rank key. A single-host launch has none."""
    if len(launch.spec.placement) == 1:
        return
    suspicion = context.gpu_doubts.get(launch.name, GpuSuspicion())
    context.rank_keys.publish(
        RankPart(
            launch=launch.name,
            group=launch.spec.name,
            node=context.node,
            node_rank=launch.node_rank,
            state=state,
            pid=launch.tree.main.pid if launch.tree else 0,
            ranks=roles.count_ranks(launch.titles),
            wanted=launch.spec.ranks_per_host,
            message=message,
            doubt=suspicion.why,
            drain=suspicion.ends,
            finding=suspicion.finding,
        )
    )


def lock_wait_message(context: NodeContext, launch: Launch) -> str:
    """Describe the earlier launches of the group that must exit here first, or return ""."""
    blockers = context.launch_lock.describe_blockers(launch.spec.name, launch.name)
    return f"waiting for {blockers} to exit on node/{context.node}" if blockers else ""


def withdraw(context: NodeContext, group: str, launch: str) -> None:
    """Delete this host's rank key."""
    context.rank_keys.withdraw(group, launch, context.node)


async def publish_plan(context: NodeContext, launch: Launch) -> str:
    """Write the plan, retrying through store outages. Return why it was rejected, or ""."""
    assert launch.plan is not None
    while not launch.ending:
        try:
            rejection = await write_plan(context.store, context.keys, launch.plan)
        except StoreError, BadRecord:
            await asyncio.sleep(RETRY_SECONDS)
            continue
        return rejection.why if rejection is not None else ""
    return ""
