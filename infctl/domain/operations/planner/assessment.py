"""Where a pool's rollout stands in this plan: its new and old groups, and what they have shown. It decides nothing."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from infctl.domain.group.state import Phase
from infctl.domain.operations.planner import history
from infctl.domain.operations.planner.autoscale import bounded
from infctl.domain.operations.planner.availability import Availability
from infctl.domain.operations.planner.cluster import Group, Pool, Weights
from infctl.domain.operations.planner.evidence import LOAD_TIMEOUT, Sample, describe_evidence, missing_evidence
from infctl.domain.operations.planner.placement import matches
from infctl.domain.operations.planner.regression import (
    Regression,
    find_crashes,
    find_worse_service,
)
from infctl.domain.operations.planner.replicas import Context, Replicas, sort_replicas
from infctl.domain.operations.planner.spec import PoolStatus, RoleStatus, SleepState, State
from infctl.domain.operations.planner.steps import count_canaries

GOOD_FOR_SECONDS = 10.0
NO_WEIGHTS_SECONDS = 10.0  # every node looks again several times meanwhile


class Assessment:
    def __init__(self, pool: Pool, status: PoolStatus, groups: Sequence[Group], context: Context) -> None:
        self.pool = pool
        self.policy = pool.spec.rollout
        self.context = context
        specs = history.role_specs(status, status.target)
        counts = {role: role_status.desired for role, role_status in status.roles.items()}
        roles = {
            role: replace(status.roles.get(role, RoleStatus()), desired=bounded(spec, counts.get(role), status.sleep))
            for role, spec in specs.items()
        }
        self.status = status = replace(status, roles=roles)
        self.roles: Mapping[str, Replicas] = sort_replicas(groups, specs, status, context)
        self.key = (status.pool, status.history[0].number, status.retries)
        self.has_old = any(g.template_hash != status.target for r in self.roles.values() for g in r.old + r.leaving)
        # a pool's first template replaces nothing, so it has nothing to prove and nothing to go back to
        self.on_trial = status.target != status.stable and (bool(status.stable) or self.has_old)
        self.has_failed = status.history[0].state == State.FAILED
        is_held = pool.control.paused or (not pool.spec.disruptions and any(group.ready for group in groups))
        self.is_waiting = (is_held and (self.on_trial or self.has_old)) or bool(context.nodes.blocked)
        self.is_judged = self.on_trial and not self.has_failed and not self.is_waiting
        # what happens on a failing node or GPU says nothing about the template
        self.new = [g for replicas in self.roles.values() for g in replicas.new if g.name not in replicas.trouble]
        self.old = [g for replicas in self.roles.values() for g in replicas.old if g.name not in replicas.trouble]
        self.regressions: list[Regression] = []
        self.awaited = ""  # the evidence that is missing
        self.evidence = ""
        if self.is_judged:
            self._judge()
        self.available = Availability(pool.spec, groups, self.roles, self._find_unproven(), context.nodes)

    def _judge(self) -> None:
        """Compare the new groups with the old ones."""
        timers = self.context.timers
        new = Sample(self.new)
        old = Sample(self.old)
        self.regressions += find_crashes(self.new, self.old, timers, self.key)
        self.regressions += find_worse_service(new, old, timers, self.key)
        # gateways that have lost etcd still serve, so their silence must not pass for a cluster without any
        has_gateway = timers.has_happened(("has gateway", self.key), self.pool.is_probed or bool(self.status.evidence))
        if not has_gateway or not new.decoders:
            return
        self.evidence = describe_evidence(new, old)
        is_accepted = self.pool.control.promoted == self.status.target
        self.awaited = missing_evidence(new, old, timers, self.key, needs_traffic=not is_accepted)

    def _find_unproven(self) -> set[str]:
        """Return the ready groups that no other group may leave for."""
        unproven = {failure.group for failure in self.status.host_failures}
        if self.on_trial:
            timers = self.context.timers
            min_healthy = self.policy.min_healthy
            # one good moment between bad ones proves nothing
            looks_good = not self.regressions and not self.awaited
            has_passed = looks_good and timers.age("looks good", self.key) >= min(min_healthy, GOOD_FOR_SECONDS)
            for group in (group for replicas in self.roles.values() for group in replicas.new if group.ready):
                if timers.age("ready", group.name, group.restarts) < min_healthy or not has_passed:
                    unproven.add(group.name)
        return unproven

    @property
    def is_retrying(self) -> bool:
        return self.pool.control.retries != self.status.retries

    @property
    def in_canary(self) -> bool:
        wanted = any(replicas.wanted for replicas in self.roles.values())
        return self.on_trial and self.policy.canary > 0 and not self.status.promoted and wanted

    @property
    def has_healthy_canaries(self) -> bool:
        return not self.regressions and all(
            sum(group in self.available for group in replicas.new) >= count_canaries(replicas, self.policy.canary)
            for replicas in self.roles.values()
        )

    def find_broken(self) -> list[Group]:
        """Return the failed groups of the spec's template, which a retry replaces."""
        groups = (group for replicas in self.roles.values() for group in replicas.new + replicas.old + replicas.evicted)
        return [g for g in groups if g.phase == Phase.FAILED and g.template_hash == self.pool.template_hash]

    def find_missing_weights(self) -> str:
        """Say why a role of the target template can start nowhere for lack of its weights, or return ""."""
        for role, replicas in self.roles.items():
            if replicas.spec is None or replicas.new or not (replicas.wanted or self.status.sleep.is_kept_waiting):
                continue
            key = (self.status.pool, self.status.target, role)
            obstacles = self.context.inventory.weights.get(key, Weights()).obstacles
            if not obstacles:
                continue
            nodes = self.context.nodes.by_name.values()
            hosts = {node for group in replicas.old for node in group.nodes}  # any other with room would have a group
            hosts = hosts or {node.name for node in nodes if node.alive and matches(node, replicas.spec)}
            is_leaving = any(other.leaving for other in self.roles.values())
            is_blocked = hosts and hosts <= obstacles.keys() and not is_leaving and not self.is_waiting
            if is_blocked and self.context.timers.age("no weights", self.key, role) >= NO_WEIGHTS_SECONDS:
                return f"node/{min(hosts)}: {obstacles[min(hosts)]}"
        return ""

    def is_overdue(self) -> bool:
        """Check whether nothing has happened within the progress deadline. Drains and loads have their own."""
        roles = self.roles.values()
        draining = any(not group.stopped for replicas in roles for group in replicas.leaving)
        loading = self.pool.is_pulling or any(group.is_starting for group in self.new)
        making_room = (
            self.status.pool in self.context.inventory.moves.pools or self.status.sleep.state == SleepState.WAITING
        )
        awaits_operator = self.is_waiting or self.has_failed or (self.in_canary and self.has_healthy_canaries)
        is_in_doubt = bool(self.awaited or self.regressions)
        # the stable template would have filled the gap if there were room, so the new one is not to blame
        lacks_nodes = self.on_trial and any(
            replicas.shortfall and replicas.role in history.role_specs(self.status, self.status.stable)
            for replicas in roles
        )
        if draining or loading or making_room or (lacks_nodes and not is_in_doubt) or awaits_operator:
            return False
        deadline = self.policy.progress_deadline
        if self.evidence:  # gathering it takes time too
            deadline += LOAD_TIMEOUT
        counts = tuple((replicas.wanted, len(replicas.new), len(replicas.old)) for replicas in roles)
        return self.context.timers.age("progress", self.key, counts) >= deadline
