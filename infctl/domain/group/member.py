"""State machine for a member host of a launch that another host owns: `step(member, event, now) -> (member, effects)`.

    IDLE ──plan──▶ SPAWNING ──▶ LOADING ──▶ SERVING ──planned notice──▶ LEAVING
      ▲               │            │           │                          │ node-rank 0 exited, or timeout
      │               └────────────┴── death, notice, closed ──▶ ENDING ◀─┘
      └──────────────── all gone, notice written ────────────────┘

Invariants, for any order of events: a launch starts here at most once, and only after the previous one is gone (R2); a
crash emits the kill and the notice in one step; an owner missing from the store ends the launch only if its loaded
engine is also unreachable (R6); in a planned stop node-rank 0 exits first; an unavailable store kills nothing (R5).
"""

from dataclasses import dataclass, replace
from enum import StrEnum

from infctl.domain.causes import Cause, traits
from infctl.domain.group import member_events as ev
from infctl.domain.group.member_events import MemberEffect, MemberEvent
from infctl.domain.group.restart import describe_load_timeout

STORE_RETRY = 0.5
PROBE_INTERVAL_SECONDS = 1.0  # as often as the owner's own daemon checks its engine by default
MAX_FAILED_PROBES = 3  # in a row confirm a lost owner; a busy engine may miss one or two
MAX_CLOSED_LAUNCHES = 8  # finished launches


class Phase(StrEnum):
    IDLE = "idle"
    SPAWNING = "spawning"
    LOADING = "loading"
    SERVING = "serving"
    LEAVING = "leaving"
    ENDING = "ending"


ALIVE = frozenset({Phase.SPAWNING, Phase.LOADING, Phase.SERVING})


@dataclass(frozen=True, slots=True)
class Member:
    """`launch` is the current or last launch. `planned` is a newer one that waits for it to exit; `awaited`: that one's
    owner has no rank key yet.

    `closed` launches must not start. `unreached` counts consecutive failed probes of the leader while `owner_away`;
    probes start after loading, when the engine listens.
    """

    group: str
    phase: Phase = Phase.IDLE
    launch: str = ""
    planned: ev.PlanSeen | None = None
    awaited: bool = False
    closed: tuple[str, ...] = ()
    load: float = 900.0
    leave: float = 35.0
    owner_away: bool = False
    owner_lost: bool = False
    unreached: int = 0
    fault_pending: bool = False
    gone: bool = True
    end_reason: str = ""
    end_evidence: str = ""


Step = tuple[Member, tuple[MemberEffect, ...]]


def step(member: Member, event: MemberEvent, now: float) -> Step:
    """Return the next state and its effects. An event that does not apply changes nothing."""
    match event:
        case ev.PlanSeen():
            return _on_plan(member, event)
        case ev.PartFound(launch, reason, evidence) if member.phase is Phase.IDLE and launch:
            leftover = replace(member, launch=launch, phase=Phase.SPAWNING, gone=False)
            return _end(leftover, reason, evidence)
        case ev.PartAdopted(launch) if member.phase is Phase.IDLE and launch:
            return _on_part_adopted(member, event)
        case ev.LaunchClosed(launch) | ev.FaultSeen(launch) if launch != member.launch:
            return _cancel_planned(member, launch), ()
    if member.planned is not None and event.launch == member.planned.launch:
        match event:
            case ev.OwnerAway():
                return replace(member, awaited=True), ()
            case ev.OwnerBack():
                return replace(member, awaited=False), ()
    if event.launch != member.launch or not member.launch:
        return member, ()
    return _on_launch_event(member, event)


def _on_launch_event(member: Member, event: MemberEvent) -> Step:
    """Handle an event of the current launch."""
    launch = member.launch
    phase = member.phase
    alive = phase in ALIVE
    has_processes = phase in ALIVE or phase is Phase.LEAVING
    match event:
        case ev.PartSpawned() if phase is Phase.SPAWNING:
            return replace(member, phase=Phase.LOADING), (ev.AwaitPart(launch), ev.SayPart(launch, "loading"))
        case ev.PartLoaded(_, ranks) if phase is Phase.LOADING:
            announcement = ev.Announce("part.loaded", launch, f"{ranks} ranks")
            serving = replace(member, phase=Phase.SERVING)
            return serving, (ev.SayPart(launch, "loaded"), announcement, *_probe_owner(serving))
        case ev.PartRefused(_, why, cause, fault) if alive:
            return _end(member, cause, why, fault)
        case ev.ProcessExited(_, pid, title, status, cause) if alive:
            return _end(member, cause, f"{title} (pid {pid}) ended" + (f": {status}" if status else ""))
        case ev.ProcessExited() | ev.PartRefused() if phase is Phase.LEAVING:
            return _kill(member, member.end_reason)
        case ev.FaultSeen(_, reason) if alive and traits(reason).planned:
            leaving = replace(member, phase=Phase.LEAVING, end_reason=reason, end_evidence="planned")
            if member.owner_lost:
                return _kill(leaving, reason)
            return leaving, (ev.SetTimer("leave", launch, member.leave), ev.Announce("part.leaving", launch, reason))
        case ev.FaultSeen(_, reason) if has_processes and not traits(reason).planned:
            return _kill(member, reason)
        case ev.FaultSeen() if member.fault_pending:
            return _settle(replace(member, fault_pending=False))
        case ev.LaunchClosed(_, why) if has_processes:
            return _kill(replace(member, end_evidence=why), Cause.SUPERSEDED)
        case ev.LaunchClosed() if member.fault_pending:
            return _settle(replace(member, fault_pending=False))
        case ev.OwnerAway(_, lost) if phase is Phase.LEAVING and lost:
            return _kill(replace(member, owner_away=True, owner_lost=True), member.end_reason)
        case ev.OwnerAway(_, lost) if alive and not member.owner_away:
            away = replace(member, owner_away=True, owner_lost=lost, unreached=0)
            return away, _probe_owner(away)
        case ev.OwnerAway(_, lost) if alive and lost:
            return replace(member, owner_lost=True), ()
        case ev.OwnerBack() if member.owner_away:
            return replace(member, owner_away=False, owner_lost=False, unreached=0), ()
        case ev.LeaderProbed(_, reached, why) if phase is Phase.SERVING and member.owner_away:
            return _on_leader_probed(member, reached, why)
        case ev.PartGone() if phase is Phase.ENDING and not member.gone:
            return _settle(replace(member, gone=True))
        case ev.PartGone() if has_processes:
            return _end(member, Cause.CRASH, "every process is gone")
        case ev.FaultWritten() if member.fault_pending:
            return _settle(replace(member, fault_pending=False))
        case ev.StoreFailed() if member.fault_pending:
            return member, (ev.SetTimer("fault", launch, STORE_RETRY),)
        case ev.TimerFired(name):
            return _on_timer(member, name)
    return member, ()


def _on_plan(member: Member, plan: ev.PlanSeen) -> Step:
    if plan.launch in (*member.closed, member.launch):
        return member, ()
    if member.phase is Phase.IDLE:
        return _spawn(replace(member, planned=None), plan)
    waiting = replace(member, planned=plan, awaited=False)
    if member.phase is not Phase.ENDING:
        # the store has registered another launch, so ours is orphaned
        return _kill(replace(waiting, end_evidence=f"the store plans {plan.launch}"), Cause.SUPERSEDED)
    return _settle(replace(waiting, fault_pending=False))


def _spawn(member: Member, plan: ev.PlanSeen) -> Step:
    closed = _mark_closed(member, member.launch) if member.launch else member
    spawning = replace(
        closed, phase=Phase.SPAWNING, launch=plan.launch, load=plan.load, leave=plan.leave, gone=False,
        owner_away=False, owner_lost=False, unreached=0, fault_pending=False, end_reason="", end_evidence="",
    )  # fmt: skip
    return spawning, (ev.SpawnPart(plan.launch), ev.SetTimer("load", plan.launch, plan.load))


def _on_part_adopted(member: Member, event: ev.PartAdopted) -> Step:
    adopted = replace(
        member, phase=Phase.SERVING if event.loaded else Phase.LOADING, launch=event.launch, gone=False,
        load=event.load, leave=event.leave,
    )  # fmt: skip
    announcement = ev.Announce("part.adopted", event.launch, "loaded" if event.loaded else "still loading")
    publish_state = ev.SayPart(event.launch, "loaded" if event.loaded else "loading")
    if event.loaded:
        return adopted, (publish_state, announcement)
    return adopted, (
        publish_state,
        ev.AwaitPart(event.launch),
        ev.SetTimer("load", event.launch, event.load),
        announcement,
    )


def _cancel_planned(member: Member, launch: str) -> Member:
    """Prevent the start of a launch that ended before it started here."""
    if member.planned is not None and member.planned.launch == launch:
        member = replace(member, planned=None)
    return _mark_closed(member, launch)


def _mark_closed(member: Member, launch: str) -> Member:
    if launch in member.closed:
        return member
    return replace(member, closed=(*member.closed, launch)[-MAX_CLOSED_LAUNCHES:])


def _probe_owner(member: Member) -> tuple[MemberEffect, ...]:
    """Probe the engine of an owner that the store has lost, once it has loaded."""
    if not member.owner_away or member.phase is not Phase.SERVING:
        return ()
    announcement = ev.Announce("owner.away", member.launch, "the owner's rank key is missing from the store")
    return ev.ProbeLeader(member.launch), announcement


def _on_leader_probed(member: Member, reached: bool, why: str) -> Step:
    next_probe = ev.SetTimer("probe", member.launch, PROBE_INTERVAL_SECONDS)
    if reached:
        return replace(member, unreached=0), (next_probe,)
    unreached = member.unreached + 1
    if unreached < MAX_FAILED_PROBES:
        return replace(member, unreached=unreached), (next_probe,)
    evidence = f"the store has lost the owner's host, and its engine is unreachable: {why}"
    return _end(member, Cause.HOST_LOST, evidence)


def _on_timer(member: Member, name: str) -> Step:
    launch = member.launch
    phase = member.phase
    if name == "load" and phase in (Phase.SPAWNING, Phase.LOADING):
        return _end(member, Cause.LOAD_TIMEOUT, describe_load_timeout(member.load))
    if name == "leave" and phase is Phase.LEAVING:
        return _kill(member, member.end_reason)
    if name == "fault" and member.fault_pending:
        return member, (ev.WriteFault(launch, member.end_reason, member.end_evidence),)
    if name == "probe" and phase is Phase.SERVING and member.owner_away:
        return member, (ev.ProbeLeader(launch),)
    return member, ()


def _end(member: Member, reason: str, evidence: str, fault: str = "") -> Step:
    """End the launch for a local failure: emit the kill and the notice in one step."""
    ended, effects = _kill(replace(member, end_evidence=evidence), reason)
    kill = effects[0]
    announcement = ev.Announce("part.failed", member.launch, f"{reason}: {evidence}")
    return replace(ended, fault_pending=True), (
        kill,
        ev.WriteFault(member.launch, reason, evidence, fault),
        announcement,
    )


def _kill(member: Member, reason: str) -> Step:
    """Kill the local processes without writing a notice."""
    ending = replace(member, phase=Phase.ENDING, end_reason=reason, gone=False)
    return ending, (ev.KillPart(member.launch, reason), ev.Announce("part.ending", member.launch, reason))


def _settle(member: Member) -> Step:
    """Once the launch is gone and the store knows, go idle or start the next one."""
    if member.phase is not Phase.ENDING or not member.gone or member.fault_pending:
        return member, ()
    idle = replace(member, phase=Phase.IDLE)
    gone_effects = (ev.SayPart(member.launch, ""), ev.Announce("part.gone", member.launch, member.end_reason))
    if member.planned is None:
        return idle, gone_effects
    spawning, effects = _spawn(replace(idle, planned=None, awaited=False), member.planned)
    return replace(spawning, owner_away=member.awaited), (*gone_effects, *effects)
