"""Plans one pool: judges its rollout, takes the next steps, and reports on both.

Invariant: a decision that later plans depend on (the target, a promotion, a replica count, a host to avoid) is stored
in the status before any action follows from it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from infctl.domain.group.state import Phase
from infctl.domain.operations.planner import history, host_failures
from infctl.domain.operations.planner.actions import Action
from infctl.domain.operations.planner.autoscale import autoscale, bounded, measure_load_time
from infctl.domain.operations.planner.availability import Availability
from infctl.domain.operations.planner.cluster import Group, Pool
from infctl.domain.operations.planner.evidence import LOAD_TIMEOUT, Sample, describe_evidence, missing_evidence
from infctl.domain.operations.planner.placement import Placer
from infctl.domain.operations.planner.regression import (
    Regression,
    find_crashes,
    find_late_failure,
    find_start_failures,
    find_worse_service,
)
from infctl.domain.operations.planner.replicas import Context, Replicas, sort_replicas
from infctl.domain.operations.planner.report import RETRY_HINT, describe, progress, role_status
from infctl.domain.operations.planner.spec import PoolStatus, RoleStatus, State
from infctl.domain.operations.planner.steps import Stage, Steps, canaries

MAX_MOVES = 16  # failed groups in one plan; each needs a look at every node
GOOD_FOR = 10.0
WATCH_FOR = 600.0  # seconds after a rollout in which failures still revert it
EVIDENCE_INTERVAL = 15.0  # every gateway and daemon receives each change of a status
NO_BUDGET = "budgets.disruptions is 0, so no group that serves may be drained"


def plan_pool(pool: Pool, groups: Sequence[Group], context: Context, stamp: str) -> tuple[list[Action], PoolStatus]:
    """Plan a pool that has templates. `groups` include the hand-written ones."""
    status = host_failures.expire(history.record_spec(pool, stamp), groups, context.timers)
    rollout = _Rollout(pool, status, groups, context)
    if (decided := rollout.decide()) != rollout.status:
        rollout = _Rollout(pool, decided, groups, context)
    stored = pool.status is not None and _decisions(pool.status) == _decisions(rollout.status)
    actions, status = rollout.step()
    return actions if stored else [], status


def _decisions(status: PoolStatus) -> object:
    halted = [one.state == State.FAILED for one in status.history[:1]]
    counts = {role: role_status.desired for role, role_status in status.roles.items()}
    return status.target, status.promoted, status.retries, halted, counts, tuple(status.host_failures)


class _Rollout:
    def __init__(self, pool: Pool, status: PoolStatus, groups: Sequence[Group], context: Context) -> None:
        self._pool, self._policy, self._context = pool, pool.spec.rollout, context
        specs = history.role_specs(status, status.target)
        counts = {role: one.desired for role, one in status.roles.items()}
        roles = {
            role: replace(status.roles.get(role, RoleStatus()), desired=bounded(spec, counts.get(role)))
            for role, spec in specs.items()
        }
        self.status = status = replace(status, roles=roles)
        self._roles: Mapping[str, Replicas] = sort_replicas(groups, specs, status, context)
        self._key = (status.pool, status.history[0].number, status.retries)
        self._has_old = any(g.template_hash != status.target for r in self._roles.values() for g in r.old + r.leaving)
        # a pool's first template replaces nothing, so it has nothing to prove and nothing to go back to
        self._on_trial = status.target != status.stable and (bool(status.stable) or self._has_old)
        self._failed = status.history[0].state == State.FAILED
        is_held = pool.control.paused or (not pool.spec.disruptions and any(group.ready for group in groups))
        self._waits = (is_held and (self._on_trial or self._has_old)) or bool(context.nodes.blocked)
        self._is_judged = self._on_trial and not self._failed and not self._waits
        # what happens on a failing node or GPU says nothing about the template
        self._new = [g for replicas in self._roles.values() for g in replicas.new if g.name not in replicas.trouble]
        self._old = [g for replicas in self._roles.values() for g in replicas.old if g.name not in replicas.trouble]
        self._regressions: list[Regression] = []
        self._awaited = ""  # the evidence that is missing
        self._evidence = ""
        if self._is_judged:
            self._judge()
        self._available = Availability(pool.spec, groups, self._roles, self._find_unproven(), context.nodes)

    def _judge(self) -> None:
        """Compare the new groups with the old ones."""
        timers = self._context.timers
        new = Sample(self._new)
        old = Sample(self._old)
        self._regressions += find_crashes(self._new, self._old, timers, self._key)
        self._regressions += find_worse_service(new, old, timers, self._key)
        # gateways that have lost etcd still serve, so their silence must not pass for a cluster without any
        has_gateway = timers.has_happened(
            ("has gateway", self._key), self._pool.is_probed or bool(self.status.evidence)
        )
        if not has_gateway or not new.decoders:
            return
        self._evidence = describe_evidence(new, old)
        is_accepted = self._pool.control.promoted == self.status.target
        self._awaited = missing_evidence(new, old, timers, self._key, needs_traffic=not is_accepted)

    def _find_unproven(self) -> set[str]:
        """Return the ready groups that no other group may leave for."""
        unproven = {failure.group for failure in self.status.host_failures}
        if self._on_trial:
            timers = self._context.timers
            min_healthy = self._policy.min_healthy
            # one good moment between bad ones proves nothing
            looks_good = not self._regressions and not self._awaited
            has_passed = looks_good and timers.age("looks good", self._key) >= min(min_healthy, GOOD_FOR)
            for group in (group for replicas in self._roles.values() for group in replicas.new if group.ready):
                if timers.age("ready", group.name, group.restarts) < min_healthy or not has_passed:
                    unproven.add(group.name)
        return unproven

    @property
    def _retrying(self) -> bool:
        return self._pool.control.retries != self.status.retries

    @property
    def _in_canary(self) -> bool:
        wanted = any(replicas.wanted for replicas in self._roles.values())
        return self._on_trial and self._policy.canary > 0 and not self.status.promoted and wanted

    @property
    def _canaries_healthy(self) -> bool:
        return not self._regressions and all(
            sum(group in self._available for group in replicas.new) >= canaries(replicas, self._policy.canary)
            for replicas in self._roles.values()
        )

    def _broken(self) -> list[Group]:
        """Return the failed groups of the spec's template, which a retry replaces."""
        groups = (
            group for replicas in self._roles.values() for group in replicas.new + replicas.old + replicas.evicted
        )
        return [g for g in groups if g.phase == Phase.FAILED and g.template_hash == self._pool.template_hash]

    def _overdue(self) -> bool:
        """Check whether nothing has happened within the progress deadline. Drains and loads have their own."""
        roles = self._roles.values()
        draining = any(not group.stopped for replicas in roles for group in replicas.leaving)
        loading = any(group.is_starting for group in self._new)
        making_room = self.status.pool in self._context.inventory.moves.pools
        awaits_operator = self._waits or self._failed or (self._in_canary and self._canaries_healthy)
        if draining or loading or making_room or awaits_operator:
            return False
        deadline = self._policy.progress_deadline
        if self._evidence:  # gathering it takes time too
            deadline += LOAD_TIMEOUT
        counts = tuple((replicas.wanted, len(replicas.new), len(replicas.old)) for replicas in roles)
        return self._context.timers.age("progress", self._key, counts) >= deadline

    def decide(self) -> PoolStatus:
        """Return the status with any retry, failure, promotion or new replica count."""
        status, pool = self.status, self._pool
        if self._retrying:
            if self._broken():
                return status
            retries = pool.control.retries
            status = replace(status, target=pool.template_hash, retries=retries, host_failures=(), evidence="")
            return status if status.target == status.stable else history.mark(status, State.PROGRESSING)
        if (changed := self._watch_after_rollout() or self._assign_blame()) is not None:
            return changed
        if self._on_trial and self._overdue():
            return self._fail(f"no progress for {self._policy.progress_deadline:g} s: {status.message}")
        if self._in_canary and not self._failed:
            automatic = self._policy.auto_promote and not self._waits and self._canaries_healthy
            if automatic or pool.control.promoted == status.target:
                return replace(status, promoted=True)
        return replace(status, roles={role: self._scale(self._roles[role]) for role in status.roles})

    def _watch_after_rollout(self) -> PoolStatus | None:
        """Return the new status if the last rollout has to be reverted after all, or no longer can be."""
        status = self.status
        timers = self._context.timers
        if not status.previous:
            return None
        may_revert = self._policy.auto_revert and not self._on_trial and history.revision(status, status.previous)
        if not may_revert or timers.age("rolled out", self._key) >= WATCH_FOR:
            return replace(status, previous="")
        if self._pool.control.paused or self._waits:
            return None
        moved = {failure.group for failure in status.host_failures}
        for role, replicas in self._roles.items():
            groups = [group for group in self._new if group.role == role]
            groups += [group for group in replicas.evicted if group.name in moved]
            if why := find_late_failure(groups, timers, self._key):
                reverted = replace(status, target=status.previous, stable=status.previous, previous="", promoted=False)
                return history.mark(reverted, State.REVERTING, why)
        return None

    def _assign_blame(self) -> PoolStatus | None:
        """Return the new status if groups have to try another host, or the template on trial has failed."""
        groups = [group for group in self._old if group.template_hash == self.status.stable]
        if self._is_judged or not self._on_trial:
            groups += self._new
        regressions = [*find_start_failures(groups, self._context.timers), *self._regressions]
        status = self.status
        given_up = set()
        moved: set[str] = set()
        for regression in regressions:
            if not regression.proven or len(moved) >= MAX_MOVES:
                continue
            group = regression.groups[0]
            if group.name in moved or (group.role, group.template_hash) in given_up:
                continue
            replicas = self._roles[group.role]
            blamed = host_failures.record(status, regression)
            why_not = host_failures.why_not_move(blamed, group, replicas, self._context.inventory)
            if why_not and self._on_trial and group.template_hash == status.target:
                return self._fail(f"{regression.why} ({why_not})")
            if why_not and not host_failures.working_hosts(blamed, group, replicas):
                given_up.add((group.role, group.template_hash))
            else:
                status = blamed
                moved.update(failed.name for failed in regression.groups)
        return status if moved else None

    def _scale(self, replicas: Replicas) -> RoleStatus:
        status = self.status
        timers = self._context.timers
        role_status = status.roles[replicas.role]
        if replicas.spec is None or replicas.spec.autoscale is None:
            return role_status
        inventory = self._context.inventory
        placer = Placer(inventory, status.pool, replicas.role, status.target, replicas.spec, status.host_failures)
        load_seconds = measure_load_time(replicas, role_status.load_seconds, timers)
        steady = not (self._on_trial or self._has_old or self._waits) and self._pool.spec.disruptions > 0
        desired = autoscale(self._pool, replicas, timers, placer.capacity, load_seconds=load_seconds, may_shrink=steady)
        return replace(role_status, desired=desired, load_seconds=load_seconds)

    def _fail(self, why: str) -> PoolStatus:
        status = replace(self.status, promoted=False, evidence=self._evidence)
        if self._policy.auto_revert and history.revision(status, status.stable):
            return history.mark(replace(status, target=status.stable), State.REVERTING, why)
        return history.mark(status, State.FAILED, why)

    def step(self) -> tuple[list[Action], PoolStatus]:
        steps = Steps(self._pool.spec, self.status, self._roles, self._available, self._context)
        if self._retrying:
            for group in self._broken():
                steps.retire(group, "the rollout is retried")
        halted = self._waits or self._failed or bool(self._regressions)
        steps.run(Stage.HALTED if halted else Stage.CANARY if self._in_canary else Stage.ALL)
        status = self.status
        if not self._has_old and not (self._on_trial and halted) and not self._in_canary and self._works(steps):
            status = replace(
                status, stable=status.target, previous=status.stable if self._on_trial else status.previous
            )
            reverted = status.target != self._pool.template_hash
            status = history.mark(status, State.REVERTED if reverted else State.COMPLETE, status.history[0].message)
        state, message, hint = self._state(status, steps)
        roles = {
            role: role_status(replicas, status.roles.get(role, RoleStatus()), steps.outcomes[role], status.target)
            for role, replicas in self._roles.items()
            if replicas.spec
        }
        status = replace(
            status,
            state=state,
            message=message,
            hint=hint,
            roles=roles,
            on_trial=self._is_judged and status.stable != status.target,
            evidence=self._evidence_to_store(state),
        )
        return steps.actions, status

    def _evidence_to_store(self, state: State) -> str:
        """Return the latest figures at each turn of the rollout, and otherwise only now and then."""
        if not self._is_judged:
            return self.status.evidence
        timers = self._context.timers
        turn = (state, self._awaited, len(self._regressions), timers.now // EVIDENCE_INTERVAL)
        return timers.first(("evidence", self._key, turn), self._evidence)

    def _works(self, steps: Steps) -> bool:
        """Check that the target template serves in every role; if it is on trial, on all groups that have a place."""
        for role, replicas in self._roles.items():
            available = sum(group in self._available for group in replicas.new)
            needed = len(replicas.new) + steps.outcomes[role].created if self._on_trial else 0
            if replicas.wanted and available < max(1, needed):
                return False
        return True

    def _state(self, status: PoolStatus, steps: Steps) -> tuple[State, str, str]:
        """Return the pool's state, message and hint."""
        newest, name = status.history[0], f"pool/{status.pool}"
        waiting, hint = describe(status.pool, self._roles, steps.outcomes, self._available)
        if self._retrying:
            return State.PROGRESSING, "removing the failed groups, to try again", ""
        if self._failed:
            return State.FAILED, f"revision {newest.number} failed: {newest.message}", RETRY_HINT.format(name)
        if newest.state in (State.REVERTING, State.REVERTED) and (stable := history.revision(status, status.stable)):
            verb = "reverting" if newest.state == State.REVERTING else "reverted"
            message = f"{verb} to revision {stable.number}, because revision {newest.number} failed: {newest.message}"
            return State(newest.state), "; ".join(filter(None, (message, waiting))), RETRY_HINT.format(name)
        rolling = status.stable != status.target or self._has_old
        if not waiting and not rolling:
            return State.COMPLETE, progress(self._roles), hint
        if self._context.nodes.blocked:
            return State.PROGRESSING, self._context.nodes.blocked, ""
        if not self._pool.spec.disruptions and (self._waits or steps.lacks_budget):
            return State.PROGRESSING, NO_BUDGET, "raise budgets.disruptions and apply the pool"
        if self._waits:
            return State.PAUSED, f"paused; {progress(self._roles)}", f"run `infctl rollout resume {name}`"
        if self._regressions:
            return State.PROGRESSING, f"waiting to see whether this lasts: {self._regressions[0].why}", ""
        if self._awaited:
            return State.PROGRESSING, f"{progress(self._roles)}; waiting for {self._awaited}", ""
        if self._in_canary and self._canaries_healthy and not self._policy.auto_promote:
            hint = f"run `infctl rollout promote {name}`, or `infctl rollout undo {name}`"
            return State.AWAITING_PROMOTION, f"the canaries are healthy; {progress(self._roles)}", hint
        # with nothing to revert, the controller keeps trying, and the state changes again if it succeeds
        groups = [group for replicas in self._roles.values() for group in replicas.new]
        groups += [
            g for role, replicas in self._roles.items() if steps.outcomes[role].unplaced for g in replicas.evicted
        ]
        broken = any(group.phase == Phase.FAILED for group in groups)
        failed = not self._on_trial and (self._overdue() or broken)
        return State.FAILED if failed else State.PROGRESSING, waiting or progress(self._roles), hint
