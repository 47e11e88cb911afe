"""How the request state machine handles cancels, and clients that disconnect."""

from dataclasses import replace

import pytest

from infctl.domain.request import events as ev
from infctl.domain.request.events import Break, ErrorType
from infctl.domain.request.machine import (
    ABORT_WAIT_SECONDS,
    Phase,
    Request,
    step,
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


# cancelling
@pytest.mark.parametrize(
    "state", [ADMITTED, PREFILLING, TRANSFERRING, DECODING, MIGRATING, WAITING], ids=lambda s: s.phase
)
def test_a_cancel_ends_every_running_state_and_raises_the_attempt(state: Request) -> None:
    cancelling, effects = step(state, ev.CancelRequested("operator"), 1.0)
    assert cancelling.phase is Phase.CANCELLING
    assert cancelling.epoch.attempt == state.epoch.attempt + 1
    assert (ev.AbortAttempt(state.epoch, state.launch, state.prefill) in effects) == bool(state.launch)
    assert ev.Fail(ErrorType.CANCELLED, "cancelled by operator") in effects
    assert ev.SetTimer("abort", cancelling.epoch, ABORT_WAIT_SECONDS) in effects


def test_a_cancel_beats_a_migration_in_flight() -> None:
    cancelling = after(MIGRATING, ev.CancelRequested("client"))
    moved, effects = step(cancelling, ev.WorkerChosen(E2, "b-1", 5), 1.0)
    assert moved.phase is Phase.CANCELLING
    assert effects == (ev.AbortAttempt(E2, "b-1"),)
    assert step(moved, ev.TokensArrived(E2, "b-1", 5, 1), 1.0)[1] == (ev.Drop("of_epoch", 1),)


def test_second_cancel_is_ignored() -> None:
    assert step(CANCELLING, ev.CancelRequested("operator"), 1.0) == (CANCELLING, ())


@pytest.mark.parametrize(
    "event",
    [ev.AbortSettled(E2), ev.TimerFired("abort", E2), ev.TimerFired("deadline", E1)],
    ids=lambda e: type(e).__name__,
)
def test_a_cancelled_request_ends_cancelled_whatever_comes_first(event: ev.RequestEvent) -> None:
    ended, effects = step(CANCELLING, event, 1e6)
    assert ended.phase is Phase.CANCELLED
    assert effects == (ev.Record(),), "the client was told already"


@pytest.mark.parametrize("event", [ev.AbortSettled(E1), ev.TimerFired("abort", E1)], ids=lambda e: type(e).__name__)
def test_stale_abort_events_are_ignored(event: ev.RequestEvent) -> None:
    assert step(CANCELLING, event, 1.0) == (CANCELLING, ())


def test_a_cancel_before_the_start_is_not_undone_by_the_start() -> None:
    cancelling = after(NEW, ev.CancelRequested("client"))
    assert step(cancelling, ev.Started(), 1.0) == (cancelling, ())


# readers
def test_disconnect_without_grace_cancels() -> None:
    state = replace(DECODING, grace=0.0, readers=2)
    state = after(state, ev.ReaderLeft())
    assert state.phase is Phase.DECODING
    assert after(state, ev.ReaderLeft()).phase is Phase.CANCELLING


def test_detached_stream_is_cancelled_after_grace() -> None:
    detached, effects = step(DECODING, ev.ReaderLeft(), 10.0)
    assert detached.detached and detached.phase is Phase.DECODING
    assert effects == (ev.SetTimer("grace", E1, 15.0), ev.Record())
    assert step(detached, ev.TokensArrived(E1, "a-1", 5, 1), 11.0)[1] == (ev.Deliver(0, 1),)
    assert after(detached, ev.TimerFired("grace", E1), now=25.0).phase is Phase.CANCELLING


def test_the_grace_survives_a_migration() -> None:
    detached = after(DECODING, ev.ReaderLeft(), now=10.0)
    moved = after(detached, ev.LaunchLost("a-1", Break.FAULT, "x"), now=11.0)
    assert moved.detached
    assert after(moved, ev.TimerFired("grace", E1), now=25.0).phase is Phase.CANCELLING


def test_reconnect_within_grace_keeps_stream() -> None:
    detached = after(DECODING, ev.ReaderLeft(), now=10.0)
    joined, effects = step(detached, ev.ReaderJoined(), 12.0)
    assert not joined.detached and effects == (ev.Record(),)
    assert step(joined, ev.TimerFired("grace", E1), 25.0) == (joined, ())


def test_stale_grace_timer_is_rescheduled() -> None:
    first = after(DECODING, ev.ReaderLeft(), now=10.0)
    second = after(after(first, ev.ReaderJoined(), now=20.0), ev.ReaderLeft(), now=24.0)
    state, effects = step(second, ev.TimerFired("grace", E1), 25.0)
    assert state == second
    assert effects == (ev.SetTimer("grace", E1, 14.0),)
    assert after(state, ev.TimerFired("grace", E1), now=39.0).phase is Phase.CANCELLING


def test_duplicate_reader_left_is_ignored() -> None:
    detached = after(DECODING, ev.ReaderLeft(), now=10.0)
    assert step(detached, ev.ReaderLeft(), 20.0) == (detached, ())


def test_a_reader_that_joins_an_attached_stream_is_only_counted() -> None:
    joined, effects = step(DECODING, ev.ReaderJoined(), 1.0)
    assert (joined.readers, effects) == (2, ())
