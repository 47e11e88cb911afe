"""The admission queue serves higher priorities first, respects its limits and loses no request."""

from collections import Counter
from dataclasses import replace

import hypothesis.strategies as st
import pytest
from hypothesis import given

from infctl.domain.model import Endpoint
from infctl.domain.routing.queues.admission import (
    AdmissionLimits,
    Priority,
    Saturation,
    count_free,
    may_wait,
)
from infctl.domain.routing.queues.fair_queue import FairQueue, Waiter
from infctl.domain.routing.queues.shedding import Excess, choose_to_shed
from infctl.domain.routing.queues.slots import Demand, MeanStream, count_slots, share_slots
from infctl.domain.routing.tenant import Tenant

BOUNDS = AdmissionLimits(queued=12, queued_tokens=60, group_queued=6, group_queued_tokens=30, wait=5.0)
WAITERS = st.builds(Waiter, st.integers(0, 2).map(Tenant), st.integers(1, 3), st.integers(0, 20))


def endpoint(running: int, queued: int = 0, launch: str = "a-1") -> Endpoint:
    return Endpoint("a", "p", 1, launch, "http://x", "m", "r", "d", 4096, 100, running, queued)


@given(st.lists(st.tuples(WAITERS, st.booleans(), st.integers(0, 30)), max_size=60), st.integers(1, 3))
def test_queue_keeps_order_and_bounds(steps: list[tuple[Waiter, bool, int]], groups: int) -> None:
    queue = FairQueue()
    waiting = list[Waiter]()
    for waiter, one_leaves, index in steps:
        busy = Saturation(queue.queued, queue.tokens, groups, running=8, life=0.0)
        if may_wait(queue, waiter, busy, BOUNDS) is None:
            assert queue.ahead(waiter.tenant) == sum(
                w.count for w in waiting if w.tenant.priority <= waiter.tenant.priority
            )
            queue.join(waiter)
            waiting.append(waiter)
        if one_leaves and waiting:
            gone = waiting.pop(index % len(waiting))
            assert queue.leave(gone) and not queue.leave(gone)
        assert queue.queued == len(waiting) <= min(BOUNDS.queued, groups * BOUNDS.group_queued)
        assert queue.tokens == sum(w.tokens for w in waiting) <= min(60, groups * 30)
        assert queue.head() is min(waiting, key=lambda w: w.tenant.priority, default=None)


def test_long_wait_is_rejected_with_retry_after() -> None:
    queue = FairQueue()
    for _ in range(4):
        queue.join(Waiter(Tenant(1), 1, 1))
    busy = Saturation(4, 4, groups=1, running=2, life=8.0)
    refused = may_wait(queue, Waiter(Tenant(1), 1, 1), busy, BOUNDS)
    assert refused is not None and refused.after == 15, "five turns of 4 s, less the 5 s that may be waited"
    assert may_wait(queue, Waiter(Tenant(0), 1, 1), busy, BOUNDS) is None, "it goes before all of them"
    assert may_wait(queue, Waiter(Tenant(1), 1, 1), replace(busy, life=0.0), BOUNDS) is None, "not known yet"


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
    assert count_free([endpoint(80, 20)], {"a-1": load}, priority, BOUNDS) == room


def test_small_and_overfull_groups() -> None:
    assert count_free([endpoint(8, 4)], {}, Priority.BATCH, BOUNDS) == 12
    assert count_free([endpoint(8, 4), endpoint(8, 4, "b-1")], {"a-1": 40}, Priority.BATCH, BOUNDS) == 12


@given(st.lists(st.tuples(st.integers(1, 4), st.integers(1, 50)), min_size=2, max_size=5))
def test_waiting_keys_get_tokens_by_weight(keys):
    queue = FairQueue()
    tenants = [Tenant(1, str(number), weight) for number, (weight, _) in enumerate(keys)]
    for tenant, (_, cost) in zip(tenants * 2, keys * 2, strict=True):
        queue.join(Waiter(tenant, cost=cost))
    served = Counter()
    for _ in range(300):
        waiter = queue.head()
        queue.serve(waiter, waiter.cost)
        queue.join(replace(waiter))
        served[waiter.tenant] += waiter.cost / waiter.tenant.weight
    shares = [served[tenant] for tenant in tenants]
    assert max(shares) - min(shares) <= max(cost for _, cost in keys) + 1e-6


def test_idle_time_earns_no_credit():
    queue = FairQueue()
    order = ""
    for name, served in (("a", 50), ("b", 6)):
        for _ in range(100):
            queue.join(Waiter(Tenant(1, name)))
        for _ in range(served):
            order += queue.head().tenant.name
            queue.serve(queue.head(), 10)
    assert order[50:] == "bababa"
    assert queue.ahead(Tenant(1, "c")) <= 1


@pytest.mark.parametrize(
    ("slots", "mean", "limit"),
    [(4, MeanStream(), 4), (4, MeanStream(0.3, 16), 5), (256, MeanStream(8, 340), 257), (64, MeanStream(0.1, 1), 128)],
)
def test_the_margin_grows_as_streams_get_shorter(slots, mean, limit):
    assert count_slots(endpoint(slots, 1024), mean) == limit
    assert count_slots(endpoint(slots, 0), mean) == slots


@pytest.mark.parametrize(
    ("peers", "share"),
    [
        ([], 12),
        ([Demand(2, 99)], 12),
        ([Demand(1, 99)], 6),
        ([Demand(1, 99, weight=3)], 3),
        ([Demand(1, 99), Demand(1, 2)], 5),
        ([Demand(0, 8), Demand(1, 99)], 2),
        ([Demand(0, 99)], 1),
    ],
)
def test_gateways_share_slots_by_class_and_weight(peers, share):
    assert share_slots(12, 1, [Demand(1, 99)], peers) == share


@given(st.lists(WAITERS, max_size=10), WAITERS, st.integers(-2, 8), st.integers(-10, 40))
def test_shedding_frees_just_enough_or_nothing(waiting, newcomer, streams, tokens):
    def is_enough(waiters):
        return sum(waiter.count for waiter in waiters) >= streams and sum(waiter.tokens for waiter in waiters) >= tokens

    queue = FairQueue()
    for waiter in waiting:
        queue.join(waiter)
    lower = {waiter for waiter in waiting if waiter.tenant.priority > newcomer.tenant.priority}
    shed = choose_to_shed(newcomer, Excess(streams=streams, tokens=tokens), queue)
    assert (shed is not None) == is_enough(lower)
    if shed is not None:
        assert set(shed) <= lower and is_enough(shed)
        assert not any(is_enough(set(shed) - {waiter}) for waiter in shed)


@given(st.lists(WAITERS, max_size=10), WAITERS)
def test_a_request_that_has_started_is_never_shed(waiting, newcomer):
    queue = FairQueue()
    for waiter in waiting:
        queue.join(waiter)
    assert choose_to_shed(newcomer, Excess(streams=1), queue, unstarted_request=lambda _: ()) is None


def test_a_small_request_stays_if_a_large_one_has_to_go_anyway():
    queue = FairQueue()
    large, small = (Waiter(Tenant(2), count, 1, 1, at) for at, count in enumerate((4, 1)))
    queue.join(large)
    queue.join(small)
    newcomer = Waiter(Tenant(0), 3, 1, 1, 2)
    assert choose_to_shed(newcomer, Excess(streams=3), queue) == [large]


def test_the_other_choices_of_a_started_request_are_not_passed_over():
    queue = FairQueue()
    late, first, second, later = waiters = [Waiter(Tenant(0), arrived_at=moment) for moment in (1.0, 2.0, 2.0, 3.0)]
    for waiter in waiters:
        queue.join(waiter)
    order = []
    for until in (1.5, 2.5, 2.5, 2.5):
        order.append(queue.pass_over(queue.head(), until))
        queue.serve(order[-1], 1)
    assert order == [first, second, later, late]
