"""State machine for draining one launch: `step(state, event, now) -> (state, effects)`.

    ASKING ──▶ WITHDRAWING ──▶ SEEING ──▶ FINISHING ──▶ STOPPING ──▶ (RELAUNCHING ──▶) OVER
      │             │             │            │           ▲
      │             └─────────────┴── undrain ─┴─▶ RETURNING ──▶ OVER
      └── undrain, or the stop instant: nothing was touched ──▶ OVER

Invariants, for any order of events: a launch is stopped only when no gateway can route to it and the engine is idle, or
at the stop time (R4); a launch whose endpoint could not be withdrawn is not stopped (R5); the deadline covers all
waits; a drain can be undone until the stop; a permission is released exactly once; OVER is final.
"""

from dataclasses import dataclass, replace
from enum import StrEnum

from infctl.domain.operations import drain_events as ev
from infctl.domain.operations.disruption import Rule
from infctl.domain.operations.drain_events import DrainEffect, DrainEvent, GatewayLoad

STORE_RETRY_SECONDS = 0.5
RECOUNT_SECONDS = 1.0  # an idle scheduler rewrites its counts about once a second
ASK_AGAIN_SECONDS = 5.0  # the rules' inputs are watched, except for an expired node lease
# A move takes longer than its prefill: targets decode between slices, serve new requests, and may fail.
MOVE_MARGIN = 3.0
MIN_FINISH_SHARE = 0.1  # of the time to SIGTERM; most streams end within seconds, and then need no move


class Stage(StrEnum):
    ASKING = "asking"
    WITHDRAWING = "withdrawing"
    SEEING = "seeing"
    FINISHING = "finishing"
    RETURNING = "returning"
    STOPPING = "stopping"
    RELAUNCHING = "relaunching"
    OVER = "over"


class Result(StrEnum):
    DRAINED = "drained"
    RESTARTED = "restarted"
    UNDRAINED = "undrained"
    FAILED = "failed"


BEFORE_STOP = frozenset({Stage.ASKING, Stage.WITHDRAWING, Stage.SEEING, Stage.FINISHING})
_COUNTING_STAGES = frozenset({Stage.SEEING, Stage.FINISHING})


@dataclass(frozen=True, slots=True)
class DrainSchedule:
    """Seconds from the start of a drain to hand-over, SIGTERM and SIGKILL, which is the deadline (R4)."""

    hand_over: float
    stop: float
    kill: float

    @staticmethod
    def of(deadline: float, hand_over: float = 120.0, grace: float = 30.0) -> DrainSchedule:
        """Fit the schedule into `deadline`, shortening grace and hand-over if necessary."""
        deadline = max(0.0, deadline)
        stop = deadline - min(grace, deadline / 2)
        return DrainSchedule(min(hand_over, stop / 2), stop, deadline)

    @property
    def replace_by(self) -> float:
        """When to stop waiting for a replacement, so that half of the time is left for the streams."""
        return self.stop / 2


@dataclass(frozen=True, slots=True)
class Drain:
    """One drain. Times use the clock of `now`; `began` may be long past for a resumed drain.

    `cut` counts streams that the stop interrupted. `relaunch` is the timeout for the start after a restart. `gave_up`:
    the drain is rolling itself back. `late`: the hand-over was due before the endpoint was withdrawn.
    """

    group: str
    began: float
    instants: DrainSchedule
    restart: bool = False
    at_once: bool = False
    relaunch: float = 960.0
    stage: Stage = Stage.ASKING
    launch: str = ""
    permitted: bool = False
    blocked: str = ""
    rule: str = ""
    revision: int = 0
    gateways: tuple[GatewayLoad, ...] | None = None
    requests: int | None = None
    idle_stamps: tuple[float, ...] = ()
    handed_over: bool = False
    late: bool = False
    gave_up: bool = False
    cut: int = 0
    result: Result | None = None
    why: str = ""

    @property
    def replace_by(self) -> float:
        return self.began + self.instants.replace_by

    def limit_conversations(self, now: float) -> float:
        """Return for how long warm conversations may go on from the withdrawal. Their last steps need time too."""
        return round(max(0.0, min(self.instants.hand_over, (self.began + self.instants.stop - now) / 2)), 1)

    @property
    def streams(self) -> int:
        """The remaining streams: the larger of the gateways' and the engine's counts, both of which lag."""
        return max(sum(g.streams for g in self.gateways or ()), self.requests or 0)


Step = tuple[Drain, tuple[DrainEffect, ...]]


def step(drain: Drain, event: DrainEvent, now: float) -> Step:
    """Return the next state and its effects. An event that does not apply changes nothing."""
    if drain.stage is Stage.OVER:
        if isinstance(event, ev.Permitted):  # it arrived too late
            return drain, (ev.GiveBackPermission(),)
        return drain, ()
    match event:
        case ev.Began(launch, serving, ending) if drain.stage is Stage.ASKING and not drain.launch:
            return _begin(replace(drain, launch=launch), serving, ending, now)
        case ev.Permitted(serving) if drain.stage is Stage.ASKING:
            permitted = replace(drain, permitted=True, blocked="", rule="")
            return _withdraw(permitted) if serving else _stop(permitted, now)
        case ev.Permitted() if not drain.permitted:
            return drain, (ev.GiveBackPermission(),)
        case ev.Blocked(rule, why) if drain.stage is Stage.ASKING:
            delay = ASK_AGAIN_SECONDS
            if rule == Rule.REPLACEMENT:
                delay = min(delay, max(0.0, drain.replace_by - now))
            return replace(drain, blocked=why, rule=rule), (ev.SetTimer("ask", delay),)
        case ev.RulesChanged() if drain.stage is Stage.ASKING and drain.blocked:
            return drain, (ev.AskPermission(),)
        case ev.Withdrawn(revision) if drain.stage is Stage.WITHDRAWING:
            seeing = replace(drain, stage=Stage.SEEING, revision=revision, handed_over=drain.late)
            hand_over = (ev.HandOver(drain.launch),) if drain.late else ()
            return _advance_if_seen(seeing, (ev.CountEngine(drain.launch), *hand_over), now)
        case ev.GatewaysTold(gateways):
            return _advance_if_seen(replace(drain, gateways=gateways), (), now)
        case ev.EngineCounted() if drain.stage in _COUNTING_STAGES:
            return _hand_over_if_due(*_on_engine_counted(drain, event, now), now)
        case ev.StoreFailed(effect_name):
            return drain, (ev.SetTimer(effect_name, STORE_RETRY_SECONDS),)
        case ev.UndrainAsked(by) if drain.stage is Stage.ASKING:
            return _finish(drain, Result.UNDRAINED, f"by {by}, before anything was changed")
        case ev.UndrainAsked(by) if drain.stage in BEFORE_STOP:
            return replace(drain, stage=Stage.RETURNING, why=f"by {by}"), (ev.Return(drain.launch),)
        case ev.Returned() if drain.stage is Stage.RETURNING:
            return _finish(drain, Result.FAILED if drain.gave_up else Result.UNDRAINED, drain.why)
        case ev.LaunchEnded(why):
            return _on_launch_ended(drain, why)
        case ev.GroupReady(launch) if drain.stage is Stage.RELAUNCHING and launch != drain.launch:
            return _finish(drain, Result.RESTARTED, f"launch {launch}")
        case ev.GroupFailed(why) if drain.stage is Stage.RELAUNCHING:
            return _finish(drain, Result.FAILED, f"the group failed to restart: {why}")
        case ev.TimerFired(name):
            return _on_timer(drain, name, now)
    return drain, ()


def _begin(drain: Drain, serving: bool, ending: bool, now: float) -> Step:
    if not drain.launch:
        ended, effects = _on_launch_ended(drain, "nothing ran")
        return ended, (ev.HoldGroup(), *effects)
    if ending:
        return replace(drain, stage=Stage.STOPPING), (ev.HoldGroup(),)
    if drain.at_once or not serving:
        stopping, effects = _stop(drain, now)
        return stopping, (ev.HoldGroup(), *effects)
    return drain, (
        ev.HoldGroup(),
        ev.SetTimer("hand-over", max(0.0, drain.began + drain.instants.hand_over - now)),
        ev.SetTimer("stop", max(0.0, drain.began + drain.instants.stop - now)),
        ev.AskPermission(),
    )


def _withdraw(drain: Drain) -> Step:
    return replace(drain, stage=Stage.WITHDRAWING), (ev.Withdraw(drain.launch),)


def _advance_if_seen(drain: Drain, effects: tuple[DrainEffect, ...], now: float) -> Step:
    """Advance once every live gateway has seen the drain; from then on only those that count conversations send."""
    all_have_seen = drain.gateways is not None and all(g.revision >= drain.revision for g in drain.gateways)
    if drain.stage is Stage.SEEING and all_have_seen:
        return replace(drain, stage=Stage.FINISHING, idle_stamps=()), effects
    if drain.stage is Stage.FINISHING and any(g.uses_launch for g in drain.gateways or ()):
        return replace(drain, idle_stamps=()), effects
    return drain, effects


def _on_engine_counted(drain: Drain, event: ev.EngineCounted, now: float) -> Step:
    counted = replace(drain, requests=event.requests)
    recount = (ev.SetTimer("count", RECOUNT_SECONDS),)
    busy = event.requests != 0 or not event.stamps or any(g.uses_launch for g in drain.gateways or ())
    if drain.stage is not Stage.FINISHING or busy:
        return replace(counted, idle_stamps=()), recount
    if not drain.idle_stamps or len(drain.idle_stamps) != len(event.stamps):
        return replace(counted, idle_stamps=event.stamps), recount
    if all(a != b for a, b in zip(drain.idle_stamps, event.stamps, strict=True)):
        # every scheduler reported idle at two different times
        return _stop(counted, now)
    return counted, recount


def _hand_over_if_due(drain: Drain, effects: tuple[DrainEffect, ...], now: float) -> Step:
    """Hand over ahead of the schedule if the streams could not move before SIGTERM otherwise."""
    move_seconds = sum(gateway.move_seconds for gateway in drain.gateways or ())
    if drain.handed_over or drain.stage not in _COUNTING_STAGES or not move_seconds:
        return drain, effects
    latest_start = drain.instants.stop - MOVE_MARGIN * move_seconds
    if now - drain.began < max(latest_start, MIN_FINISH_SHARE * drain.instants.stop):
        return drain, effects
    return replace(drain, handed_over=True), (*effects, ev.HandOver(drain.launch))


def _stop(drain: Drain, now: float) -> Step:
    """Stop the launch; this cannot be undone."""
    full_grace = drain.instants.kill - drain.instants.stop
    until_kill = drain.began + drain.instants.kill - now
    grace = 0.0 if drain.at_once else max(0.0, min(full_grace, until_kill))
    stopping = replace(drain, stage=Stage.STOPPING, cut=drain.streams)
    return stopping, (ev.StopLaunch(drain.launch, grace),)


def _on_launch_ended(drain: Drain, why: str) -> Step:
    if drain.stage is Stage.RELAUNCHING:
        return drain, ()
    ended_early = drain.stage in (*BEFORE_STOP, Stage.RETURNING) and drain.launch
    note = ""
    if ended_early:
        note = f"its launch exited during the drain: {why}"
    elif not drain.launch:
        note = why
    if drain.stage is Stage.RETURNING:
        return _finish(drain, Result.FAILED if drain.gave_up else Result.UNDRAINED, f"{drain.why}; {note}")
    cut = drain.streams if ended_early else drain.cut
    if drain.restart:
        # the permission is kept until the group serves again
        relaunching = replace(drain, stage=Stage.RELAUNCHING, cut=cut, why=note)
        return relaunching, (ev.Relaunch(), ev.SetTimer("relaunch", drain.relaunch))
    return _finish(replace(drain, cut=cut), Result.DRAINED, note)


def _finish(drain: Drain, result: Result, why: str) -> Step:
    over = replace(drain, stage=Stage.OVER, result=result, why=why, permitted=False)
    if drain.permitted:
        return over, (ev.GiveBackPermission(), ev.Finish())
    return over, (ev.Finish(),)


def _on_timer(drain: Drain, name: str, now: float) -> Step:
    match name, drain.stage:
        case "ask" | "AskPermission", Stage.ASKING:
            return drain, (ev.AskPermission(),)
        case "Withdraw", Stage.WITHDRAWING:
            return drain, (ev.Withdraw(drain.launch),)
        case "HandOver", Stage.SEEING | Stage.FINISHING:
            return drain, (ev.HandOver(drain.launch),)
        case "Return", Stage.RETURNING:
            return drain, (ev.Return(drain.launch),)
        case "count", Stage.SEEING | Stage.FINISHING:
            return drain, (ev.CountEngine(drain.launch),)
        case "hand-over", Stage.SEEING | Stage.FINISHING if not drain.handed_over:
            return replace(drain, handed_over=True), (ev.HandOver(drain.launch),)
        case "hand-over", Stage.ASKING | Stage.WITHDRAWING:
            # defer it until the endpoint is draining, or new requests would replace the migrated ones
            return replace(drain, late=True), ()
        case "stop", Stage.ASKING:
            return _finish(drain, Result.FAILED, f"{drain.rule or 'Store'}: {drain.blocked or 'no answer in time'}")
        case "stop", Stage.WITHDRAWING:
            why = "Store: the endpoint could not be withdrawn in time"
            return replace(drain, stage=Stage.RETURNING, gave_up=True, why=why), (ev.Return(drain.launch),)
        case "stop", Stage.SEEING | Stage.FINISHING:
            return _stop(drain, now)
        case "relaunch", Stage.RELAUNCHING:
            return _finish(drain, Result.FAILED, f"not ready {drain.relaunch:g} s after it was stopped")
    return drain, ()
