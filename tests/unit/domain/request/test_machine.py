"""Single transitions of the request state machine."""

from dataclasses import replace
from typing import get_args

import pytest

from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break, ErrorType
from infctl.domain.request.machine import (
    EXCLUSION_SECONDS,
    MAX_RETRY_SECONDS,
    TERMINAL,
    Phase,
    Request,
    can_skip_step,
    step,
    with_committed,
)
from tests.unit.domain.request.states import (
    ADMITTED,
    CANCELLING,
    DECODING,
    E1,
    E2,
    MIGRATING,
    NEW,
    PREFILLING,
    TRANSFERRING,
    WAITING,
    after,
)

E3 = Epoch(1, 3)


COMPLETED = after(DECODING, ev.AttemptFinished(E1, "a-1", "stop", 5))
CANCELLED = after(CANCELLING, ev.AbortSettled(E2))
FAILED = after(DECODING, ev.TimerFired("deadline", E1))
TAKEN = after(DECODING, ev.TermSeen(2))
EVERY_STATE = {
    "new": NEW,
    "admitted": ADMITTED,
    "prefilling": PREFILLING,
    "transferring": TRANSFERRING,
    "decoding": DECODING,
    "detached": after(DECODING, ev.ReaderLeft()),
    "migrating": MIGRATING,
    "waiting": WAITING,
    "cancelling": CANCELLING,
    "completed": COMPLETED,
    "cancelled": CANCELLED,
    "failed": FAILED,
    "taken": TAKEN,
}
SOME_EVENTS: tuple[ev.RequestEvent, ...] = (
    ev.Started(),
    ev.WorkerChosen(E1, "a-1", 0),
    ev.WorkerChosen(E2, "b-1", 5),
    ev.NothingLeft(E2, "length"),
    ev.NoWorker(E1, ErrorType.OVERLOADED, "full"),
    ev.Dequeued(E1),
    ev.SliceLost(E2, "b-1", 0.0),
    ev.PreparationEnded(E2, 0.0),
    ev.LaunchAwaited(E1),
    ev.NoWorker(E2, ErrorType.OVERLOADED, "full"),
    ev.TransferDone(E1, "a-1"),
    ev.TokensArrived(E1, "a-1", 0, 1),
    ev.TokensArrived(E1, "a-1", 9, 1),
    ev.TokensArrived(E1, "", 0, 1),
    ev.TokensArrived(E1, "a-1", -3, 0),
    ev.AttemptFinished(E1, "a-1", "stop", 5),
    ev.AttemptFinished(E1, "a-1", "stop", 99),
    ev.AttemptBroken(E1, "a-1", Break.EOF, "closed"),
    ev.AttemptBroken(E1, "a-1", Break.ERROR_FRAME, "bad"),
    ev.LaunchLost("a-1", Break.FROZEN, "silent"),
    ev.LaunchLost("", Break.FAULT, "nobody"),
    ev.LaunchLost("a-1", Break.FAULT, "of another request", spends=False),
    ev.Blamed("ends engines"),
    ev.GatewayFailed("a bug"),
    ev.ReaderLeft(),
    ev.TakenOver(),
    ev.ReaderJoined(),
    ev.OutputSeen(),
    ev.QueueAdvanced(),
    ev.CancelRequested("operator"),
    ev.MigrateRequested("amy"),
    ev.AbortSettled(E1),
    ev.AbortSettled(E2),
    ev.TermSeen(0),
    ev.TermSeen(1),
    ev.TermSeen(7),
    *(ev.TimerFired(name, e) for name in ("deadline", "grace", "retry", "abort", "nonsense") for e in (E1, E2)),
)


def test_all_event_types_are_covered() -> None:
    assert {type(e) for e in SOME_EVENTS} == set(get_args(ev.RequestEvent))


def test_all_phases_are_covered() -> None:
    assert {s.phase for s in EVERY_STATE.values()} == set(Phase)
    assert WAITING.waiting and EVERY_STATE["detached"].detached and not TAKEN.owned


@pytest.mark.parametrize("state", EVERY_STATE.values(), ids=EVERY_STATE.keys())
def test_step_is_total_and_epoch_never_falls(state: Request) -> None:
    for event in SOME_EVENTS:
        moved, effects = step(state, event, 50.0)
        assert moved.epoch >= state.epoch
        assert isinstance(effects, tuple)
        for effect in effects:
            assert isinstance(effect, get_args(ev.RequestEffect))


@pytest.mark.parametrize("state", [COMPLETED, CANCELLED, FAILED, TAKEN], ids=lambda s: s.phase)
def test_terminal_states_are_final(state: Request) -> None:
    assert state.phase in TERMINAL
    for event in SOME_EVENTS:
        moved, effects = step(state, event, 1e9)
        assert moved == state
        assert all(isinstance(e, ev.Drop | ev.AbortAttempt) for e in effects)


# the straight road
def test_start_sets_deadline_and_dispatches_once() -> None:
    started, effects = step(replace(NEW, deadline=40.0), ev.Started(), 10.0)
    assert effects == (ev.SetTimer("deadline", E1, 30.0), ev.Dispatch(E1, 0, (), recovering=False))
    assert step(started, ev.Started(), 11.0) == (started, ())


def test_start_continues_from_committed_tokens() -> None:
    taken_over = replace(NEW, epoch=Epoch(4, 0), committed=17)
    _, effects = step(taken_over, ev.Started(), 0.0)
    assert ev.Dispatch(Epoch(4, 1), 17, (), recovering=False) in effects


def test_no_progress_timeout() -> None:
    request = replace(PREFILLING, no_progress=600.0, deadline_setting="limits.noProgressSeconds")
    for period in range(3):  # 20 tokens a second
        request = after(request, ev.TokensArrived(E1, "a-1", 12_000 * period, 12_000))
        request, effects = step(request, ev.TimerFired("deadline", E1), 600.0 * (period + 1))
        assert effects == (ev.SetTimer("deadline", E1, 600.0),)
    _, effects = step(request, ev.TimerFired("deadline", E1), 2400.0)
    assert ev.Fail(ErrorType.DEADLINE, "no new token for 600 s (limits.noProgressSeconds)") in effects


def test_a_deadline_in_the_past_does_not_make_a_negative_timer() -> None:
    _, effects = step(replace(NEW, deadline=1.0), ev.Started(), 10.0)
    assert effects[0] == ev.SetTimer("deadline", E1, 0.0)


def test_pair_transfers_before_decoding() -> None:
    assert TRANSFERRING.phase is Phase.TRANSFERRING
    assert after(TRANSFERRING, ev.TransferDone(E1, "a-1")).phase is Phase.PREFILLING
    assert after(TRANSFERRING, ev.TransferDone(E1, "a-2")).phase is Phase.TRANSFERRING


@pytest.mark.parametrize(
    "lost", [ev.LaunchLost("p-1", Break.FAULT, "died"), ev.AttemptBroken(E1, "p-1", Break.EOF, "")]
)
def test_prefill_loss_migrates_only_during_transfer(lost: ev.RequestEvent) -> None:
    moving, effects = step(TRANSFERRING, lost, 1.0)
    assert moving.phase is Phase.MIGRATING and moving.excluded == ("p-1",), "its decode worker is well"
    assert ev.AbortAttempt(E1, "a-1", "p-1") in effects
    for arrived in (ev.TransferDone(E1, "a-1"), ev.TokensArrived(E1, "a-1", 0, 1)):
        transferred = after(TRANSFERRING, arrived)
        assert step(transferred, lost, 1.0) == (transferred, ())


def test_prefill_lost_during_dispatch_is_excluded() -> None:
    notified = after(ADMITTED, ev.LaunchLost("p-1", Break.FAULT, "died"))
    moving, effects = step(notified, ev.WorkerChosen(E1, "a-1", 0, "p-1"), 1.0)
    assert moving.excluded == ("p-1",) and ev.AbortAttempt(E1, "a-1", "p-1") in effects


def test_only_first_tokens_are_recorded() -> None:
    decoding, effects = step(PREFILLING, ev.TokensArrived(E1, "a-1", 0, 2), 1.0)
    assert effects == (ev.Deliver(0, 2), ev.Record())
    assert step(decoding, ev.TokensArrived(E1, "a-1", 2, 1), 1.0)[1] == (ev.Deliver(0, 1),)


@pytest.mark.parametrize("state", EVERY_STATE.values(), ids=EVERY_STATE)
def test_fast_path_equals_step(state: Request) -> None:
    taken = 0
    for epoch in (E1, E2, Epoch(1, 1)):
        for launch in ("a-1", "b-1", ""):
            for start in range(7):
                if start == state.committed and can_skip_step(state, epoch, launch):
                    short = with_committed(state, start + 2)
                    assert (short, (ev.Deliver(0, 2),)) == step(state, ev.TokensArrived(epoch, launch, start, 2), 1.0)
                    taken += 1
    assert bool(taken) == (state.phase is Phase.DECODING), "most frames are to go this way"


@pytest.mark.parametrize(
    ("start", "count", "committed", "effects"),
    [
        (5, 3, 8, (ev.Deliver(0, 3),)),
        (3, 4, 7, (ev.Deliver(2, 2),)),
        (3, 2, 5, (ev.Drop("known", 2),)),
        (0, 5, 5, (ev.Drop("known", 5),)),
        (5, 0, 5, ()),
        (0, 6, 6, (ev.Deliver(5, 1),)),
    ],
)
def test_only_tokens_that_are_not_committed_yet_are_delivered(
    start: int, count: int, committed: int, effects: tuple[ev.RequestEffect, ...]
) -> None:
    moved, emitted = step(DECODING, ev.TokensArrived(E1, "a-1", start, count), 1.0)
    assert (moved.committed, emitted) == (committed, effects)


@pytest.mark.parametrize(
    ("event", "why"),
    [
        (ev.TokensArrived(Epoch(1, 0), "a-1", 5, 1), "of_epoch"),
        (ev.TokensArrived(E2, "a-1", 5, 1), "of_epoch"),
        (ev.TokensArrived(Epoch(0, 1), "a-1", 5, 1), "of_epoch"),
        (ev.TokensArrived(E1, "a-0", 5, 1), "of_launch"),
        (ev.TokensArrived(E1, "", 5, 1), "of_launch"),
    ],
)
def test_a_frame_of_another_epoch_or_launch_is_dropped_and_counted(event: ev.TokensArrived, why: str) -> None:
    assert step(DECODING, event, 1.0) == (DECODING, (ev.Drop(why, 1),))


def test_an_end_at_the_committed_token_completes_once() -> None:
    done, effects = step(DECODING, ev.AttemptFinished(E1, "a-1", "length", 5), 1.0)
    assert done.phase is Phase.COMPLETED
    assert effects == (ev.Finish("length"), ev.Record())
    assert step(done, ev.AttemptFinished(E1, "a-1", "length", 5), 1.0) == (done, ())


@pytest.mark.parametrize("total", [4, 6])
def test_finish_at_wrong_position_migrates(total: int) -> None:
    moved, effects = step(DECODING, ev.AttemptFinished(E1, "a-1", "stop", total), 1.0)
    assert moved.phase is Phase.MIGRATING
    assert effects[0] == ev.Dispatch(E2, 5, ("a-1",), recovering=True)


def test_a_plan_with_nothing_left_completes_without_a_worker() -> None:
    done, effects = step(MIGRATING, ev.NothingLeft(E2, "stop"), 1.0)
    assert done.phase is Phase.COMPLETED
    assert effects == (ev.Finish("stop"), ev.Record())


# moving
@pytest.mark.parametrize("kind", sorted(set(Break) - {Break.ERROR_FRAME} - ev.OWN_BREAKS))
def test_broken_attempt_migrates(kind: Break) -> None:
    moved, effects = step(DECODING, ev.AttemptBroken(E1, "a-1", kind, "why"), 3.0)
    assert (moved.phase, moved.epoch, moved.launch, moved.migrations) == (Phase.MIGRATING, E2, "", 1)
    assert effects[0] == ev.Dispatch(E2, 5, ("a-1",), recovering=True)
    assert effects[1] == ev.AbortAttempt(E1, "a-1")
    assert moved.searching_since == 3.0


def test_a_lost_launch_moves_its_streams_and_no_others() -> None:
    assert step(DECODING, ev.LaunchLost("b-1", Break.FAULT, "other"), 1.0) == (DECODING, ())
    assert MIGRATING.phase is Phase.MIGRATING


def test_token_gap_migrates() -> None:
    moved, effects = step(DECODING, ev.TokensArrived(E1, "a-1", 6, 1), 1.0)
    assert moved.committed == 5
    assert effects[0] == ev.Dispatch(E2, 5, ("a-1",), recovering=True)
    assert not any(isinstance(e, ev.Deliver) for e in effects)


def test_invalid_request_fails_without_migration() -> None:
    failed, effects = step(PREFILLING, ev.AttemptBroken(E1, "a-1", Break.ERROR_FRAME, "too long"), 1.0)
    assert failed.phase is Phase.FAILED
    assert ev.Fail(ErrorType.INVALID_REQUEST, "too long") in effects


def test_unreplayable_stream_migrates_only_before_output() -> None:
    early = replace(PREFILLING, replayable=False)
    assert after(early, ev.LaunchLost("a-1", Break.FAULT, "x")).phase is Phase.MIGRATING
    failed, effects = step(replace(DECODING, replayable=False), ev.LaunchLost("a-1", Break.FAULT, "x"), 1.0)
    assert failed.phase is Phase.FAILED
    assert effects[0] == ev.AbortAttempt(E1, "a-1")
    assert isinstance(effects[1], ev.Fail) and effects[1].error is ErrorType.NOT_RECOVERABLE


@pytest.mark.parametrize("limit", [0, 1, 3])
def test_migration_limit(limit: int) -> None:
    state = replace(PREFILLING, migration_limit=limit)
    for n in range(limit):
        state = after(state, ev.LaunchLost(state.launch, Break.FAULT, "x"))
        assert state.phase is Phase.MIGRATING
        state = after(state, ev.WorkerChosen(state.epoch, f"b-{n}", 0))
    failed, effects = step(state, ev.LaunchLost(state.launch, Break.FAULT, "x"), 0.0)
    assert failed.phase is Phase.FAILED and failed.migrations == limit
    assert isinstance(effects[1], ev.Fail) and effects[1].error is ErrorType.UNAVAILABLE


def test_token_clears_exclusions() -> None:
    moved = after(MIGRATING, ev.WorkerChosen(E2, "b-1", 5), ev.TokensArrived(E2, "b-1", 5, 1))
    assert moved.excluded == ()
    again, effects = step(moved, ev.LaunchLost("b-1", Break.FAULT, "x"), 0.0)
    assert effects[0] == ev.Dispatch(E3, 6, ("b-1",), recovering=True)
    assert again.excluded == ("b-1",)


def test_exclusions_accumulate_without_tokens() -> None:
    moved = after(MIGRATING, ev.WorkerChosen(E2, "b-1", 5))
    _, effects = step(moved, ev.LaunchLost("b-1", Break.FAULT, "x"), 0.0)
    assert effects[0] == ev.Dispatch(E3, 5, ("a-1", "b-1"), recovering=True)


def test_failing_replacement_backs_off() -> None:
    moved, effects = step(
        after(MIGRATING, ev.WorkerChosen(E2, "b-1", 5)), ev.AttemptBroken(E2, "b-1", Break.REFUSED, "x"), 7.0
    )
    assert isinstance(effects[0], ev.SetTimer) and 0.0 < effects[0].delay < 0.1
    assert moved.searching_since == MIGRATING.searching_since, "its patience goes on"
    _, effects = step(moved, ev.TimerFired("retry", E3), 0.0)
    assert effects == (ev.Dispatch(E3, 5, ("a-1", "b-1"), recovering=True),)


def test_rejections_time_out_without_spending_migrations() -> None:
    state = replace(MIGRATING, migration_limit=1, searching_since=0.0)
    for n in range(6):
        state = after(state, ev.WorkerChosen(state.epoch, f"b-{n}", 5))
        state = after(state, ev.AttemptBroken(state.epoch, f"b-{n}", Break.OVERLOADED, "full"), now=4.0 * n)
        assert (state.phase, state.migrations) == (Phase.MIGRATING, 1)
        state = after(state, ev.TimerFired("retry", state.epoch), now=4.0 * n)
    state = after(state, ev.WorkerChosen(state.epoch, "b-6", 5))
    failed, effects = step(state, ev.AttemptBroken(state.epoch, "b-6", Break.OVERLOADED, "full"), 31.0)
    assert failed.phase is Phase.FAILED
    assert isinstance(effects[1], ev.Fail) and effects[1].error is ErrorType.OVERLOADED


def test_rejection_is_dispatched_as_retry() -> None:
    _, effects = step(PREFILLING, ev.AttemptBroken(E1, "a-1", Break.OVERLOADED, "full"), 1.0)
    assert effects[0] == ev.Dispatch(E2, 0, ("a-1",), recovering=True, retry=True)


def test_worker_lost_during_dispatch_is_excluded() -> None:
    notified = after(MIGRATING, ev.LaunchLost("b-1", Break.FAULT, "died"))
    moved, effects = step(notified, ev.WorkerChosen(E2, "b-1", 5), 2.0)
    assert (moved.phase, moved.epoch) == (Phase.MIGRATING, E3)
    assert effects[:2] == (ev.Dispatch(E3, 5, ("a-1", "b-1"), recovering=True), ev.AbortAttempt(E2, "b-1"))


# searching
def test_new_request_without_worker_fails() -> None:
    failed, effects = step(ADMITTED, ev.NoWorker(E1, ErrorType.OVERLOADED, "full"), 1.0)
    assert failed.phase is Phase.FAILED
    assert effects[0] == ev.Fail(ErrorType.OVERLOADED, "full")


def test_shed_request_fails_when_all_are_full() -> None:
    shed = after(PREFILLING, ev.AttemptBroken(E1, "a-1", Break.OVERLOADED, "queue full"))
    assert shed.phase is Phase.MIGRATING
    failed, effects = step(shed, ev.NoWorker(E2, ErrorType.UNAVAILABLE, "none"), 1.0)
    assert failed.phase is Phase.FAILED
    assert ev.Fail(ErrorType.OVERLOADED, "every ready group is full") in effects
    moved = after(shed, ev.WorkerChosen(E2, "b-1", 0), ev.AttemptBroken(E2, "b-1", Break.EOF, "gone"))
    assert after(moved, ev.NoWorker(E3, ErrorType.UNAVAILABLE, "none")).phase is Phase.MIGRATING


def test_stream_with_output_waits_for_room() -> None:
    with_output = after(DECODING, ev.AttemptBroken(E1, "a-1", Break.OVERLOADED, "queue full"))
    assert after(with_output, ev.NoWorker(E2, ErrorType.OVERLOADED, "full")).phase is Phase.MIGRATING


def test_search_backs_off_with_jitter() -> None:
    state = MIGRATING
    delays = []
    for _ in range(8):
        state, effects = step(state, ev.NoWorker(E2, ErrorType.UNAVAILABLE, "none"), 1.0)
        assert isinstance(effects[0], ev.SetTimer) and effects[0].name == "retry"
        delays.append(effects[0].delay)
        state = after(state, ev.TimerFired("retry", E2), now=1.0)
    assert delays == sorted(delays) and delays[0] < 0.1 and MAX_RETRY_SECONDS / 2 <= delays[-1] <= MAX_RETRY_SECONDS
    other = replace(MIGRATING, id="another")
    _, effects = step(other, ev.NoWorker(E2, ErrorType.UNAVAILABLE, "none"), 1.0)
    assert isinstance(effects[0], ev.SetTimer) and effects[0].delay != delays[0], "they do not come back together"


def test_search_times_out() -> None:
    state = replace(MIGRATING, searching_since=10.0, patience=30.0)
    assert after(state, ev.NoWorker(E2, ErrorType.UNAVAILABLE, "none"), now=39.9).phase is Phase.MIGRATING
    failed, effects = step(state, ev.NoWorker(E2, ErrorType.UNAVAILABLE, "none"), 40.0)
    assert failed.phase is Phase.FAILED
    assert isinstance(effects[0], ev.Fail) and effects[0].error is ErrorType.UNAVAILABLE


def test_duplicate_no_worker_retries_once() -> None:
    assert step(WAITING, ev.NoWorker(E2, ErrorType.UNAVAILABLE, "none"), 1.0) == (WAITING, ())
    retried, effects = step(WAITING, ev.TimerFired("retry", E2), 1.0)
    assert len(effects) == 1 and isinstance(effects[0], ev.Dispatch)
    assert step(retried, ev.TimerFired("retry", E2), 1.0) == (retried, ())


@pytest.mark.parametrize(
    ("retries", "waited", "exclude"),
    [
        (1, 0.1, ("a-1", "b-1")),
        (2, 0.2, ("b-1",)),
        (9, EXCLUSION_SECONDS - 0.1, ("b-1",)),
        (9, EXCLUSION_SECONDS, ()),
    ],
)
def test_exclusions_expire(retries: int, waited: float, exclude: tuple[str, ...]) -> None:
    state = replace(WAITING, excluded=("a-1", "b-1"), retries=retries, searching_since=20.0)
    moved, effects = step(state, ev.TimerFired("retry", E2), 20.0 + waited)
    assert effects == (ev.Dispatch(E2, 5, exclude, recovering=True),)
    assert moved.excluded == exclude


def test_a_retry_of_an_earlier_attempt_does_nothing() -> None:
    assert step(WAITING, ev.TimerFired("retry", E1), 1.0) == (WAITING, ())


@pytest.mark.parametrize("state", [CANCELLING, COMPLETED, CANCELLED, FAILED, TAKEN, WAITING, DECODING], ids=str)
def test_unwanted_attempt_is_aborted(state: Request) -> None:
    epoch = Epoch(1, 9)
    assert step(state, ev.WorkerChosen(epoch, "b-1", 5), 1.0) == (state, (ev.AbortAttempt(epoch, "b-1"),))


def test_duplicate_worker_chosen_is_ignored() -> None:
    assert step(PREFILLING, ev.WorkerChosen(E1, "a-1", 0), 1.0) == (PREFILLING, ())


# terms and deadlines
@pytest.mark.parametrize("state", [ADMITTED, DECODING, MIGRATING, WAITING, CANCELLING], ids=lambda s: s.phase)
def test_a_higher_term_silences_the_old_owner(state: Request) -> None:
    taken, effects = step(state, ev.TermSeen(2), 1.0)
    assert (taken.phase, taken.owned, taken.epoch) == (Phase.FAILED, False, Epoch(2, 0))
    assert ev.Silence() in effects
    assert (ev.AbortAttempt(state.epoch, state.launch, state.prefill) in effects) == bool(state.launch)
    assert not any(isinstance(e, ev.Fail | ev.Finish | ev.Record) for e in effects), "the record is another's now"


@pytest.mark.parametrize("term", [0, 1])
def test_our_own_or_a_lower_term_changes_nothing(term: int) -> None:
    assert step(DECODING, ev.TermSeen(term), 1.0) == (DECODING, ())


@pytest.mark.parametrize("state", [ADMITTED, PREFILLING, DECODING, MIGRATING, WAITING], ids=lambda s: s.phase)
def test_nothing_outlives_the_deadline(state: Request) -> None:
    failed, effects = step(state, ev.TimerFired("deadline", E1), 600.0)
    assert failed.phase is Phase.FAILED
    assert any(isinstance(e, ev.Fail) and e.error is ErrorType.DEADLINE for e in effects)
    assert (ev.AbortAttempt(state.epoch, state.launch, state.prefill) in effects) == bool(state.launch)


def test_planned_move_spends_no_migration() -> None:
    moving, effects = step(replace(DECODING, migration_limit=0), ev.MigrateRequested("amy", "b"), 1.0)
    assert (moving.phase, moving.epoch, moving.migrations, moving.excluded) == (Phase.MIGRATING, E2, 0, ())
    assert effects[:2] == (
        ev.Dispatch(E2, 5, ("a-1",), recovering=True, to="b"),
        ev.AbortAttempt(E1, "a-1"),
    )
    waiting = after(moving, ev.NoWorker(E2, ErrorType.UNAVAILABLE, "gone"), now=1.0)
    _, again = step(waiting, ev.TimerFired("retry", E2), 1.1)
    assert again == (ev.Dispatch(E2, 5, (), recovering=True),), "the old worker is as good as any other then"


def test_unreplayable_stream_refuses_planned_move() -> None:
    unreplayable = replace(DECODING, replayable=False)
    assert step(unreplayable, ev.MigrateRequested("amy"), 1.0) == (unreplayable, ())
    without_output = replace(PREFILLING, replayable=False)
    assert after(without_output, ev.MigrateRequested("amy")).phase is Phase.MIGRATING, "nothing was said yet"


def test_planned_move_drops_old_frames_and_yields_to_cancel() -> None:
    moving = after(DECODING, ev.MigrateRequested("amy"))
    same, effects = step(moving, ev.TokensArrived(E1, "a-1", 5, 2), 1.0)
    assert same.committed == 5 and [type(e) for e in effects] == [ev.Drop]
    assert after(moving, ev.CancelRequested("client")).phase is Phase.CANCELLING


def test_takeover_resumes_at_committed_token() -> None:
    epoch = Epoch(2, 1)
    taken_over = replace(NEW, epoch=Epoch(2, 0), committed=40, readers=0)
    state, effects = step(taken_over, ev.TakenOver(), 1.0)
    assert ev.Dispatch(epoch, 40, (), recovering=True) in effects
    waiting = after(state, ev.NoWorker(epoch, ErrorType.UNAVAILABLE, "none"), now=2.0)
    assert waiting.phase is Phase.MIGRATING and waiting.waiting
    decoding = after(state, ev.WorkerChosen(epoch, "b-1", 40), ev.TokensArrived(epoch, "b-1", 40, 2))
    assert (decoding.phase, decoding.committed, decoding.migrations) == (Phase.DECODING, 42, 0)
    assert step(decoding, ev.TakenOver(), 3.0) == (decoding, ())


def test_unseen_output_is_discarded_only_where_it_cannot_be_continued() -> None:
    lost = ev.LaunchLost("a-1", Break.FAULT, "x")
    unseen = replace(DECODING, restartable=True)
    assert step(unseen, lost, 1.0)[1][0] == ev.Dispatch(E2, 5, ("a-1",), recovering=True)
    unreplayable = replace(unseen, replayable=False)
    again, effects = step(unreplayable, lost, 1.0)
    assert effects[:2] == (ev.Rewind(), ev.Dispatch(E2, 0, ("a-1",), recovering=True))
    assert (again.committed, again.migrations) == (0, 1)
    assert step(after(unreplayable, ev.OutputSeen()), lost, 1.0)[1][1].error is ErrorType.NOT_RECOVERABLE
    failed, effects = step(replace(unreplayable, migration_limit=0), lost, 1.0)
    assert (failed.phase, failed.committed) == (Phase.FAILED, 5) and ev.Rewind() not in effects


def test_a_restart_is_not_taken_for_a_lack_of_progress() -> None:
    unreplayable = replace(DECODING, replayable=False, restartable=True, no_progress=60.0, checked=3)
    again = after(unreplayable, ev.LaunchLost("a-1", Break.FAULT, "x"), ev.TimerFired("deadline", E1))
    assert again.phase is Phase.MIGRATING and after(again, ev.TimerFired("deadline", E1)).phase is Phase.FAILED


@pytest.mark.parametrize(("searched", "phase"), [(1.0, Phase.MIGRATING), (31.0, Phase.FAILED)])
def test_a_preparation_neither_uses_up_nor_renews_the_search(searched: float, phase: Phase) -> None:
    since = MIGRATING.searching_since + searched
    state, _ = step(MIGRATING, ev.PreparationEnded(E2, since), since + 100.0)
    state, _ = step(state, ev.NoWorker(E2, ErrorType.UNAVAILABLE, "none"), since + 100.0)
    assert state.phase is phase
