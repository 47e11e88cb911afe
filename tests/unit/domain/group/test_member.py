"""Single transitions of the state machine for a member host of a multi-host launch."""

from functools import reduce

import pytest

from infctl.domain.causes import Cause
from infctl.domain.group import member_events as ev
from infctl.domain.group.member import MAX_FAILED_PROBES, Member, Phase, step

FIRST = "g-1"
SECOND = "g-2"
THIRD = "g-3"
DEAD = ev.ProcessExited(FIRST, 7, "sglang::scheduler_TP1", "SIGKILL")
PROBE_FAILED = ev.LeaderProbed(FIRST, False, "timed out")


IDLE = Member("g")


def after(*events: ev.MemberEvent, member: Member = IDLE) -> Member:
    return reduce(lambda state, event: step(state, event, 0.0)[0], events, member)


def effects(member: Member, event: ev.MemberEvent) -> tuple[ev.MemberEffect, ...]:
    return tuple(e for e in step(member, event, 0.0)[1] if not isinstance(e, ev.Announce))


SPAWNING = after(ev.PlanSeen(FIRST, 60.0, 20.0))
LOADING = after(ev.PartSpawned(FIRST, 7), member=SPAWNING)
SERVING = after(ev.PartLoaded(FIRST, 2), member=LOADING)
LEAVING = after(ev.FaultSeen(FIRST, Cause.DRAINED), member=SERVING)
ENDING = after(DEAD, member=SERVING)
ENDED = after(ev.PartGone(FIRST), ev.FaultWritten(FIRST), member=ENDING)


def test_fixture_phases() -> None:
    states = (SPAWNING, LOADING, SERVING, LEAVING, ENDING, ENDED)
    assert [s.phase for s in states] == ["spawning", "loading", "serving", "leaving", "ending", "idle"]


def test_plan_spawns_part_with_load_timer() -> None:
    assert effects(IDLE, ev.PlanSeen(FIRST, 60.0)) == (ev.SpawnPart(FIRST), ev.SetTimer("load", FIRST, 60.0))


def test_spawned_part_reports_loading() -> None:
    assert effects(SPAWNING, ev.PartSpawned(FIRST, 7)) == (ev.AwaitPart(FIRST), ev.SayPart(FIRST, "loading"))


def test_loaded_part_reports_loaded() -> None:
    assert effects(LOADING, ev.PartLoaded(FIRST, 2)) == (ev.SayPart(FIRST, "loaded"),)


@pytest.mark.parametrize("state", [SPAWNING, LOADING, SERVING])
def test_a_death_is_a_kill_and_a_notice_in_one_step(state: Member) -> None:
    kill, notice = effects(state, DEAD)
    assert kill == ev.KillPart(FIRST, Cause.CRASH)
    assert notice == ev.WriteFault(FIRST, Cause.CRASH, "sglang::scheduler_TP1 (pid 7) ended: SIGKILL")


def test_spawn_failure_ends_launch_with_cause() -> None:
    kill, notice = effects(SPAWNING, ev.PartRefused(FIRST, "no such file", Cause.MODEL_MISSING))
    assert kill == ev.KillPart(FIRST, Cause.MODEL_MISSING)
    assert notice == ev.WriteFault(FIRST, Cause.MODEL_MISSING, "no such file")


@pytest.mark.parametrize("state", [SPAWNING, LOADING])
def test_a_part_that_does_not_load_in_time_ends_the_launch(state: Member) -> None:
    kill, notice = effects(state, ev.TimerFired("load", FIRST))
    assert kill == ev.KillPart(FIRST, Cause.LOAD_TIMEOUT)
    assert notice == ev.WriteFault(FIRST, Cause.LOAD_TIMEOUT, "not loaded after 60 s without progress, or 480 s in all")


@pytest.mark.parametrize("state", [SERVING, LEAVING, ENDING, ENDED])
def test_load_timer_is_ignored_after_load(state: Member) -> None:
    assert step(state, ev.TimerFired("load", FIRST), 0.0) == (state, ())


@pytest.mark.parametrize("state", [SPAWNING, LOADING, SERVING, LEAVING])
def test_a_notice_of_another_host_is_a_kill_and_no_second_notice(state: Member) -> None:
    assert effects(state, ev.FaultSeen(FIRST, Cause.CRASH)) == (ev.KillPart(FIRST, Cause.CRASH),)


@pytest.mark.parametrize("state", [SPAWNING, LOADING, SERVING, LEAVING])
def test_closed_launch_is_killed_without_notice(state: Member) -> None:
    assert effects(state, ev.LaunchClosed(FIRST, "gone")) == (ev.KillPart(FIRST, Cause.SUPERSEDED),)


def test_a_planned_notice_gives_node_rank_0_its_time() -> None:
    assert LEAVING.phase is Phase.LEAVING
    assert effects(SERVING, ev.FaultSeen(FIRST, Cause.DRAINED)) == (ev.SetTimer("leave", FIRST, 20.0),)
    assert effects(LEAVING, ev.TimerFired("leave", FIRST)) == (ev.KillPart(FIRST, Cause.DRAINED),)


def test_repeated_planned_notice_is_ignored() -> None:
    """The notice and the ended record are one transaction, and come over two watches."""
    assert step(LEAVING, ev.FaultSeen(FIRST, Cause.DRAINED), 0.0) == (LEAVING, ())


def test_when_node_rank_0_has_left_the_part_goes() -> None:
    assert effects(LEAVING, ev.OwnerAway(FIRST)) == (ev.KillPart(FIRST, Cause.DRAINED),)


def test_planned_notice_kills_at_once_if_owner_lost() -> None:
    away = after(ev.OwnerAway(FIRST), member=SERVING)
    assert effects(away, ev.FaultSeen(FIRST, Cause.DRAINED)) == (ev.KillPart(FIRST, Cause.DRAINED),)


def test_unregistered_owner_is_not_lost() -> None:
    """Its key and a planned notice come over two watches."""
    early = after(ev.OwnerAway(FIRST, lost=False), member=SERVING)
    assert effects(early, ev.FaultSeen(FIRST, Cause.DRAINED)) == (ev.SetTimer("leave", FIRST, 20.0),)
    assert step(LEAVING, ev.OwnerAway(FIRST, lost=False), 0.0) == (LEAVING, ())
    lost = after(ev.OwnerAway(FIRST), member=early)
    assert effects(lost, ev.FaultSeen(FIRST, Cause.DRAINED)) == (ev.KillPart(FIRST, Cause.DRAINED),)
    assert after(ev.OwnerBack(FIRST), member=lost) == SERVING


@pytest.mark.parametrize("event", [DEAD, ev.PartRefused(FIRST, "the daemon was stopped", Cause.DAEMON_STOPPED)])
def test_exit_while_leaving_writes_no_notice(event: ev.MemberEvent) -> None:
    assert effects(LEAVING, event) == (ev.KillPart(FIRST, Cause.DRAINED),)


def test_missing_owner_is_probed() -> None:
    assert effects(SERVING, ev.OwnerAway(FIRST)) == (ev.ProbeLeader(FIRST),)
    away = after(ev.OwnerAway(FIRST), member=SERVING)
    assert step(away, ev.OwnerAway(FIRST), 0.0) == (away, ()), "one row of probes is enough"


def test_reachable_leader_keeps_part_alive() -> None:
    away = after(ev.OwnerAway(FIRST), member=SERVING)
    for _ in range(2 * MAX_FAILED_PROBES):
        assert effects(away, ev.LeaderProbed(FIRST, True)) == (ev.SetTimer("probe", FIRST, 1.0),)
        away = after(PROBE_FAILED, ev.LeaderProbed(FIRST, True), member=away)
    assert away.phase is Phase.SERVING and effects(away, ev.TimerFired("probe", FIRST)) == (ev.ProbeLeader(FIRST),)


def test_three_failed_probes_end_launch() -> None:
    away = after(ev.OwnerAway(FIRST), *[PROBE_FAILED] * (MAX_FAILED_PROBES - 1), member=SERVING)
    assert away.phase is Phase.SERVING
    kill, notice = effects(away, PROBE_FAILED)
    assert kill == ev.KillPart(FIRST, Cause.HOST_LOST)
    assert isinstance(notice, ev.WriteFault) and "timed out" in notice.evidence


@pytest.mark.parametrize("state", [SPAWNING, LOADING])
def test_no_probe_before_load(state: Member) -> None:
    """It listens when it has: that nobody answers before says nothing."""
    away = after(ev.OwnerAway(FIRST), member=state)
    assert effects(state, ev.OwnerAway(FIRST)) == () and away.phase is state.phase
    assert after(*[PROBE_FAILED] * MAX_FAILED_PROBES, member=away) == away


def test_probe_starts_after_load() -> None:
    away = after(ev.OwnerAway(FIRST), member=LOADING)
    assert effects(away, ev.PartLoaded(FIRST, 2)) == (ev.SayPart(FIRST, "loaded"), ev.ProbeLeader(FIRST))


def test_returning_owner_stops_probes() -> None:
    back = after(ev.OwnerAway(FIRST), PROBE_FAILED, PROBE_FAILED, ev.OwnerBack(FIRST), member=SERVING)
    assert back == SERVING
    assert effects(back, ev.TimerFired("probe", FIRST)) == ()
    assert step(back, PROBE_FAILED, 0.0) == (back, ())


def test_store_failure_only_retries_notice() -> None:
    for state in (SPAWNING, LOADING, SERVING, LEAVING):
        assert step(state, ev.StoreFailed(FIRST), 0.0) == (state, ())
    assert step(ENDING, ev.StoreFailed(FIRST), 0.0) == (ENDING, (ev.SetTimer("fault", FIRST, 0.5),))
    assert effects(ENDING, ev.TimerFired("fault", FIRST))[0] == ev.WriteFault(
        FIRST, Cause.CRASH, "sglang::scheduler_TP1 (pid 7) ended: SIGKILL"
    )


@pytest.mark.parametrize("first", [ev.PartGone(FIRST), ev.FaultWritten(FIRST), ev.FaultSeen(FIRST, Cause.CRASH)])
def test_idle_waits_for_exit_and_notice(first: ev.MemberEvent) -> None:
    halfway = after(first, member=ENDING)
    assert halfway.phase is Phase.ENDING
    second = ev.FaultWritten(FIRST) if isinstance(first, ev.PartGone) else ev.PartGone(FIRST)
    assert after(second, member=halfway).phase is Phase.IDLE
    assert effects(halfway, second) == (ev.SayPart(FIRST, ""),)


def test_new_plan_supersedes_running_launch() -> None:
    assert effects(SERVING, ev.PlanSeen(SECOND)) == (ev.KillPart(FIRST, Cause.SUPERSEDED),)
    waiting = after(ev.PlanSeen(SECOND, 60.0), member=SERVING)
    gone = effects(waiting, ev.PartGone(FIRST))
    assert gone == (ev.SayPart(FIRST, ""), ev.SpawnPart(SECOND), ev.SetTimer("load", SECOND, 60.0))


def test_new_plan_drops_pending_notice() -> None:
    gone = after(ev.PartGone(FIRST), member=ENDING)
    assert effects(gone, ev.PlanSeen(SECOND, 60.0))[:2] == (ev.SayPart(FIRST, ""), ev.SpawnPart(SECOND))


def test_only_the_newest_plan_that_waits_is_begun() -> None:
    waiting = after(ev.PlanSeen(SECOND), ev.PlanSeen(THIRD), member=SERVING)
    assert ev.SpawnPart(THIRD) in effects(waiting, ev.PartGone(FIRST))


@pytest.mark.parametrize("end", [ev.LaunchClosed(SECOND, "gone"), ev.FaultSeen(SECOND, Cause.CRASH)])
def test_closed_waiting_plan_never_starts(end: ev.MemberEvent) -> None:
    waiting = after(ev.PlanSeen(SECOND), end, member=SERVING)
    assert effects(waiting, ev.PartGone(FIRST)) == (ev.SayPart(FIRST, ""),)


@pytest.mark.parametrize("state", [IDLE, SERVING, ENDING, ENDED])
def test_plan_after_its_notice_never_starts(state: Member) -> None:
    over = after(ev.FaultSeen(SECOND, Cause.CRASH), ev.LaunchClosed("g-0", "gone"), member=state)
    assert step(over, ev.PlanSeen(SECOND), 0.0) == (over, ())


def test_a_launch_is_begun_once() -> None:
    for state in (SPAWNING, SERVING, LEAVING, ENDING, ENDED):
        assert step(state, ev.PlanSeen(FIRST), 0.0) == (state, ())
    later = after(ev.PlanSeen(SECOND), member=ENDED)
    assert step(later, ev.PlanSeen(FIRST), 0.0) == (later, ()), "also when another one was begun since"


def test_new_launch_resets_owner_state() -> None:
    ended = after(ev.OwnerAway(FIRST), PROBE_FAILED, DEAD, ev.PartGone(FIRST), ev.FaultWritten(FIRST), member=SERVING)
    fresh = after(ev.PlanSeen(SECOND), member=ended)
    assert not fresh.owner_away and fresh.unreached == 0


@pytest.mark.parametrize("loaded", [True, False])
def test_an_adopted_part_goes_on_where_it_was(loaded: bool) -> None:
    adopted = ev.PartAdopted(FIRST, loaded, 60.0, 20.0)
    assert after(adopted) == (SERVING if loaded else LOADING)
    wanted = (ev.SayPart(FIRST, "loaded"),)
    waits = (ev.SayPart(FIRST, "loading"), ev.AwaitPart(FIRST), ev.SetTimer("load", FIRST, 60.0))
    assert effects(IDLE, adopted) == (wanted if loaded else waits)


def test_leftover_part_is_killed_with_notice() -> None:
    kill, notice = effects(IDLE, ev.PartFound(FIRST, Cause.CRASH, "ended while no daemon was here"))
    assert kill == ev.KillPart(FIRST, Cause.CRASH)
    assert notice == ev.WriteFault(FIRST, Cause.CRASH, "ended while no daemon was here")


def test_unexpected_part_gone_waits_for_cleanup() -> None:
    kill, notice = effects(SERVING, ev.PartGone(FIRST))
    assert isinstance(kill, ev.KillPart) and isinstance(notice, ev.WriteFault)
    notified = after(ev.PartGone(FIRST), ev.FaultWritten(FIRST), member=SERVING)
    assert notified.phase is Phase.ENDING, "the kill cleans up, and says when it has"
    assert after(ev.PartGone(FIRST), member=notified).phase is Phase.IDLE


def test_events_of_another_launch_do_nothing() -> None:
    for state in (SPAWNING, LOADING, SERVING, LEAVING, ENDING):
        for event in (
            ev.ProcessExited(SECOND, 9, "scheduler"),
            ev.PartSpawned(SECOND, 9),
            ev.PartLoaded(SECOND, 2),
            ev.PartRefused(SECOND, "late"),
            ev.PartGone(SECOND),
            ev.FaultWritten(SECOND),
            ev.StoreFailed(SECOND),
            ev.OwnerAway(SECOND),
            ev.LeaderProbed(SECOND, False),
            ev.TimerFired("load", SECOND),
            ev.TimerFired("leave", SECOND),
        ):
            assert step(state, event, 0.0) == (state, ()), event


def test_gpu_fault_notice_has_finding_id() -> None:
    _, notice = effects(SERVING, ev.PartRefused(FIRST, "xid 79", Cause.DEVICE, "gpu-1"))
    assert notice == ev.WriteFault(FIRST, Cause.DEVICE, "xid 79", "gpu-1")
