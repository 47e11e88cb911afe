"""Collects the node daemon's metrics at scrape time."""

from collections.abc import Iterator, Mapping

from infctl.domain.group.machine import Phase
from infctl.domain.lease import LeaseState
from infctl_daemon.node import metrics
from infctl_daemon.node.api.targets import ScrapeTargets
from infctl_daemon.node.cluster.membership import Membership
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.groups.local_view import of_group
from infctl_daemon.runtime.metrics import Family, Metric, Rows
from infctl_daemon.runtime.process_metrics import process_metrics


def node_metrics(
    context: NodeContext, loops: Mapping[str, GroupLoop], membership: Membership, targets: ScrapeTargets
) -> Iterator[Family]:
    """Yield the node's metrics. A multi-host group is reported by its owner only."""
    yield from process_metrics("noded", context.node)
    counters = context.counters
    specs = context.cluster.specs
    current_rows: dict[Metric, Rows] = {
        metrics.STUCK: {(): sum(bool(loop.executor.stuck) for loop in loops.values())},
        metrics.DRAINING: {(): counters.draining},
        metrics.LAST_DRILL: {(): round(counters.drilled_at, 3)},
        metrics.LEASE_HELD: {(): int(membership.holding == LeaseState.HELD)},
        metrics.LEASES_LOST: {(): membership.lost},
        **targets.build_rows(),
    }
    groups = [
        (specs[name][0].pool if name in specs else "", name, loop)
        for name, loop in sorted(loops.items())
        if name in specs or loop.state.phase is not Phase.IDLE  # a loop outlives its group
    ]
    current_rows[metrics.PHASE] = {(pool, name, str(loop.state.phase)): 1 for pool, name, loop in groups}
    current_rows[metrics.GENERATION] = {(pool, name): loop.state.generation for pool, name, loop in groups}
    current_rows[metrics.PROCESSES] = {
        (pool, name): of_group(loop).api_fields()["processes"] for pool, name, loop in groups
    }
    current_rows[metrics.RESTARTS] = {(pool, name): loop.restarts for pool, name, loop in groups}
    launches = [loop.executor.launch for loop in loops.values()]
    kv_store_users = [launch for launch in launches if launch and launch.kv_identity and not launch.ending]
    current_rows[metrics.KV_UP] = {(launch.spec.pool,): int(launch.kv_bytes is not None) for launch in kv_store_users}
    current_rows[metrics.KV_BYTES] = {
        (launch.spec.pool,): launch.kv_bytes for launch in kv_store_users if launch.kv_bytes is not None
    }
    for metric in metrics.NODE:
        yield metric, current_rows[metric] if metric in current_rows else counters.metrics.rows(metric)
