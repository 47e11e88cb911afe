"""The admission queue serves higher priorities first, respects its limits and loses no request."""

from __future__ import annotations

from dataclasses import replace

import hypothesis.strategies as st
import pytest
from hypothesis import given

from infctl.domain.model import Endpoint
from infctl.domain.routing.admission import (
    RANK,
    AdmissionLimits,
    Priority,
    Saturation,
    Waiter,
    WaitQueue,
    free,
    lasted,
    may_wait,
)

BOUNDS = AdmissionLimits(queued=12, queued_tokens=60, group_queued=6, group_queued_tokens=30, wait=5.0)
COMERS = st.builds(Waiter, st.sampled_from(Priority), st.integers(1, 3), st.integers(0, 20))


def endpoint(running: int, queued: int = 0, launch: str = "a-1") -> Endpoint:
    return Endpoint("a", "p", 1, launch, "http://x", "m", "r", "d", 4096, 100, running, queued)


@given(st.lists(st.tuples(COMERS, st.booleans(), st.integers(0, 30)), max_size=60), st.integers(1, 3))
def test_the_line_keeps_its_order_and_its_bounds(steps: list[tuple[Waiter, bool, int]], groups: int) -> None:
    line, inside = WaitQueue(), list[Waiter]()
    for waiter, somebody_goes, who in steps:
        busy = Saturation(line.queued, line.tokens, groups, running=8, life=0.0)
        if may_wait(line, waiter, busy, BOUNDS) is None:
            assert line.ahead(waiter.priority) == sum(
                w.count for w in inside if RANK[w.priority] <= RANK[waiter.priority]
            )
            line.join(waiter)
            inside.append(waiter)
        if somebody_goes and inside:
            gone = inside.pop(who % len(inside))
            assert line.leave(gone) and not line.leave(gone)
        assert line.queued == len(inside) <= min(BOUNDS.queued, groups * BOUNDS.group_queued)
        assert line.tokens == sum(w.tokens for w in inside) <= min(60, groups * 30)
        assert line.head() is min(inside, key=lambda w: RANK[w.priority], default=None)


def test_a_turn_that_comes_too_late_is_refused_at_once_with_the_time_to_come_back() -> None:
    line = WaitQueue()
    for _ in range(4):
        line.join(Waiter(Priority.STANDARD, 1, 1))
    busy = Saturation(4, 4, groups=1, running=2, life=8.0)
    refused = may_wait(line, Waiter(Priority.STANDARD, 1, 1), busy, BOUNDS)
    assert refused is not None and refused.after == 15, "five turns of 4 s, less the 5 s that may be waited"
    assert may_wait(line, Waiter(Priority.INTERACTIVE, 1, 1), busy, BOUNDS) is None, "it goes before all of them"
    assert may_wait(line, Waiter(Priority.STANDARD, 1, 1), replace(busy, life=0.0), BOUNDS) is None, "not known yet"


@pytest.mark.parametrize(
    ("priority", "load", "room"),
    [
        (Priority.INTERACTIVE, 0, 95),
        (Priority.STANDARD, 0, 90),
        (Priority.BATCH, 90, 0),
        (Priority.INTERACTIVE, 90, 5),
        (Priority.INTERACTIVE, 100, 0),
    ],
)
def test_room_is_kept_for_recovery_and_for_interactive_requests(priority: Priority, load: int, room: int) -> None:
    assert free([endpoint(80, 20)], {"a-1": load}, priority, BOUNDS) == room


def test_of_a_small_group_nothing_is_kept_and_an_overfull_one_takes_nothing_from_another() -> None:
    assert free([endpoint(8, 4)], {}, Priority.BATCH, BOUNDS) == 12
    assert free([endpoint(8, 4), endpoint(8, 4, "b-1")], {"a-1": 40}, Priority.BATCH, BOUNDS) == 12


def test_a_burst_is_not_longer_than_the_queue_of_the_engine_that_begins_it() -> None:
    group = endpoint(80, 16)
    assert free([group], {}, Priority.INTERACTIVE, BOUNDS) == 92, "nobody is silent: one request may have many answers"
    assert free([group], {"a-1": 16}, Priority.INTERACTIVE, BOUNDS, {"a-1": 16}) == 0
    assert free([group], {"a-1": 16}, Priority.INTERACTIVE, BOUNDS, {"a-1": 6}) == 10
    assert free([group], {"a-1": 90}, Priority.INTERACTIVE, BOUNDS, {"a-1": 6}) == 2
    assert free([endpoint(80, 0)], {"a-1": 1}, Priority.INTERACTIVE, BOUNDS, {"a-1": 1}) == 0


def test_who_waits_only_for_first_tokens_of_others_is_not_sent_away_for_their_length() -> None:
    busy = Saturation(4, 4, groups=1, running=20, life=600.0, room=30)
    assert may_wait(WaitQueue(), Waiter(Priority.STANDARD, 1, 1), busy, BOUNDS) is None
    assert may_wait(WaitQueue(), Waiter(Priority.STANDARD, 1, 1), replace(busy, room=0), BOUNDS) is not None


def test_the_mean_life_begins_with_the_first_and_moves_slowly() -> None:
    assert lasted(0.0, 8.0) == 8.0
    assert lasted(8.0, 18.0) == 9.0
