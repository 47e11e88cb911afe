"""Creates, drains and removes the groups of one pool, to bring them one step closer to the target template.

Invariants: a group is removed only once it has stopped or its owner is lost; a serving group is drained only within
`Availability`; old groups make room only if all new ones would then fit, and once their hosts have the new files.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice
from math import ceil

from infctl.domain.group.state import Phase
from infctl.domain.operations.planner import history
from infctl.domain.operations.planner.actions import Action, Create, Drain, Fence, Remove, Update
from infctl.domain.operations.planner.availability import PARTNER, Availability
from infctl.domain.operations.planner.cluster import Group
from infctl.domain.operations.planner.placement import Placer
from infctl.domain.operations.planner.replicas import Context, Replicas
from infctl.domain.operations.planner.spec import PoolSpec, PoolStatus, RoleSpec, State, needs_pull

DOWN_AFTER = 15.0  # until then, a group that is not ready may only be registering again
RELEASE_TIMEOUT = 30.0  # for a node to report that a stopped group's GPUs are free


class Stage(Enum):
    """How far old groups may be replaced."""

    ALL = auto()
    CANARY = auto()
    HALTED = auto()


@dataclass(slots=True)
class Outcome:
    """What a role could not do. `unplaced` groups fit nowhere, and `refusal` is the rule that forbids making room."""

    created: int = 0
    unplaced: int = 0
    reasons: dict[str, str] = field(default_factory=dict)
    refusal: str = ""
    open_pull: str = ""


def count_canaries(replicas: Replicas, canary: int) -> int:
    """Return a role's number of canaries. A prefill or decode role keeps an old group to pair with the other's."""
    if replicas.role in PARTNER and replicas.wanted > 1:
        return min(canary, replicas.wanted - 1)
    return min(canary, replicas.wanted)


class Steps:
    """Collects one pool's `actions`, at most one for each group, and each role's `Outcome`."""

    def __init__(
        self,
        spec: PoolSpec,
        status: PoolStatus,
        roles: Mapping[str, Replicas],
        available: Availability,
        context: Context,
        open_pulls: Mapping[str, str] | None = None,
    ) -> None:
        self._open_pulls = open_pulls or {}
        self._spec = spec
        self._status = status
        self._roles = roles
        self._available = available
        self._context = context
        self._retired: set[str] = set()
        outgoing = (group for replicas in roles.values() for group in replicas.old + replicas.evicted)
        self._down = {group.name for group in outgoing if self._is_down(group)}
        self._vacated = {role: self._find_vacated_hosts(replicas) for role, replicas in roles.items()}
        self.actions: list[Action] = []
        self.lacks_budget = False  # a drain waits for the disruption budget
        self.outcomes = {role: Outcome() for role in roles}

    def run(self, stage: Stage) -> None:
        # the role with fewer groups can least afford to stop one, so it gets a free GPU first
        roles = sorted(self._roles.values(), key=lambda replicas: (replicas.wanted, replicas.role))
        goals = {replicas.role: self._goal_for(replicas, stage) for replicas in roles}
        for replicas in roles:
            self._maintain(replicas)
        # a GPU that one role has freed for its next group must not go to the other role's surge
        for replicas in sorted(roles, key=lambda replicas: self._count_groups(replicas) >= replicas.wanted):
            if replicas.spec:
                self._grow(replicas, replicas.spec, goals[replicas.role], stage)
        for replicas in roles:
            self._shrink(replicas, goals[replicas.role], stage)
        stuck = set()
        for replicas in roles:
            if replicas.spec and PARTNER.get(replicas.role) not in stuck:
                self._make_room(replicas, replicas.spec, goals[replicas.role], stage)
                outcome = self.outcomes[replicas.role]
                if (outcome.unplaced or outcome.open_pull) and not replicas.new:
                    stuck.add(replicas.role)

    def retire(self, group: Group, reason: str) -> None:
        """Take the next step in removing a group, if there is one and the disruption budget allows it."""
        nodes = self._context.nodes
        owner = group.hosts[0].node
        if group.name in self._retired:
            return
        if group.stopped:
            # once it is removed, the next plan must find its GPUs free, or it would make room again
            running = group.name in self._context.inventory.running
            if not running or self._context.timers.age("stopped", group.name) >= RELEASE_TIMEOUT:
                self.actions.append(Remove(group.name, reason))
        elif owner in nodes.lost:
            self.actions.append(Remove(group.name, f"node/{owner} is lost", fence=True))
        elif not self._may_drain(group):
            return
        elif group.ready and self._available.budget <= 0:
            self.lacks_budget = True
            return
        else:
            is_faulty = self._status.state == State.REVERTING and group.template_hash != self._status.target
            self.actions.append(Drain(group.name, reason, self._available.withdraw(group), is_faulty))
        self._retired.add(group.name)

    def _is_down(self, group: Group) -> bool:
        if group.ready:
            return False
        if group.phase == Phase.FAILED or group.stopped:
            return True
        return self._context.timers.age("down", group.name) >= DOWN_AFTER

    def _may_drain(self, group: Group) -> bool:
        return not group.drained_by and group.hosts[0].node not in self._context.nodes.missing

    def _goal_for(self, replicas: Replicas, stage: Stage) -> int:
        """Return how many groups of the target template the role should have for now."""
        wanted = replicas.wanted
        if stage is Stage.HALTED:
            # gaps are filled from the stable template, unless the target is all there is
            gap = wanted - len(replicas.old) if self._status.stable in ("", self._status.target) else 0
            return min(wanted, max(gap, len(replicas.new)))
        if stage is Stage.CANARY:
            return min(wanted, max(count_canaries(replicas, self._spec.rollout.canary), len(replicas.new)))
        if replicas.old and self._fallback_spec(replicas) and not self._count_proven(replicas):
            # a scale-up must not hand most of the pool to a template that has shown nothing yet
            policy = self._spec.rollout
            wanted = min(wanted, max(len(replicas.new), len(replicas.old), policy.max_surge + policy.max_unavailable))
        partner = self._roles.get(PARTNER.get(replicas.role, ""))
        if partner is None or not partner.old or not partner.wanted:
            return wanted
        # prefill and decode advance in step, so that each revision keeps about their ratio
        in_step = ceil(wanted * (len(partner.new) + 1) / partner.wanted)
        needed_to_serve = wanted - len(replicas.old) - self._spec.rollout.max_unavailable
        return min(wanted, max(in_step, len(replicas.new), needed_to_serve))

    def _fallback_spec(self, replicas: Replicas) -> RoleSpec | None:
        """Return the stable spec of a role that is being rolled out."""
        stable = self._status.stable
        return history.role_specs(self._status, stable).get(replicas.role) if stable != self._status.target else None

    def _max_groups(self, replicas: Replicas, stage: Stage) -> int:
        """Return how many groups the role may have, with those of other templates that are still draining."""
        surge = self._spec.rollout.max_surge
        if surge and stage is Stage.CANARY:
            surge = max(surge, self._spec.rollout.canary)
        return replicas.wanted + surge

    def _count_groups(self, replicas: Replicas) -> int:
        draining = (group for group in replicas.leaving if group.hosts[0].node not in self._context.nodes.overdue)
        leaving = sum(group.template_hash != self._status.target for group in draining)
        return len(replicas.new) + len(replicas.old) + leaving + self.outcomes[replicas.role].created

    def _placer(self, replicas: Replicas, template_hash: str, spec: RoleSpec) -> Placer:
        return Placer(self._context.inventory, self._spec.name, replicas.role, template_hash, spec, self._status)

    def _maintain(self, replicas: Replicas) -> None:
        """Finish removals, fence the groups of lost nodes, and apply the settings that need no restart."""
        for group in replicas.leaving:
            self.retire(group, "drained")
        for group in replicas.new + replicas.old:
            owner = group.hosts[0].node
            if owner in self._context.nodes.lost and not group.fenced and group.name not in self._retired:
                self.actions.append(Fence(group.name, f"node/{owner} is lost"))
                self._retired.add(group.name)
        if replicas.spec:
            template = replicas.spec.template
            for group in replicas.new + replicas.old + replicas.evicted + replicas.parked:
                settings = (template.restart, template.drain, template.standby)
                if group.settings != settings and group.name not in self._retired:
                    self.actions.append(Update(group.name, template))
                    self._retired.add(group.name)

    def _grow(self, replicas: Replicas, spec: RoleSpec, goal: int, stage: Stage) -> None:
        outcome = self.outcomes[replicas.role]
        target = self._status.target
        # the surge waits for a plan without a gap, because other roles and pools may have freed GPUs for theirs
        total = self._count_groups(replicas)
        limit = replicas.wanted if total < replicas.wanted else self._max_groups(replicas, stage)
        allowed = limit - total
        count = min(goal - len(replicas.new), allowed)
        unplaced = self._create(replicas, target, spec, count, replicas.new)
        if not (fallback := self._fallback_spec(replicas)):
            return
        # while the new template may not or cannot fill a gap, the stable one does
        if unplaced and not self._fits_in_the_end(replicas, spec):
            goal = len(replicas.new) + outcome.created
        gap = replicas.wanted - len(replicas.old) - max(goal, len(replicas.new))
        if stage is not Stage.ALL or unplaced:
            count = min(gap, allowed - outcome.created)
            self._create(replicas, self._status.stable, fallback, count, replicas.new + replicas.old)

    def _create(self, replicas: Replicas, template_hash: str, spec: RoleSpec, count: int, peers: list[Group]) -> int:
        """Create up to `count` groups, and return how many did not fit."""
        outcome = self.outcomes[replicas.role]
        placer = self._placer(replicas, template_hash, spec)
        reason = f"the pool needs {replicas.size} groups"
        if replicas.evicted:
            name = replicas.evicted[0].name
            reason = f"replaces group/{name}: {replicas.trouble[name]}"
        elif replicas.old:
            reason = "rollout"
        for group in placer.place(count, peers, replicas.preferred_nodes or self._vacated[replicas.role]):
            hosts = tuple(group.hosts)
            self.actions.append(Create(group.name, group.pool, group.role, template_hash, spec.template, hosts, reason))
            outcome.created += 1
            count -= 1
        if count > 0 and not outcome.unplaced:
            outcome.unplaced = count
            outcome.reasons = placer.reasons()
        return max(0, count)

    def _shrink(self, replicas: Replicas, goal: int, stage: Stage) -> None:
        """Retire the groups that the role can do without.

        For example, 4 groups are wanted, and a rollout has started 1 new group beside the 4 old ones. Until the new one
        has proven healthy, all old ones stay. Then `replaced` is 1, and one old group is drained.
        """
        if replicas.spec is None:
            self._retire_removed_role(replicas, stage)
            return
        new = replicas.new
        old = replicas.old
        wanted = replicas.wanted

        # a scale-down first takes the groups that an operator has drained
        surplus = len(replicas.parked) + max(len(new), len(old)) - replicas.size
        if surplus > 0 and replicas.parked:
            for group in replicas.parked[:surplus]:
                self.retire(group, "scaled down")
            return

        # evicted groups stay until others serve in their place
        evicted_to_keep = wanted - sum(group in self._available for group in new + old)
        self._retire_some(replicas, replicas.evicted, len(replicas.evicted) - evicted_to_keep, "")
        self._retire_moved(replicas)
        self._retire_some(replicas, new, len(new) - wanted, "scaled down")

        # canaries run beside the old groups, unless they need their room
        canaries_lack_room = stage is Stage.CANARY and self.outcomes[replicas.role].unplaced and goal
        replaced = self._count_proven(replicas) if stage is Stage.ALL or canaries_lack_room else 0
        old_to_keep = wanted - replaced
        self._retire_some(replicas, old, len(old) - old_to_keep, "rollout")
        if stage is not Stage.HALTED:
            for group in old:
                if group.name in self._down and group.template_hash != self._status.stable:
                    self.retire(group, "its template was abandoned and it does not serve")

    def _retire_removed_role(self, replicas: Replicas, stage: Stage) -> None:
        """A removed role serves until the roles that replace it are complete."""
        successors = [role for role in self._roles.values() if role.spec]
        is_replaced = stage is Stage.ALL and all(self._count_proven(role) >= role.wanted for role in successors)
        if is_replaced or not successors:
            for group in replicas.new + replicas.old + replicas.evicted + replicas.parked:
                self.retire(group, "the pool no longer has this role")

    def _retire_moved(self, replicas: Replicas) -> None:
        """Retire the groups that make room, once the role is no more groups short than their moves allow."""
        for group in replicas.evicted:
            move = self._context.inventory.moves.by_group.get(group.name)
            if move and not self._available.refusal([group], min(move.unavailable, self._spec.rollout.max_unavailable)):
                self.retire(group, replicas.trouble[group.name])

    def _count_proven(self, replicas: Replicas) -> int:
        return sum(group in self._available for group in replicas.new)

    def _retire_some(self, replicas: Replicas, groups: Sequence[Group], count: int, reason: str) -> None:
        """Retire the `count` least valuable groups that need not serve. None stands in for one that has to wait."""
        if count <= 0:
            return
        for group in self._sort_by_value(replicas, groups):
            if count <= 0:
                break
            if not self._available.refusal([group]):
                self.retire(group, replicas.trouble.get(group.name, reason))
                count -= 1

    def _sort_by_value(self, replicas: Replicas, groups: Sequence[Group]) -> list[Group]:
        """Sort groups so that the first is missed least, and the rest stay spread."""
        nodes = self._context.nodes.by_name
        label = replicas.spec.placement.spread_by if replicas.spec else ""
        groups_in: Counter[tuple[str, str]] = Counter()
        ranks: dict[str, tuple[int, ...]] = {}
        for group in sorted(groups, key=lambda group: (len(group.name), group.name)):
            owner = group.hosts[0].node
            zone = ("zone", nodes[owner].labels.get(label, ""))
            groups_in[zone] += 1
            groups_in["node", owner] += 1
            is_untroubled = group.name not in replicas.trouble and not group.drained_by
            stable = group.template_hash == self._status.stable
            spread = (-groups_in[zone] if label else 0, -groups_in["node", owner], -len(ranks))
            ranks[group.name] = (
                is_untroubled,
                group.ready,
                group.phase == Phase.READY,
                group in self._available,
                stable,
                *spread,
            )
        return sorted(groups, key=lambda group: ranks[group.name])

    def _find_replaceable(self, replicas: Replicas) -> list[Group]:
        """Return the groups of other templates whose place the role's new groups take."""
        return replicas.old + [group for other in self._roles.values() if other.spec is None for group in other.old]

    def _find_departing(self) -> set[str]:
        departing = {group.name for replicas in self._roles.values() for group in replicas.leaving}
        return departing | {action.group for action in self.actions if isinstance(action, Drain | Remove)}

    def _fits_in_the_end(self, replicas: Replicas, spec: RoleSpec) -> bool:
        """Check that removing the old groups would make room for as many new ones, or for all that are wanted."""
        old = self._find_replaceable(replicas)
        gone = self._find_departing() | {group.name for group in old + replicas.evicted}
        needed = min(replicas.wanted - len(replicas.new) - self.outcomes[replicas.role].created, max(1, len(old)))
        return self._placer(replicas, self._status.target, spec).capacity(gone) >= needed

    def _make_room(self, replicas: Replicas, spec: RoleSpec, goal: int, stage: Stage) -> None:
        """Retire groups ahead of their replacements, where these cannot start beside them.

        For example, 4 old groups fill 4 GPUs, and `maxUnavailable` is 1. All 4 new groups are `missing`, and no place
        is about to be free. One old group is drained; a second would exceed `maxUnavailable`. In the next plan that
        group is `departing`, so `upcoming_places` is 1, and the role waits without reporting a lack of room.
        """
        outcome = self.outcomes[replicas.role]
        missing = goal - len(replicas.new) - outcome.created
        is_growing = outcome.created and not outcome.unplaced
        if missing <= 0 or is_growing:
            return
        if self._count_groups(replicas) > replicas.wanted:  # the surge in progress will free a place
            outcome.unplaced = 0
            outcome.reasons = {}
            return

        placer = self._placer(replicas, self._status.target, spec)
        departing = self._find_departing()
        room = placer.capacity(departing)
        staying = len(replicas.new) + outcome.created + sum(group.name not in departing for group in replicas.old)
        upcoming_places = min(room, self._max_groups(replicas, stage) - staying)
        can_surge_soon = staying + upcoming_places > replicas.wanted
        places_to_free = 0 if can_surge_soon else missing - upcoming_places

        max_unavailable = self._spec.rollout.max_unavailable
        is_revert_stuck = self._status.history[0].state == State.REVERTING and not departing and not outcome.created
        if is_revert_stuck and max_unavailable:
            # groups that were lost with their node must not keep a failed template in service
            max_unavailable += replicas.shortfall

        candidates = self._find_candidates(replicas, departing, stage)
        if places_to_free > 0 and candidates and self._fits_in_the_end(replicas, spec):
            candidates.sort(key=lambda group: bool(self._find_open_pull([group])))
            candidates.sort(key=lambda group: bool(self._available.refusal([group], max_unavailable)))
            # with maxSurge 0 there may be room already, and then any old group will do
            has_room = room > upcoming_places
            batches = ([group] for group in candidates) if has_room else placer.make_room(candidates, departing)
            upcoming_places += self._free_places(replicas, islice(batches, places_to_free), max_unavailable)

        awaits_new_group = outcome.refusal and any(group not in self._available for group in replicas.new)
        if upcoming_places > 0 or awaits_new_group:  # the role advances by itself, so there is nothing to report
            outcome.unplaced = 0
            outcome.reasons = {}
            outcome.refusal = ""

    def _free_places(self, replicas: Replicas, batches: Iterable[list[Group]], max_unavailable: int) -> int:
        """Retire one batch of groups for each place, until one has to wait. Return how many places will be free."""
        outcome = self.outcomes[replicas.role]
        places = 0
        for groups in batches:
            if refusal := self._available.refusal(groups, max_unavailable):
                outcome.refusal = refusal
                break
            places += 1
            if why := self._find_open_pull(groups):
                outcome.open_pull = why
                break
            for group in groups:
                self.retire(group, replicas.trouble.get(group.name, "makes room for a new group"))
            if any(group.name not in self._retired for group in groups):
                break
        return places

    def _find_vacated_hosts(self, replicas: Replicas) -> set[str]:
        """Return the hosts that lost a group in this rollout without surge. Others may not have pulled its files."""
        status = self._status
        has_files = replicas.spec and needs_pull(replicas.spec.template)
        if not has_files or self._spec.rollout.max_surge or status.stable == status.target:
            return set()
        groups_by_host = Counter(node for group in replicas.new + replicas.old for node in group.nodes)
        at_start = self._context.timers.first(("hosts", status.pool, replicas.role, status.target), groups_by_host)
        return set(at_start - groups_by_host)

    def _find_open_pull(self, groups: Sequence[Group]) -> str:
        """Return why a host of these groups could not start their successor yet, or "". Only serving groups wait."""
        nodes = (node for group in groups if group.ready for node in group.nodes if node in self._open_pulls)
        return next((f"node/{node}: {self._open_pulls[node]}" for node in nodes), "")

    def _find_candidates(self, replicas: Replicas, departing: set[str], stage: Stage) -> list[Group]:
        """List the groups that may make room, in the order in which they should."""
        groups = [group for group in replicas.evicted if group.name in self._down]
        if stage is not Stage.HALTED:
            groups += [group for group in self._find_replaceable(replicas) if group.ready or group.name in self._down]
        groups = [group for group in groups if group.name not in departing and self._may_retire(group)]
        inventory = self._context.inventory

        def order(group: Group) -> tuple[bool, bool, bool, int, str]:
            node = inventory.nodes[group.hosts[0].node]
            free_gpus = len(node.gpus) - len(inventory.users[node.name])
            is_stable = group.template_hash == self._status.stable
            return group.ready, group in self._available, is_stable, -free_gpus, node.name

        return sorted(groups, key=order)

    def _may_retire(self, group: Group) -> bool:
        return group.stopped or group.hosts[0].node in self._context.nodes.lost or self._may_drain(group)
