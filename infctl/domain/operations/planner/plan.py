"""Plans the next step for every pool (R10). A plan depends only on the snapshot and on timers that may be lost."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from infctl.domain.ids import NAME
from infctl.domain.operations.planner.actions import Action
from infctl.domain.operations.planner.availability import Availability
from infctl.domain.operations.planner.cluster import Cluster, Group, Pool
from infctl.domain.operations.planner.inventory import Inventory
from infctl.domain.operations.planner.nodes import assess_nodes
from infctl.domain.operations.planner.placement import Placer
from infctl.domain.operations.planner.relocation import Relocation
from infctl.domain.operations.planner.replicas import Context, sort_replicas
from infctl.domain.operations.planner.rollout import plan_pool
from infctl.domain.operations.planner.sleep import plan_sleep
from infctl.domain.operations.planner.spec import PoolSpec, PoolStatus, Sleep, State
from infctl.domain.operations.planner.spreading import Spreading
from infctl.domain.operations.planner.steps import Stage, Steps
from infctl.domain.operations.planner.timers import Memory, Timers


@dataclass(frozen=True, slots=True)
class Plan:
    """`statuses` has every pool that should have one. `blocked` says why missing nodes' groups are not removed."""

    actions: tuple[Action, ...]
    statuses: Mapping[str, PoolStatus]
    blocked: str
    memory: Memory


def plan(cluster: Cluster, memory: Memory, now: float, stamp: str = "") -> Plan:
    """Decide what to do now. `now` is monotonic; `stamp` is the time of day, for the history."""
    timers = Timers(memory, now)
    nodes = assess_nodes(cluster, timers)
    context = Context(nodes, Inventory(cluster, nodes.by_name), timers)
    groups: dict[str, list[Group]] = defaultdict(list)
    for group in cluster.groups:
        groups[group.pool].append(group)
    sleep = plan_sleep([pool for pool in cluster.pools if not _find_spec_problem(pool.spec)], cluster, context)
    spreading = Spreading(cluster, context)
    actions: list[Action] = []
    statuses = {}
    invalid = {}
    for pool in sorted(cluster.pools, key=lambda pool: _priority(pool, groups[pool.spec.name], context.inventory)):
        name = pool.spec.name
        pool_groups = groups.pop(name, [])
        if not pool.spec.roles:
            actions += _remove_all(pool.spec, pool_groups, context)
        elif problem := _find_spec_problem(pool.spec):
            status = pool.status or PoolStatus(name, State.FAILED)
            hint = "fix the pool's spec and apply it; until then, none of its groups is changed"
            roles = {role: replace(counts, moves=()) for role, counts in status.roles.items()}
            message = f"invalid spec: {problem}"
            invalid[name] = replace(status, state=State.FAILED, message=message, hint=hint, roles=roles)
        else:
            steps, statuses[name] = plan_pool(pool, pool_groups, context, sleep.get(name, Sleep()), spreading, stamp)
            actions += steps
    for name in sorted(groups.keys() - cluster.unreadable_pools):
        actions += _remove_all(PoolSpec(name, disruptions=len(groups[name])), groups[name], context)
    relocation = Relocation(cluster, context, actions, statuses)
    relocation.run()
    return Plan(tuple(relocation.actions), relocation.statuses | invalid, nodes.blocked, timers.memory())


def _priority(pool: Pool, groups: Sequence[Group], inventory: Inventory) -> tuple[bool, bool, tuple[int, int], str]:
    """Put first the pools that lack groups in a rollout, which have freed GPUs for them; any surge comes last.

    Among the others, the pool with the fewest GPUs to choose from goes first, and then that with the largest groups.
    """
    status = pool.status
    rolling = status and status.stable and (status.stable != status.target or status.state == State.REVERTING)
    desired = sum(role_status.desired for role_status in status.roles.values()) if status else 1
    size = desired + sum(role_spec.spares for role_spec in pool.spec.roles.values())
    has_all_groups = sum(bool(group.template_hash) for group in groups) >= size
    choice = (0, 0)
    if not has_all_groups and not _find_spec_problem(pool.spec):
        placers = (Placer(inventory, pool.spec.name, role, "", spec) for role, spec in pool.spec.roles.items())
        choice = min(((placer.count_gpus(), -placer.gpus_per_group) for placer in placers), default=choice)
    return has_all_groups, not rolling, choice, pool.spec.name


def _remove_all(spec: PoolSpec, groups: Sequence[Group], context: Context) -> list[Action]:
    """Drain and remove the controller's groups of a pool that has no templates, or no longer exists."""
    status = PoolStatus(spec.name, State.PROGRESSING)
    roles = sort_replicas(groups, {}, status, context)
    steps = Steps(spec, status, roles, Availability(spec, groups, roles, set(), context.nodes), context)
    steps.run(Stage.ALL)
    return steps.actions


def _find_spec_problem(spec: PoolSpec) -> str:
    """Find what makes a stored spec impossible. `infctl apply` refuses these, but it is not the only writer."""
    policy = spec.rollout
    if min(policy.max_surge, policy.max_unavailable, policy.canary) < 0:
        return "rollout.maxSurge, maxUnavailable and canary must not be negative"
    if policy.max_surge == policy.max_unavailable == 0:
        return "rollout.maxSurge and maxUnavailable cannot both be 0"
    if not 0 <= policy.min_healthy < policy.progress_deadline:
        return "rollout.minHealthySeconds must be less than progressDeadlineSeconds"
    if ("prefill" in spec.roles) != ("decode" in spec.roles):
        return "prefill and decode need each other"
    for role, role_spec in spec.roles.items():
        ranks = role_spec.template.ranks
        hosts = role_spec.placement.hosts
        autoscale = role_spec.autoscale
        if min(role_spec.replicas, role_spec.spares, role_spec.placement.max_per_node) < 0:
            return "replicas, spares and placement.maxPerNode must not be negative"
        if min(ranks, hosts) < 1 or role_spec.template.max_running < 0 or ranks % hosts:
            return f"{ranks} ranks and maxRunning {role_spec.template.max_running} cannot run on {hosts} hosts"
        if autoscale and not (0 <= autoscale.min <= autoscale.max and autoscale.kv_usage > 0):
            return "autoscale needs 0 <= minReplicas <= maxReplicas, and kvUsage above 0"
        prefix = spec.name if role == "unified" else f"{spec.name}-{role}"
        if not NAME.fullmatch(f"{prefix}-9999"):
            return "the pool's name is too long to name its groups after it"
    return ""
