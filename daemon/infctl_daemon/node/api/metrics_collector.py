"""Collects the node daemon's metrics at scrape time."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from infctl.domain.lease import LeaseState
from infctl_daemon.node import metrics
from infctl_daemon.node.cluster.membership import Membership
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.groups.local_view import of_group
from infctl_daemon.runtime.metrics import Family, Metric, Rows
from infctl_daemon.runtime.process_metrics import process_metrics


def node_metrics(context: NodeContext, loops: Mapping[str, GroupLoop], member: Membership) -> Iterator[Family]:
    """Yield the node's metrics. A multi-host group is reported by its owner only."""
    yield from process_metrics("noded", context.node)
    tally = context.tally
    specs = context.world.specs
    known: dict[Metric, Rows] = {
        metrics.STUCK: {(): sum(bool(loop.executor.stuck) for loop in loops.values())},
        metrics.DRAINING: {(): tally.draining},
        metrics.DRILLED: {(): round(tally.drilled_at, 3)},
        metrics.LEASE_HELD: {(): int(member.holding == LeaseState.HELD)},
        metrics.LEASES_LOST: {(): member.lost},
    }
    groups = [(specs[name][0].pool if name in specs else "", name, loop) for name, loop in sorted(loops.items())]
    known[metrics.PHASE] = {(pool, name, str(loop.state.phase)): 1 for pool, name, loop in groups}
    known[metrics.GENERATION] = {(pool, name): loop.state.generation for pool, name, loop in groups}
    known[metrics.PROCESSES] = {(pool, name): of_group(loop).api_fields()["processes"] for pool, name, loop in groups}
    known[metrics.RESTARTS] = {(pool, name): loop.restarts for pool, name, loop in groups}
    sharing = [one for loop in loops.values() if (one := loop.executor.launch) and one.kv_identity and not one.ending]
    known[metrics.KV_UP] = {(one.spec.pool,): int(one.kv_bytes is not None) for one in sharing}
    known[metrics.KV_BYTES] = {(one.spec.pool,): one.kv_bytes for one in sharing if one.kv_bytes is not None}
    for metric in metrics.NODE:
        yield metric, known[metric] if metric in known else tally.book.rows(metric)
