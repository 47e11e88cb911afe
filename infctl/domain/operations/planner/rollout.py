"""Plans one pool: judges its rollout, takes the next steps, and reports on both.

Invariant: a decision that later plans depend on (the target, a promotion, a replica count) is stored in the status
before any action follows from it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from infctl.domain.group.state import Phase
from infctl.domain.operations.planner import history
from infctl.domain.operations.planner.actions import Action
from infctl.domain.operations.planner.autoscale import autoscale, bounded
from infctl.domain.operations.planner.availability import Availability
from infctl.domain.operations.planner.cluster import Group, Pool
from infctl.domain.operations.planner.placement import Placer
from infctl.domain.operations.planner.regression import Regression, find_regression
from infctl.domain.operations.planner.replicas import Context, Replicas, sort_replicas
from infctl.domain.operations.planner.report import RETRY_HINT, describe, progress, role_status
from infctl.domain.operations.planner.spec import PoolStatus, RoleStatus, State
from infctl.domain.operations.planner.steps import Stage, Steps, canaries


def plan_pool(pool: Pool, groups: Sequence[Group], context: Context, stamp: str) -> tuple[list[Action], PoolStatus]:
    """Plan a pool that has templates. `groups` include the hand-written ones."""
    rollout = _Rollout(pool, history.record_spec(pool, stamp), groups, context)
    if (decided := rollout.decide()) != rollout.status:
        rollout = _Rollout(pool, decided, groups, context)
    stored = pool.status is not None and _decisions(pool.status) == _decisions(rollout.status)
    actions, status = rollout.step()
    return actions if stored else [], status


def _decisions(status: PoolStatus) -> object:
    halted = [one.state == State.FAILED for one in status.history[:1]]
    return status.target, status.promoted, status.retries, halted, {k: v.desired for k, v in status.roles.items()}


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
        unproven = {
            group.name
            for replicas in self._roles.values()
            for group in replicas.new
            if self._on_trial
            and group.ready
            and context.timers.age("ready", group.name, group.restarts) < self._policy.min_healthy
        }
        self._available = Availability(pool.spec, groups, self._roles, unproven, context.nodes)
        self._waits = (pool.control.paused and (self._on_trial or self._has_old)) or bool(context.nodes.blocked)
        self._regression: Regression | None = None
        if self._on_trial and not self._failed and not self._waits:
            self._regression = find_regression(self._roles.values(), context.timers, self._key)

    @property
    def _retrying(self) -> bool:
        return self._pool.control.retries != self.status.retries

    @property
    def _in_canary(self) -> bool:
        wanted = any(replicas.wanted for replicas in self._roles.values())
        return self._on_trial and self._policy.canary > 0 and not self.status.promoted and wanted

    @property
    def _canaries_healthy(self) -> bool:
        return self._regression is None and all(
            sum(group in self._available for group in replicas.new) >= canaries(replicas, self._policy.canary)
            for replicas in self._roles.values()
        )

    def _broken(self) -> list[Group]:
        """Return the failed groups of the spec's template, which a retry replaces."""
        groups = (group for replicas in self._roles.values() for group in replicas.new + replicas.old)
        return [g for g in groups if g.phase == Phase.FAILED and g.template_hash == self._pool.template_hash]

    def _overdue(self) -> bool:
        """Check whether no group has been created or removed within the progress deadline."""
        roles = self._roles.values()
        draining = any(not group.stopped for replicas in roles for group in replicas.leaving)  # has its own deadline
        if self._waits or self._failed or draining or (self._in_canary and self._canaries_healthy):
            return False
        counts = tuple((one.wanted, len(one.new), len(one.old)) for one in roles)
        return self._context.timers.age("progress", self._key, counts) >= self._policy.progress_deadline

    def decide(self) -> PoolStatus:
        """Return the status with any retry, failure, promotion or new replica count."""
        status, pool = self.status, self._pool
        if self._retrying:
            if self._broken():
                return status
            status = replace(status, target=pool.template_hash, retries=pool.control.retries)
            return status if status.target == status.stable else history.mark(status, State.PROGRESSING)
        if self._regression and self._regression.proven:
            return self._fail(self._regression.why)
        if self._on_trial and self._overdue():
            return self._fail(f"no progress for {self._policy.progress_deadline:g} s: {status.message}")
        if self._in_canary and not self._failed:
            automatic = self._policy.auto_promote and not self._waits and self._canaries_healthy
            if automatic or pool.control.promoted == status.target:
                return replace(status, promoted=True)
        roles = {role: replace(one, desired=self._scaled(self._roles[role])) for role, one in status.roles.items()}
        return replace(status, roles=roles)

    def _scaled(self, replicas: Replicas) -> int:
        def room() -> int:
            spec, status = replicas.spec, self.status
            return Placer(self._context.inventory, status.pool, replicas.role, "", spec).capacity() if spec else 0

        steady = not (self._on_trial or self._has_old or self._waits)
        return autoscale(self._pool, replicas, self._context.timers, room, may_shrink=steady)

    def _fail(self, why: str) -> PoolStatus:
        status = replace(self.status, promoted=False)
        if self._policy.auto_revert and history.revision(status, status.stable):
            return history.mark(replace(status, target=status.stable), State.REVERTING, why)
        return history.mark(status, State.FAILED, why)

    def step(self) -> tuple[list[Action], PoolStatus]:
        steps = Steps(self._pool.spec, self.status, self._roles, self._available, self._context)
        if self._retrying:
            for group in self._broken():
                steps.retire(group, "the rollout is retried")
        halted = self._waits or self._failed or self._regression is not None
        steps.run(Stage.HALTED if halted else Stage.CANARY if self._in_canary else Stage.ALL)
        status = self.status
        if not self._has_old and not (self._on_trial and halted) and not self._in_canary and self._works(steps):
            status = replace(status, stable=status.target)
            reverted = status.target != self._pool.template_hash
            status = history.mark(status, State.REVERTED if reverted else State.COMPLETE, status.history[0].message)
        state, message, hint = self._state(status, steps)
        roles = {
            role: role_status(replicas, status.roles.get(role, RoleStatus()), steps.outcomes[role], status.target)
            for role, replicas in self._roles.items()
            if replicas.spec
        }
        return steps.actions, replace(status, state=state, message=message, hint=hint, roles=roles)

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
        if self._waits:
            return State.PAUSED, f"paused; {progress(self._roles)}", f"run `infctl rollout resume {name}`"
        if self._regression:
            return State.PROGRESSING, f"waiting to see whether this lasts: {self._regression.why}", ""
        if self._in_canary and self._canaries_healthy and not self._policy.auto_promote:
            hint = f"run `infctl rollout promote {name}`, or `infctl rollout undo {name}`"
            return State.AWAITING_PROMOTION, f"the canaries are healthy; {progress(self._roles)}", hint
        # with nothing to revert, the controller keeps trying, and the state changes again if it succeeds
        broken = any(group.phase == Phase.FAILED for replicas in self._roles.values() for group in replicas.new)
        failed = not self._on_trial and (self._overdue() or broken)
        return State.FAILED if failed else State.PROGRESSING, waiting or progress(self._roles), hint
