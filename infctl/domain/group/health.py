"""Health state machine for a serving launch, in three layers: `step(health, event, now) -> (health, effects)`.

    layer      checks                          a failure means
    process    /v1/loads answers               the HTTP event loop is blocked
               its timestamps advance          the scheduler is stalled
    model      /ready, weights, ranks          the engine itself reports a problem
    canary     a few tokens, compared          no answer: output is stalled; a wrong one: output is corrupt

Invariants (R6, ADR 12): a failed check only changes routing. The launch ends at once on independent proof: a second
wrong answer, or a lost host together with a stall. A stall alone ends it after `policy.hang` seconds, and a rank that a
signal has stopped after `policy.stopped`.
A canary that was shed, or that timed out while the engine was busy or stalled, is inconclusive.
While half of four or more groups look bad, nothing is withdrawn. Each layer has at most one check in flight.
"""

from dataclasses import dataclass, replace

from infctl.domain.causes import Cause
from infctl.domain.group import health_events as ev
from infctl.domain.group.health_events import HealthEffect, HealthEvent, Layer, Reason
from infctl.domain.group.heartbeat import MIN_STOPPED_SECONDS, Heartbeat, StoppedRanks
from infctl.domain.group.restart import chance
from infctl.domain.model import Limits

CONFIRMING_ANSWERS = 2  # wrong answers that end a launch, and correct ones that clear a first wrong one


@dataclass(frozen=True, slots=True)
class LayerPolicy:
    """Times are seconds, `jitter` a share of the interval. `failures` and `successes` in a row flip the verdict."""

    interval: float
    timeout: float
    jitter: float = 0.2
    failures: int = 1
    successes: int = 1


@dataclass(frozen=True, slots=True)
class HealthPolicy:
    """`exact`: the engine is deterministic under any load. `room`: its limit of running requests.

    `hang`: seconds of stall after which the launch ends. `stopped`: the same for a rank that a signal has stopped.
    """

    # The more a check costs the engine, the rarer it is. One miss may be chance, and a short timeout misses most often.
    process: LayerPolicy = LayerPolicy(interval=1.0, timeout=0.5, jitter=0.0, failures=3)
    model: LayerPolicy = LayerPolicy(interval=10.0, timeout=1.0, failures=2)
    canary: LayerPolicy = LayerPolicy(interval=15.0, timeout=4.0, failures=2)
    stall: float = 2.0
    exact: bool = False
    room: int = 1
    hang: float = 300.0
    stopped: float = MIN_STOPPED_SECONDS

    def of(self, layer: Layer) -> LayerPolicy:
        return {Layer.PROCESS: self.process, Layer.MODEL: self.model, Layer.CANARY: self.canary}[layer]


def policy_of(limits: Limits, *, exact: bool, room: int, hang: float, stopped: float) -> HealthPolicy:
    """Derive intervals and timeouts from the cluster's poll interval and stall time."""
    poll = limits.loads_poll
    stall = limits.stall
    default = HealthPolicy()
    return HealthPolicy(
        process=replace(default.process, interval=poll, timeout=limits.probe),
        model=replace(default.model, interval=10.0 * poll, timeout=2.0 * limits.probe),
        canary=replace(default.canary, interval=15.0 * poll, timeout=2.0 * stall),
        stall=stall,
        exact=exact,
        room=room,
        hang=hang,
        stopped=stopped,
    )


@dataclass(frozen=True, slots=True)
class Streak:
    """One layer's verdict and its consecutive results. `turn` counts the checks."""

    reason: Reason
    good: bool = True
    failures: int = 0
    successes: int = 0
    why: str = ""
    asking: bool = False
    turn: int = 0

    def failed(self, policy: LayerPolicy, reason: Reason, why: str) -> Streak:
        failures = self.failures + 1
        if failures < policy.failures and self.good:
            return replace(self, failures=failures, successes=0)
        return replace(self, good=False, reason=reason, why=why, failures=failures, successes=0)

    def passed(self, successes_needed: int, reason: Reason) -> Streak:
        successes = self.successes + 1
        if not self.good and successes < successes_needed:
            return replace(self, successes=successes)
        return replace(self, good=True, reason=reason, why="", failures=0, successes=successes)


@dataclass(frozen=True, slots=True)
class Health:
    """One launch. `told`: the reason last reported to routing, None for none. `lost`: hosts whose rank key is missing.

    Times: when the engine was last seen with other requests (`busy_at`), without room (`full_at`), with its `work`
    counter rising (`worked_at`), and answering a canary (`answered_at`). `silent_since`: the first of the canary
    timeouts in a row that counted.
    """

    launch: str
    policy: HealthPolicy = HealthPolicy()
    process: Streak = Streak(Reason.ANSWERS)
    model: Streak = Streak(Reason.SERVES)
    canary: Streak = Streak(Reason.RIGHT)
    progress: Heartbeat = Heartbeat(stall=2.0)
    suspected: tuple[ev.Suspicion, ...] = ()
    lost: tuple[str, ...] = ()
    stopped: StoppedRanks = StoppedRanks()
    work: float = 0.0
    worked_at: float | None = None
    answered_at: float = 0.0
    silent_since: float | None = None
    wrong: int = 0
    busy_at: float | None = None
    full_at: float | None = None
    hold: bool = False
    told: Reason | None = None
    over: bool = False


Step = tuple[Health, tuple[HealthEffect, ...]]


def begin(launch: str, policy: HealthPolicy) -> Health:
    return Health(launch, policy, progress=Heartbeat(stall=policy.stall))


def step(health: Health, event: HealthEvent, now: float) -> Step:
    """What is known now and what is to be done. Total: an event that does not fit changes nothing."""
    if health.over:
        return health, ()
    effects: tuple[HealthEffect, ...] = ()
    match event:
        case ev.Began():
            health, effects = _start_checks(health, now, Layer.PROCESS)
            return health, (*effects, _schedule_check(health, Layer.MODEL), _schedule_check(health, Layer.CANARY))
        case ev.Due(layer):
            health, effects = _start_checks(health, now, layer)
        case ev.Polled():
            health, effects = _on_poll(health, event, now)
        case ev.ModelSeen(problem, why):
            if problem:
                streak = health.model.failed(health.policy.model, problem, why)
            else:
                streak = _record_pass(health, Layer.MODEL, Reason.SERVES)
            health, effects = _finish_check(replace(health, model=streak), Layer.MODEL)
        case ev.CanaryAnswered():
            health, effects = _on_canary_answer(replace(health, answered_at=now, silent_since=None), event, now)
        case ev.CanaryShed():
            health, effects = _finish_check(replace(health, answered_at=now, silent_since=None), Layer.CANARY)
        case ev.Unasked(layer):
            health, effects = _finish_check(health, layer)
        case ev.CanarySilent(why):
            health, effects = _on_canary_timeout(health, why, now)
        case ev.Suspected(by):
            layers = (Layer.PROCESS, Layer.CANARY) if set(by) - set(health.suspected) else ()
            health, effects = _start_checks(replace(health, suspected=by), now, *layers)
        case ev.HostsSeen(lost):
            layers = (Layer.PROCESS, Layer.CANARY) if set(lost) - set(health.lost) else ()
            health, effects = _start_checks(replace(health, lost=lost), now, *layers)
    return _update_routing(health, effects, now)


def _on_poll(health: Health, event: ev.Polled, now: float) -> Step:
    if event.stamps is None:
        process = health.process.failed(health.policy.process, Reason.LOOP_SILENT, event.why)
    else:
        process = _record_pass(health, Layer.PROCESS, Reason.ANSWERS)
    canaries = 1 if health.canary.asking else 0
    other_requests = event.running + event.waiting - canaries
    full = event.waiting > canaries or other_requests >= health.policy.room or (event.cramped and other_requests > 0)
    progress = health.progress.polled(event.stamps, now, event.why)
    # the engine's counter leaves out decode steps that take seconds
    worked = not progress.unmoved and (event.work != health.work or event.running > 0)
    health = replace(
        health,
        process=process,
        progress=progress,
        stopped=health.stopped.seen(event.stopped, now),
        work=event.work if worked else health.work,
        worked_at=now if worked else health.worked_at,
        busy_at=now if other_requests > 0 else health.busy_at,
        full_at=now if full else health.full_at,
        hold=event.hold,
    )
    if evidence := _find_hang_evidence(health, now):
        return _end(health, Cause.HANG, evidence)
    return _finish_check(health, Layer.PROCESS)


def _find_hang_evidence(health: Health, now: float) -> str:
    """Return the evidence that ends the launch after a poll, or "" if there is none."""
    progress = health.progress
    stall = progress.evidence(now) if progress.suspect(now) else ""
    if stopped := health.stopped.evidence(now, health.policy.stopped):
        return "; ".join(filter(None, (stall, stopped)))
    if stall and health.lost and not health.hold:
        return f"{stall}; {_describe_lost_hosts(health)}"
    deadline = kill_deadline(health, now)
    if deadline is None or now < deadline:
        return ""
    symptom = stall or f"no canary answer ({health.canary.why})"
    return f"{symptom}; the hang deadline of {health.policy.hang:g} s has passed"


def kill_deadline(health: Health, now: float) -> float | None:
    """Return when the launch will be ended unless it recovers; None if it is not stalled."""
    deadlines = [health.stopped.since + health.policy.stopped] if health.stopped.ranks else []
    if health.progress.suspect(now):
        # if polls of many groups get no answer, the fault may be this daemon's
        may_be_local_fault = health.hold and health.process.failures
        since = health.progress.moved_at
        if since is not None and not may_be_local_fault:
            if len(health.progress.stamps) <= 1:  # of several replicas, another one may have answered
                since = max(since, health.answered_at)
            deadlines.append(since + health.policy.hang)
    elif health.silent_since is not None and not health.canary.good and not health.hold:
        deadlines.append(health.silent_since + health.policy.hang)
    return min(deadlines, default=None)


def _on_canary_answer(health: Health, event: ev.CanaryAnswered, now: float) -> Step:
    is_right = event.agreed >= event.length
    if not is_right and event.agreed > 0 and not health.policy.exact and _is_recent(health, health.busy_at, now):
        # only in older recordings (see `CanaryAnswered`), which must replay to the same effects
        return _finish_check(health, Layer.CANARY)
    if is_right:
        needed = CONFIRMING_ANSWERS if health.wrong else health.policy.canary.successes
        canary = health.canary.passed(needed, Reason.RIGHT)
        wrong = 0 if canary.good else health.wrong
        return _finish_check(replace(health, canary=canary, wrong=wrong), Layer.CANARY)
    wrong = health.wrong + 1
    canary = replace(health.canary, good=False, reason=Reason.WRONG, why=event.why, successes=0, failures=wrong)
    health = replace(health, wrong=wrong, canary=canary)
    if wrong >= CONFIRMING_ANSWERS and not health.hold:
        return _end(health, Cause.CANARY_FAILED, f"{wrong} wrong answers while serving: {event.why}")
    return _finish_check(health, Layer.CANARY)


def _on_canary_timeout(health: Health, why: str, now: float) -> Step:
    """Count a canary timeout only if the scheduler is alive and has nothing else to do."""
    recently = now - health.policy.canary.timeout / 2  # the canary's own work is done before that
    working = health.worked_at is not None and health.worked_at > recently
    stalled = health.progress.moved_at is None or health.progress.moved_at <= recently
    if working or stalled or _is_recent(health, health.full_at, now) or health.canary.reason is Reason.WRONG:
        return _finish_check(replace(health, silent_since=None), Layer.CANARY)
    canary = health.canary.failed(health.policy.canary, Reason.CANARY_SILENT, why)
    health = replace(health, canary=canary, silent_since=now if health.silent_since is None else health.silent_since)
    if health.lost and not canary.good and not health.hold:
        return _end(health, Cause.HOST_LOST, f"{_describe_lost_hosts(health)}; canary: {why}")
    return _finish_check(health, Layer.CANARY)


def _describe_lost_hosts(health: Health) -> str:
    return f"membership: the store has lost the rank key of {', '.join(health.lost)}" if health.lost else ""


def _is_recent(health: Health, at: float | None, now: float) -> bool:
    return at is not None and now - at <= 3.0 * health.policy.process.interval


def _record_pass(health: Health, layer: Layer, reason: Reason) -> Streak:
    return _streak_of(health, layer).passed(health.policy.of(layer).successes, reason)


def _streak_of(health: Health, layer: Layer) -> Streak:
    return {Layer.PROCESS: health.process, Layer.MODEL: health.model, Layer.CANARY: health.canary}[layer]


def _with_streak(health: Health, layer: Layer, streak: Streak) -> Health:
    match layer:
        case Layer.PROCESS:
            return replace(health, process=streak)
        case Layer.MODEL:
            return replace(health, model=streak)
        case Layer.CANARY:
            return replace(health, canary=streak)


def _start_checks(health: Health, now: float, *layers: Layer) -> Step:
    """Start a check of each layer that has none in flight."""
    effects = []
    for layer in layers:
        streak = _streak_of(health, layer)
        timeout = health.policy.of(layer).timeout
        if streak.asking:
            continue
        if layer is Layer.CANARY and health.progress.suspect(now):
            timeout = max(timeout, health.policy.hang)  # canaries that time out would fill the engine's queue
        health = _with_streak(health, layer, replace(streak, asking=True, turn=streak.turn + 1))
        effects.append(ev.Ask(layer, timeout))
    return health, tuple(effects)


def _finish_check(health: Health, layer: Layer) -> Step:
    health = _with_streak(health, layer, replace(_streak_of(health, layer), asking=False))
    return health, (_schedule_check(health, layer),)


def _schedule_check(health: Health, layer: Layer) -> ev.Wait:
    """Schedule the next check: with jitter, or soon if a failure needs confirming."""
    policy = health.policy.of(layer)
    streak = _streak_of(health, layer)
    if layer is not Layer.PROCESS and not streak.good:
        return ev.Wait(layer, health.policy.process.interval)
    spread = chance(f"{health.launch} {layer} {streak.turn}") - 0.5
    return ev.Wait(layer, policy.interval * (1.0 + policy.jitter * spread))


def _end(health: Health, cause: Cause, evidence: str) -> Step:
    return replace(health, over=True), (ev.End(cause, evidence),)


def suspicion(health: Health, now: float) -> tuple[Reason, str] | None:
    """Return the most severe reason to route no new requests, or None."""
    if health.wrong:
        return Reason.WRONG, health.canary.why
    if health.progress.suspect(now):
        if health.stopped.ranks:
            return Reason.RANK_STOPPED, f"stopped by a signal: {health.stopped.titles}"
        return Reason.STANDS_STILL, health.progress.why
    if health.lost:
        return Reason.HOST_LOST, _describe_lost_hosts(health)
    for streak in (health.model, health.canary, health.process):
        if not streak.good:
            return streak.reason, streak.why
    return None


def looks_bad(health: Health, now: float) -> bool:
    """Check whether the launch counts towards the half of all groups that look bad."""
    return suspicion(health, now) is not None


def _update_routing(health: Health, effects: tuple[HealthEffect, ...], now: float) -> Step:
    """Emit `Doubt` or `Trust` if the routing verdict changed."""
    if health.over:
        return health, effects
    doubt = None if health.hold else suspicion(health, now)
    reason = doubt[0] if doubt else None
    if reason is health.told:
        return health, effects
    effect: HealthEffect = ev.Doubt(*doubt) if doubt else ev.Trust()
    return replace(health, told=reason), (*effects, effect)


@dataclass(frozen=True, slots=True)
class HealthCondition:
    """One status condition; `holds` is None if unknown."""

    type: str
    holds: bool | None
    reason: str
    message: str = ""


def findings(health: Health, now: float) -> tuple[HealthCondition, ...]:
    """Return the liveness and readiness conditions. Their messages change only when a verdict does."""
    is_stalled = health.progress.suspect(now)
    doubt = None if health.hold else suspicion(health, now)
    if doubt:
        ready = HealthCondition("Ready", False, *doubt)
    elif suspicion(health, now):
        ready = HealthCondition(
            "Ready", True, Reason.HELD, "half of the groups look unhealthy at once, so routing is left unchanged"
        )
    else:
        ready = HealthCondition("Ready", True, Reason.SERVES)
    return (
        HealthCondition("Live", health.process.good, health.process.reason, health.process.why),
        HealthCondition("Progressing", not is_stalled, Reason.STANDS_STILL if is_stalled else Reason.MOVES),
        HealthCondition("ModelServed", health.model.good, health.model.reason, health.model.why),
        HealthCondition("AnswersRight", health.canary.good, health.canary.reason, health.canary.why),
        ready,
    )
