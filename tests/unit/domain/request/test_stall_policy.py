"""What becomes of a request on a stalled worker, with the default stall time and hang deadline."""

from dataclasses import replace

import pytest

from infctl.domain.request.stall_policy import Action, Affected, Stall, decide

SHORT = Affected(tokens=0, age=0.0, prefill=0.1)
LONG = replace(SHORT, prefill=5.0)
PENALISED = replace(SHORT, compiles=True)
RUNNING = replace(SHORT, tokens=127)
LIKELY_CAUSE = [(Action.HOLD, 2), (Action.SUSPECT, 30), (Action.FAIL, 298)]


def list_actions(request, sent_after=0.0, *, answers=True, **stall):
    """Return the actions other than staying, each with the second of the stall at which it first comes."""
    actions = {}
    for second in range(2, 301):
        now = Stall(second, 2.0, 300.0, unreachable=0.0 if answers else second, **stall)
        actions.setdefault(decide(now, replace(request, age=second - sent_after)), second)
    return [(action, second) for action, second in actions.items() if action is not Action.STAY]


def first_action(request, sent_after=0.0, **stall):
    return next(iter(list_actions(request, sent_after, **stall)), None)


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        (RUNNING, [(Action.MOVE, 2)]),
        (replace(RUNNING, movable=False), []),
        (replace(RUNNING, is_repeat=True), LIKELY_CAUSE),
        (SHORT, LIKELY_CAUSE),
        (LONG, LIKELY_CAUSE),
        (PENALISED, LIKELY_CAUSE),
        (replace(SHORT, tokens=1), LIKELY_CAUSE),
        (replace(SHORT, tokens=2), [(Action.MOVE, 2)]),
        (replace(PENALISED, tokens=2), LIKELY_CAUSE),
    ],
)
def test_a_request_that_was_there_when_the_stall_began(request_, expected):
    assert list_actions(request_) == expected


def test_a_request_sent_after_the_stall_began_is_no_suspect():
    assert first_action(SHORT, sent_after=1.0) == (Action.MOVE, 2)
    assert list_actions(LONG, sent_after=1.0) == LIKELY_CAUSE, "it may be what the scheduler took next"
    assert first_action(LONG, sent_after=2.5)[0] is Action.MOVE


def test_an_engine_that_does_not_answer_is_left_soon_and_only_once():
    assert first_action(SHORT, answers=False) == (Action.MOVE_ONCE, 2)
    assert list_actions(LONG, answers=False)[:2] == [(Action.HOLD, 2), (Action.MOVE_ONCE, 8)]
    assert first_action(replace(SHORT, is_repeat=True), answers=False) == (Action.FAIL, 298)
    assert first_action(replace(RUNNING, is_repeat=True), answers=False) == (Action.MOVE, 2)


def test_an_unfit_worker_is_left_at_once():
    assert first_action(LONG, unfit=True) == (Action.MOVE, 2)


def test_long_context_waits_for_shorter_prefill():
    assert first_action(RUNNING, step=8.0) == (Action.MOVE, 2)
    assert first_action(replace(RUNNING, prefill=30.0), step=8.0) == (Action.MOVE, 8)
    assert first_action(replace(RUNNING, prefill=30.0)) == (Action.MOVE, 2)
