"""State machine for a worker group, run by its owner's daemon: `step(state, event, now) -> (state, effects)`.

    IDLE ──spec──▶ CLAIMING ──claimed──▶ SPAWNING ──▶ LOADING ──▶ CANARY ──▶ PUBLISHING ──▶ READY
                      ▲                     │            │          │            │            │
                      │                     └────────────┴──── death, refusal ───┴────────────┤
                      └── timer ── BACKOFF ◀── all gone ── ENDING ◀───────────────────────────┘
                                                 │ not wanted any more
                                                 └──▶ IDLE            too many tries ──▶ FAILED ── timer ──▶ CLAIMING

Invariants, for any order of events: the generation never decreases; events of other launches are ignored; an endpoint
is published only after the canary and with all ranks alive; a crash emits the kill and the fault notice in one step, so
neither waits for the other; an unavailable store kills nothing (R5); a suspect launch keeps its streams and its
endpoint, which is marked accordingly.
"""

from dataclasses import replace

from infctl.domain.causes import Cause, explains, traits
from infctl.domain.group import events as ev
from infctl.domain.group.events import GroupEffect, GroupEvent
from infctl.domain.group.health_events import MAY_BE_BUSY, Reason
from infctl.domain.group.restart import (
    Again,
    Failures,
    GiveUp,
    RestartPolicy,
    describe_load_timeout,
    retry_delay,
    verdict,
    what_clears,
)
from infctl.domain.group.state import ALIVE, Group, Phase
from infctl.domain.model import EndpointState

__all__ = ["ALIVE", "STORE_RETRY", "Group", "Phase", "RestartPolicy", "step"]

STORE_RETRY = 0.5

Step = tuple[Group, tuple[GroupEffect, ...]]


def step(group: Group, event: GroupEvent, now: float) -> Step:
    """Return the next state and its effects. An event that does not apply changes nothing."""
    match event:
        case ev.SpecApplied(digest):
            return _on_spec_applied(group, digest)
        case ev.SpecDeleted(reason):
            return _on_unwanted(group, reason)
        case ev.GroupHeld(reason):
            if group.phase in ALIVE:
                return replace(group, wanted=""), ()
            return _on_unwanted(group, reason)
        case ev.LaunchFound(launch) if group.phase is Phase.IDLE and launch:
            return _on_launch_found(group, event, now)
        case ev.LaunchAdopted(launch) if group.phase is Phase.IDLE and launch:
            return _on_launch_adopted(group, event)
        case ev.LeaseHeld(lease):
            return _on_lease_held(group, lease)
        case ev.LeaseEnded():
            return replace(group, leased=False, kept_lease=0), ()
        case ev.LaunchClaimed(launch, generation):
            if generation <= group.generation:
                return group, ()
            if group.phase is not Phase.CLAIMING:
                return _on_stale_claim(group, launch, generation, now)
            claimed = replace(
                group,
                launch=launch,
                generation=generation,
                phase=Phase.SPAWNING,
                gone=False,
                reclaim=False,
                kept_lease=0,
                running=group.wanted,
                has_served=event.has_served or (group.has_served and group.running == group.wanted),
                ready_at=None,
                doubt="",
                doubt_why="",
                published="",
                device="",
            )
            return claimed, (
                ev.SpawnLaunch(launch),
                ev.SetTimer("load", launch, group.policy.load_deadline),
                ev.Announce("launch.claimed", launch, f"generation {generation}"),
            )
        case ev.PoisonFound(launches):
            return _on_poison_found(group, launches, now)
        case ev.TimerFired(name, launch):
            return _on_timer(group, name, launch, now)
        case ev.ClaimRefused(launch, why) if group.phase is Phase.CLAIMING:
            return group, (ev.SetTimer("claim", "", STORE_RETRY), ev.Announce("claim.refused", launch, why))
        case ev.StoreFailed("ClaimLaunch", _) | ev.ClaimDeferred() if group.phase is Phase.CLAIMING:
            return group, (ev.SetTimer("claim", "", STORE_RETRY),)
    if isinstance(event, ev.ClaimDeferred) or event.launch != group.launch or not group.launch:
        return group, ()
    return _on_launch_event(group, event, now)


def _on_launch_event(group: Group, event: GroupEvent, now: float) -> Step:
    """Handle an event of the current launch."""
    launch = group.launch
    match event:
        case ev.Spawned() if group.phase is Phase.SPAWNING:
            return replace(group, phase=Phase.LOADING), (ev.AwaitLoad(launch),)
        case ev.EngineLoaded(_, ranks) if group.phase is Phase.LOADING:
            return replace(group, phase=Phase.CANARY), (
                ev.RunCanary(launch),
                ev.SetTimer("canary", launch, group.policy.canary_deadline),
                ev.Announce("engine.loaded", launch, f"{ranks} ranks"),
            )
        case ev.CanaryPassed() if group.phase is Phase.CANARY:
            passed = replace(group, phase=Phase.PUBLISHING)
            return passed, _register(passed)
        case ev.EndpointPublished(_, generation, state) if _is_publishable(group) and generation == group.generation:
            if group.reclaim:  # this generation is no longer valid
                return group, ()
            return _on_published(group, state, now)
        case ev.EndpointChanged() if group.phase is Phase.READY:
            outdated = replace(group, published="")
            return outdated, _republish(outdated)
        case ev.HealthDoubted(_, reason, why) if _is_publishable(group):
            if reason == group.doubt and why == group.doubt_why:
                return group, ()
            doubted = replace(group, doubt=reason, doubt_why=why)
            # the endpoint also says whether a rank is stopped, which can change while it stays suspect
            stopped_changed = (reason == Reason.RANK_STOPPED) != (group.doubt == Reason.RANK_STOPPED)
            writes = _publish(doubted) if stopped_changed and group.phase is Phase.READY else _republish(doubted)
            return doubted, (*writes, ev.Announce("group.doubted", launch, f"{reason}: {why}"))
        case ev.HealthTrusted() if _is_publishable(group) and group.doubt:
            trusted = replace(group, doubt="", doubt_why="")
            return trusted, (*_republish(trusted), ev.Announce("group.trusted", launch, f"{group.doubt} has cleared"))
        case ev.DeviceDoubted(_, why, fault) if group.phase in ALIVE and why and why != group.device:
            doubted = replace(group, device=why)
            return doubted, (*_republish(doubted), ev.Announce("group.doubted", launch, f"device: {why}", fault))
        case ev.DeviceTrusted() if group.phase in ALIVE and group.device:
            trusted = replace(group, device="")
            return trusted, (*_republish(trusted), ev.Announce("group.trusted", launch, "its GPUs are healthy again"))
        case ev.DeviceFailed() if group.phase in ALIVE:
            return _on_device_failed(group, event, now)
        case ev.DeviceFailed(_, cause) if explains(cause, group.end_reason):
            return _blame_device(group, event)
        case ev.GenerationClaimed(_, generation) if _is_publishable(group) and generation > group.generation:
            # also when ready: an endpoint below the stored generation is ignored
            raised = replace(group, phase=Phase.PUBLISHING, generation=generation, reclaim=False)
            return raised, _publish(raised)
        case ev.GenerationRaised(_, generation) if group.phase in ALIVE and generation > group.generation:
            raised = replace(group, reclaim=True)
            if not _is_publishable(group):
                return raised, ()  # registered again after its canary
            raised = replace(raised, phase=Phase.PUBLISHING)
            return raised, _register(raised)
        case ev.ClaimRefused(_, why) if group.phase in ALIVE:
            return _end(group, now, Cause.REFUSED, why)
        case ev.ClaimRefused() if group.fault_pending:
            # the store has another launch or already has the notice: nothing is left to remove
            return _settle(replace(group, fault_pending=False), now)
        case ev.StoreFailed("PublishEndpoint" | "ClaimGeneration", _) if _is_publishable(group):
            return group, (ev.SetTimer("publish", launch, STORE_RETRY),)
        case ev.StoreFailed("RunCanary", _) if group.phase is Phase.CANARY:
            # the store could not supply the expected answer, which is not the engine's fault (R5)
            return group, (
                ev.SetTimer("recheck", launch, STORE_RETRY),
                ev.SetTimer("canary", launch, group.policy.canary_deadline),
            )
        case ev.StoreFailed("WriteFault", _) if group.fault_pending:
            return group, (ev.SetTimer("fault", launch, STORE_RETRY),)
        case ev.SpawnFailed(_, why, cause) if group.phase in ALIVE:
            return _end(group, now, cause, why)
        case ev.CanaryFailed(_, why) if group.phase is Phase.CANARY or _is_publishable(group):
            return _end(group, now, Cause.CANARY_FAILED, why)
        case ev.ProcessExited(_, pid, title, status, cause) if group.phase in ALIVE:
            evidence = f"{title} (pid {pid}) ended" + (f": {status}" if status else "")
            if group.device and traits(cause).unexplained:
                # the GPU is only suspect: it may be cleared, and the next launch may crash the same way
                ended, effects = _end(group, now, Cause.DEVICE, f"{group.device}; {evidence}")
                return replace(ended, own=(*ended.own, now)), effects
            return _end(group, now, cause, evidence, was_killed=event.was_killed)
        case ev.HangConfirmed(_, evidence) if group.phase in ALIVE:
            return _end(group, now, Cause.HANG, evidence)
        case ev.LaunchDrained(_, reason, grace) if group.phase in ALIVE:
            return _stop_launch(group, reason, grace)
        case ev.FaultSeen(_, reason) if group.phase in ALIVE:
            ended, effects = _end(group, now, reason, "fault notice by another member", was_killed=event.was_killed)
            # the notice already exists; only kill
            return replace(ended, fault_pending=False), tuple(e for e in effects if not isinstance(e, ev.WriteFault))
        case ev.FaultWritten() if group.fault_pending:
            return _settle(replace(group, fault_pending=False), now)
        case ev.LaunchGone() if group.phase is Phase.ENDING and not group.gone:
            return _settle(replace(group, gone=True), now)
        case ev.LaunchGone() if group.phase in ALIVE:
            ended, effects = _end(group, now, Cause.CRASH, "every process is gone")
            return replace(ended, gone=True), effects
    return group, ()


def _on_spec_applied(group: Group, digest: str) -> Step:
    wanted = replace(group, wanted=digest)
    may_be_fixed = group.phase is Phase.FAILED and digest != group.wanted
    if digest and (group.phase is Phase.IDLE or may_be_fixed):
        return _claim(replace(_reset_budget(wanted), retries=0))
    return wanted, ()


def _on_unwanted(group: Group, reason: str) -> Step:
    unwanted = replace(group, wanted="")
    if group.phase in ALIVE:
        return _stop_launch(group, reason, group.policy.kill_deadline)
    if group.phase is Phase.ENDING:
        return unwanted, ()
    return replace(unwanted, phase=Phase.IDLE), ()


def _stop_launch(group: Group, reason: str, grace: float) -> Step:
    """Emit SIGTERM and the notice in one step; this does not count as a failure."""
    ending = replace(
        group,
        wanted="",
        phase=Phase.ENDING,
        end_reason=reason,
        end_evidence="planned",
        fault_pending=True,
        gone=False,
    )
    return ending, (
        ev.StopLaunch(group.launch, grace),
        ev.WriteFault(group.launch, reason, "planned"),
        ev.Announce("group.stopping", group.launch, reason),
    )


def _on_launch_found(group: Group, event: ev.LaunchFound, now: float) -> Step:
    """End an unusable launch from before a daemon restart. The restart itself does not count as a failure."""
    found = replace(
        group,
        launch=event.launch,
        generation=max(group.generation, event.generation),
        has_served=event.has_served,
        ready_at=None,
    )
    ending = _mark_ending(found, now, event.reason, event.evidence, was_killed=event.was_killed)
    return ending, (
        ev.KillLaunch(event.launch, event.reason),
        ev.WriteFault(event.launch, event.reason, event.evidence),
        ev.Announce("launch.found", event.launch, f"{event.reason}: {event.evidence}"),
    )


def _on_launch_adopted(group: Group, event: ev.LaunchAdopted) -> Step:
    """Continue an adopted launch. Publish nothing until the lease shows whether its registration is still valid."""
    adopted = replace(
        group,
        launch=event.launch,
        generation=max(group.generation, event.generation),
        phase=Phase.PUBLISHING if event.checked else Phase.LOADING,
        gone=False,
        running=event.digest,
        kept_lease=event.lease,
        has_served=event.checked,
    )
    announcement = ev.Announce("launch.adopted", event.launch, f"generation {adopted.generation}")
    if not event.checked:
        return adopted, (
            ev.AwaitLoad(event.launch),
            ev.SetTimer("load", event.launch, group.policy.load_deadline),
            announcement,
        )
    if not group.leased:
        return adopted, (announcement,)
    return replace(adopted, reclaim=True), (ev.ClaimGeneration(event.launch, adopted.generation), announcement)


def _on_lease_held(group: Group, lease: int) -> Step:
    held = replace(group, leased=True)
    if group.phase is Phase.CLAIMING and not group.leased:
        return held, (ev.ClaimLaunch(group.generation),)
    if _is_publishable(group) and not group.leased:
        publishing = replace(held, phase=Phase.PUBLISHING)
        if lease and lease == group.kept_lease:
            return publishing, _register(publishing)
        # the endpoint expired with the old lease, but the launch kept running (R7)
        return replace(publishing, reclaim=True), (ev.ClaimGeneration(group.launch, group.generation),)
    return held, ()


def _is_publishable(group: Group) -> bool:
    return group.phase in (Phase.PUBLISHING, Phase.READY)


def _wanted_endpoint_state(group: Group) -> str:
    """Return the state that the endpoint should have."""
    if group.device:
        return EndpointState.UNFIT
    if not group.doubt:
        return EndpointState.READY
    return EndpointState.SUSPECT if group.doubt in MAY_BE_BUSY else EndpointState.UNFIT


def _publish(group: Group) -> tuple[GroupEffect, ...]:
    return (ev.PublishEndpoint(group.launch, group.generation, _wanted_endpoint_state(group)),) if group.leased else ()


def _register(group: Group) -> tuple[GroupEffect, ...]:
    """Publish the endpoint, or first claim a new generation if the current one is no longer valid."""
    if group.reclaim and group.leased:
        return (ev.ClaimGeneration(group.launch, group.generation),)
    return _publish(group)


def _republish(group: Group) -> tuple[GroupEffect, ...]:
    """Rewrite a published endpoint whose state is out of date."""
    is_outdated = group.phase is Phase.READY and group.published != _wanted_endpoint_state(group)
    return _publish(group) if is_outdated else ()


def _on_published(group: Group, state: str, now: float) -> Step:
    ready_at = now if group.ready_at is None else group.ready_at
    ready = replace(group, phase=Phase.READY, published=state, ready_at=ready_at, has_served=True)
    if group.gave_up:  # or the next ordinary crash would fail it again
        ready = _reset_budget(ready)
    if ready == group:
        return group, ()
    announcement = ev.Announce("endpoint.published", group.launch, f"generation {group.generation}, {state}")
    return ready, (announcement, *_republish(ready))


def _on_stale_claim(group: Group, launch: str, generation: int, now: float) -> Step:
    """Handle a stale claim: the store now registers a launch that will never run."""
    raised = replace(group, generation=generation)
    if group.phase in ALIVE and launch != group.launch:
        return _end(raised, now, Cause.SUPERSEDED, f"the store registers {launch}")
    return raised, ()


def _claim(group: Group) -> Step:
    claiming = replace(group, phase=Phase.CLAIMING)
    if not group.leased:
        return claiming, ()  # `_on_lease_held` makes the claim
    return claiming, (ev.ClaimLaunch(group.generation),)


def _failures_of(group: Group) -> Failures:
    return Failures(group.failures, group.vain, group.own)


def _with_failures(group: Group, failures: Failures) -> Group:
    ended = tuple((launch, at) for launch, at in group.ended if at in failures.at or at in failures.own)
    return replace(group, failures=failures.at, vain=failures.vain, own=failures.own, ended=ended)


def _judge_end(group: Group) -> Again | GiveUp:
    was_ready = group.ready_at is not None
    return verdict(group.policy, _failures_of(group), group.launch, group.end_reason, was_ready=was_ready)


def _reset_budget(group: Group) -> Group:
    return replace(_with_failures(group, Failures()), gave_up="")


def _mark_ending(group: Group, now: float, reason: str, evidence: str, *, was_killed: bool = False) -> Group:
    """A kill counts only against a spec that has never served, whose loads a memory watchdog may keep ending."""
    served = now - group.ready_at if group.ready_at is not None else 0.0
    is_excused = was_killed and group.has_served and group.policy.attempts > 0  # with none, no restart is wanted
    counted_as = Cause.OPERATOR if is_excused else reason
    failures = _failures_of(group).with_end(group.policy, counted_as, now, served)
    ending = replace(
        group,
        phase=Phase.ENDING,
        fault_pending=True,
        gone=False,
        end_reason=reason,
        end_evidence=evidence,
        retries=0 if served >= group.policy.good_life else group.retries,
        ended=(*group.ended, (group.launch, now)),
    )
    return _with_failures(ending, failures)


def _on_poison_found(group: Group, launches: tuple[str, ...], now: float) -> Step:
    """Take a request's crashes off the budget, and shorten the wait that they have caused."""
    crashes = {launch: at for launch, at in group.ended if launch in launches}
    if not crashes:
        return group, ()
    excused = _with_failures(group, _failures_of(group).without(set(crashes.values())))
    message = f"a poison request crashed {', '.join(crashes)}, which does not count against the restart budget"
    announcement = ev.Announce("group.excused", group.launch, message)
    decision = _judge_end(excused)
    if group.phase not in (Phase.BACKOFF, Phase.FAILED) or isinstance(decision, GiveUp):
        return excused, (announcement,)
    _, last_failure_at = group.ended[-1]
    delay = max(0.0, last_failure_at + decision.delay - now)
    return replace(excused, phase=Phase.BACKOFF, gave_up=""), (ev.SetTimer("relaunch", "", delay), announcement)


def _on_device_failed(group: Group, event: ev.DeviceFailed, now: float) -> Step:
    """End the launch for a GPU fault. The group stays wanted; its GPUs are checked before the next claim."""
    launch = group.launch
    why = f"{event.cause}: {event.evidence}"
    end = ev.StopLaunch(launch, event.grace) if event.grace > 0 else ev.KillLaunch(launch, event.cause)
    return _mark_ending(group, now, event.cause, event.evidence), (
        end,
        ev.WriteFault(launch, event.cause, event.evidence, event.fault_id),
        ev.Announce("launch.failed", launch, why),
    )


def _blame_device(group: Group, event: ev.DeviceFailed) -> Step:
    """Correct the notice and the failure count when a GPU fault is reported after the exit that it caused (R8)."""
    was_counted = bool(group.ended) and group.ended[-1][0] == group.launch
    last_failure = group.failures[-1:] if was_counted else ()
    cause_traits = traits(event.cause)
    explained = replace(
        group,
        end_reason=event.cause,
        end_evidence=event.evidence,
        fault_pending=True,
        failures=group.failures[:-1] if was_counted else group.failures,
        own=(*group.own, *last_failure) if cause_traits.own_budget else group.own,
    )
    return explained, (ev.WriteFault(group.launch, event.cause, event.evidence, event.fault_id),)


def _end(group: Group, now: float, reason: str, evidence: str, *, was_killed: bool = False) -> Step:
    """End the launch: emit the kill and the notice in one step."""
    ending = _mark_ending(group, now, reason, evidence, was_killed=was_killed)
    return ending, (
        ev.KillLaunch(group.launch, reason),
        ev.WriteFault(group.launch, reason, evidence),
        ev.Announce("launch.failed", group.launch, f"{reason}: {evidence}"),
    )


def _settle(group: Group, now: float) -> Step:
    """Once the launch is gone and its notice is written, go idle, back off or give up."""
    if group.phase is not Phase.ENDING or not group.gone or group.fault_pending:
        return group, ()
    if not group.wanted:
        return replace(group, phase=Phase.IDLE), (ev.Announce("group.stopped", group.launch, group.end_reason),)
    match _judge_end(group):
        case GiveUp(why):
            return _fail(group, why)
        case retry:
            return replace(group, phase=Phase.BACKOFF), (ev.SetTimer("relaunch", "", retry.delay),)


def _fail(group: Group, why: str) -> Step:
    timers: tuple[GroupEffect, ...] = ()
    gave_up = f"gave up after {why}; {what_clears(group.name)}"
    if group.policy.retry_failed:
        delay = retry_delay(group.retries, group.launch, has_served=group.has_served, max_retry=group.policy.max_retry)
        timers = (ev.SetTimer("retry", "", delay),)
        gave_up = f"gave up after {why}; it is tried again after {delay:.0f} s"
    message = f"{gave_up}; last failure: {group.end_reason}: {group.end_evidence}"
    failed = replace(group, phase=Phase.FAILED, gave_up=gave_up)
    return failed, (*timers, ev.Announce("group.failed", group.launch, message))


def _retry(group: Group) -> Step:
    """Try a failed group once. Its budget stays used up until it serves; only failures beyond that are dropped."""
    max_failures = max(group.policy.attempts, group.policy.own_attempts) + 1
    failures = Failures(group.failures[-max_failures:], group.vain[-max_failures:], group.own[-max_failures:])
    return _claim(replace(_with_failures(group, failures), retries=group.retries + 1))


def _on_timer(group: Group, name: str, launch: str, now: float) -> Step:
    if name == "retry" and group.phase is Phase.FAILED and group.policy.retry_failed:
        return _retry(group)
    if name == "relaunch" and group.phase is Phase.BACKOFF:
        return _claim(group) if group.wanted else (replace(group, phase=Phase.IDLE), ())
    if name == "claim" and group.phase is Phase.CLAIMING and group.leased:
        return group, (ev.ClaimLaunch(group.generation),)
    if not launch or launch != group.launch:
        return group, ()
    if name == "load" and group.phase in (Phase.SPAWNING, Phase.LOADING):
        return _end(group, now, Cause.LOAD_TIMEOUT, describe_load_timeout(group.policy.load_deadline))
    if name == "canary" and group.phase is Phase.CANARY:
        return _end(group, now, Cause.CANARY_FAILED, f"no answer within {group.policy.canary_deadline:g} s")
    if name == "recheck" and group.phase is Phase.CANARY:
        return group, (ev.RunCanary(launch),)
    if name == "publish" and group.phase is Phase.PUBLISHING:
        return group, _register(group)
    if name == "publish":
        return group, _republish(group)
    if name == "fault" and group.fault_pending:
        return group, (ev.WriteFault(launch, group.end_reason, group.end_evidence),)
    return group, ()
