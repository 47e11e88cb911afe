"""The `--once` plan for this node's members of launches that other nodes own."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass, field

from infctl.domain.group import member_events as ev
from infctl.domain.group.member import Member, Phase, step
from infctl.store.codec import decode
from infctl.store.records import FaultNotice, LaunchPlan, LaunchRecord
from infctl_daemon.node.groups.member_executor import node_rank
from infctl_daemon.node.launch.adopt import AdoptionFailed, check_living
from infctl_daemon.proc import procfs
from infctl_daemon.proc.state_file import GroupState, StateFile


@dataclass(frozen=True, slots=True)
class PlannedAction:
    """One group's state and what a daemon would do about it; "" means nothing."""

    group: str
    state: str
    todo: str


@dataclass(slots=True)
class MemberObservation:
    """The observed members. `plans` name this node as a member; `there` holds each (launch, host) with a rank key."""

    node: str
    plans: dict[str, LaunchPlan] = field(default_factory=dict)
    there: set[tuple[str, str]] = field(default_factory=set)
    over: dict[str, str] = field(default_factory=dict)  # launch -> why
    recorded: dict[str, GroupState] = field(default_factory=dict)
    alive: dict[str, int] = field(default_factory=dict)
    lost: dict[str, AdoptionFailed] = field(default_factory=dict)

    def take(self, parts: tuple[str, ...], value: bytes) -> None:
        """Handle one key from the store. Raises BadRecord."""
        match parts:
            case ("groups", group, "launches", _, "plan"):
                if node_rank(plan := decode(LaunchPlan, value), self.node):
                    self.plans[group] = plan
            case ("groups", _, "launches", launch) if (record := decode(LaunchRecord, value)).ended_at:
                self.over[launch] = record.ended_why
            case ("groups", _, "ranks", launch, host):
                self.there.add((launch, host))
            case ("faults", _, launch):
                self.over[launch] = decode(FaultNotice, value).reason

    def read_local_state(self, state: StateFile) -> None:
        """Read the state files and check which recorded processes are alive."""
        for group in state.groups():
            known = self.recorded[group] = state.read(group)
            if not known.unfinished:
                continue
            self.alive[group] = sum(procfs.is_alive(p.ident) for p in state.leftovers(group))
            try:
                check_living(known)
            except AdoptionFailed as lost:
                self.lost[group] = lost

    def findings(self, *, supervised: bool) -> list[PlannedAction]:
        """Return the planned action for each planned or recorded member."""
        left = {group for group, known in self.recorded.items() if known.unfinished}
        return [self._finding(group, supervised) for group in sorted({*self.plans, *left})]

    def _finding(self, group: str, supervised: bool) -> PlannedAction:
        known = self.recorded.get(group)
        plan = self.plans.get(group)
        if known is None or not known.unfinished:
            state = f"part of {plan.owner}'s launch {plan.launch}, not running" if plan else "not running"
        else:
            counted = f"{self.alive[group]} of {len(known.processes)} processes"
            state = f"part of launch {known.launch}, node-rank {known.node_rank}, {counted}"
            right = plan is not None and plan.launch == known.launch and known.launch not in self.over
            if supervised and right and group not in self.lost:
                return PlannedAction(group, state, "")
        return PlannedAction(group, state, _describe_effects(self._effects(group, known, plan)))

    def _effects(self, group: str, known: GroupState | None, plan: LaunchPlan | None) -> Iterable[ev.MemberEffect]:
        """Return the effects that the member state machine would produce at start-up."""
        left = known if known and known.unfinished else None
        member = Member(group, launch=known.launch if known and not left else "")
        effects: list[ev.MemberEffect] = []
        for event in self._events(group, left, plan):
            member, more = step(member, event, time.monotonic())
            effects += more
        if left and member.phase is Phase.ENDING:
            # the events that follow if those effects succeed
            for event in (ev.FaultWritten(left.launch), ev.PartGone(left.launch)):
                member, more = step(member, event, time.monotonic())
                effects += more
        return effects

    def _events(self, group: str, left: GroupState | None, plan: LaunchPlan | None) -> Iterable[ev.MemberEvent]:
        if left and (lost := self.lost.get(group)):
            yield ev.PartFound(left.launch, lost.reason, lost.evidence)
        elif left:
            yield ev.PartAdopted(left.launch, left.stage == "checked")
        if left and left.launch in self.over:
            yield ev.FaultSeen(left.launch, self.over[left.launch])
        elif left and plan is None:
            yield ev.LaunchClosed(left.launch, "its plan is no longer in the store")
        elif left and plan and (plan.launch, plan.owner) not in self.there:
            yield ev.OwnerAway(plan.launch)
        if plan and plan.launch not in self.over:
            yield ev.PlanSeen(plan.launch)


_TODO = {
    ev.SpawnPart: "start its part of {launch}",
    ev.AwaitPart: "wait until it has loaded",
    ev.KillPart: "end its part of {launch}",
    ev.WriteFault: "write its fault notice",
    ev.ProbeLeader: "probe the owner's engine",
}


def _describe_effects(effects: Iterable[ev.MemberEffect]) -> str:
    """Describe the effects in words, falling back to their class names."""
    said = []
    for effect in effects:
        if isinstance(effect, ev.Announce) and effect.kind == "part.adopted":
            said.append(f"take over its part of {effect.launch}")
        if isinstance(effect, (ev.Announce, ev.SetTimer, ev.SayPart)):
            continue
        said.append(_TODO.get(type(effect), type(effect).__name__).format(launch=effect.launch))
    return ", ".join(said)
