"""The `--once` plan for this node's members of launches that other nodes own."""

import time
from collections.abc import Iterable
from dataclasses import dataclass, field

from infctl.domain.group import member_events as ev
from infctl.domain.group.member import Member, Phase, step
from infctl.store.codec import decode
from infctl.store.records.cluster import FaultNotice, LaunchPlan, LaunchRecord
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


@dataclass(slots=True, kw_only=True)
class LocalState:
    """The state files by group, and for unfinished launches the living processes and why they cannot be adopted."""

    recorded: dict[str, GroupState] = field(default_factory=dict)
    alive: dict[str, int] = field(default_factory=dict)
    lost: dict[str, AdoptionFailed] = field(default_factory=dict)

    @property
    def unfinished(self) -> dict[str, GroupState]:
        return {group: recorded for group, recorded in self.recorded.items() if recorded.unfinished}

    def read_local_state(self, state: StateFile) -> None:
        """Read the state files and check which recorded processes are alive."""
        for group in state.groups():
            recorded = self.recorded[group] = state.read(group)
            if not recorded.unfinished:
                continue
            self.alive[group] = sum(procfs.is_alive(process.ident) for process in state.leftovers(group))
            try:
                check_living(recorded)
            except AdoptionFailed as failure:
                self.lost[group] = failure


@dataclass(slots=True)
class MemberObservation(LocalState):
    """The observed members. `plans` name this node as a member; `rank_keys` are pairs of launch and host."""

    node: str
    plans: dict[str, LaunchPlan] = field(default_factory=dict)
    rank_keys: set[tuple[str, str]] = field(default_factory=set)
    end_reasons: dict[str, str] = field(default_factory=dict)  # launch -> why

    def take(self, parts: tuple[str, ...], value: bytes) -> None:
        """Handle one key from the store. Raises BadRecord."""
        match parts:
            case ("groups", group, "launches", _, "plan"):
                if node_rank(plan := decode(LaunchPlan, value), self.node):
                    self.plans[group] = plan
            case ("groups", _, "launches", launch) if (record := decode(LaunchRecord, value)).ended_at:
                self.end_reasons[launch] = record.ended_why
            case ("groups", _, "ranks", launch, host):
                self.rank_keys.add((launch, host))
            case ("faults", _, launch):
                self.end_reasons[launch] = decode(FaultNotice, value).reason

    def plan_actions(self, *, supervised: bool) -> list[PlannedAction]:
        """Return the planned action for each planned or recorded member."""
        return [self._plan_member(group, supervised) for group in sorted({*self.plans, *self.unfinished})]

    def _plan_member(self, group: str, supervised: bool) -> PlannedAction:
        recorded = self.recorded.get(group)
        plan = self.plans.get(group)
        if recorded is None or not recorded.unfinished:
            state = f"part of {plan.owner}'s launch {plan.launch}, not running" if plan else "not running"
        else:
            processes = f"{self.alive[group]} of {len(recorded.processes)} processes"
            state = f"part of launch {recorded.launch}, node-rank {recorded.node_rank}, {processes}"
            is_planned = plan is not None and plan.launch == recorded.launch and recorded.launch not in self.end_reasons
            if supervised and is_planned and group not in self.lost:
                return PlannedAction(group, state, "")
        return PlannedAction(group, state, _describe_effects(self._simulate_start(group, recorded, plan)))

    def _simulate_start(
        self, group: str, recorded: GroupState | None, plan: LaunchPlan | None
    ) -> Iterable[ev.MemberEffect]:
        """Return the effects that the member state machine would produce at start-up."""
        unfinished = recorded if recorded and recorded.unfinished else None
        member = Member(group, launch=recorded.launch if recorded and not unfinished else "")
        effects: list[ev.MemberEffect] = []
        for event in self._start_events(group, unfinished, plan):
            member, step_effects = step(member, event, time.monotonic())
            effects += step_effects
        if unfinished and member.phase is Phase.ENDING:
            # the events that follow if those effects succeed
            for event in (ev.FaultWritten(unfinished.launch), ev.PartGone(unfinished.launch)):
                member, step_effects = step(member, event, time.monotonic())
                effects += step_effects
        return effects

    def _start_events(
        self, group: str, unfinished: GroupState | None, plan: LaunchPlan | None
    ) -> Iterable[ev.MemberEvent]:
        if unfinished and (failure := self.lost.get(group)):
            yield ev.PartFound(unfinished.launch, failure.reason, failure.evidence)
        elif unfinished:
            yield ev.PartAdopted(unfinished.launch, unfinished.stage == "checked")
        if unfinished and unfinished.launch in self.end_reasons:
            yield ev.FaultSeen(unfinished.launch, self.end_reasons[unfinished.launch])
        elif unfinished and plan is None:
            yield ev.LaunchClosed(unfinished.launch, "its plan is no longer in the store")
        elif unfinished and plan and (plan.launch, plan.owner) not in self.rank_keys:
            yield ev.OwnerAway(plan.launch)
        if plan and plan.launch not in self.end_reasons:
            yield ev.PlanSeen(plan.launch)


_EFFECT_TEXTS = {
    ev.SpawnPart: "start its part of {launch}",
    ev.AwaitPart: "wait until it has loaded",
    ev.KillPart: "end its part of {launch}",
    ev.WriteFault: "write its fault notice",
    ev.ProbeLeader: "probe the owner's engine",
}


def _describe_effects(effects: Iterable[ev.MemberEffect]) -> str:
    """Describe the effects in words, falling back to their class names."""
    phrases = []
    for effect in effects:
        if isinstance(effect, ev.Announce) and effect.kind == "part.adopted":
            phrases.append(f"take over its part of {effect.launch}")
        if isinstance(effect, (ev.Announce, ev.SetTimer, ev.SayPart)):
            continue
        phrases.append(_EFFECT_TEXTS.get(type(effect), type(effect).__name__).format(launch=effect.launch))
    return ", ".join(phrases)
