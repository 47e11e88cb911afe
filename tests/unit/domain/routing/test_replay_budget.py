"""The replay budget: how much recovery runs at once, and when a replay cannot meet its deadline."""

from infctl.domain.model import Endpoint
from infctl.domain.routing.queues.admission import Priority
from infctl.domain.routing.queues.replay_budget import BestRate, fits, in_time, update_rate, urgency
from infctl.domain.routing.selection import Requirements, pick


def test_single_replay_always_fits() -> None:
    assert fits(10**9, 0, 1000)
    assert fits(10**9, 10**9, 0), "the pool has no budget"
    assert fits(100, 900, 1000) and not fits(101, 900, 1000)


def test_urgency_orders_by_priority_then_tokens_left() -> None:
    replays = [(Priority.BATCH, 1), (Priority.STANDARD, 900), (Priority.INTERACTIVE, 500), (Priority.STANDARD, 2)]
    assert [c[1] for c in sorted(replays, key=lambda c: urgency(*c))] == [500, 2, 900, 1]


def test_deadline_check_assumes_twice_the_best_rate() -> None:
    assert in_time(10**9, 0.0, 1.0), "nobody knows how fast"
    rate = update_rate(0.0, 8000, 1.0)
    assert update_rate(rate, 100, 10.0) == rate, "a short prompt says nothing"
    assert rate * 0.97 < update_rate(rate, 8000, 60.0) < rate, "it waited, and fades slowly"
    assert in_time(16_000, rate, 1.0) and not in_time(16_001, rate, 1.0)


def test_avoided_node_is_last_resort() -> None:
    def on(group: str, node: str) -> Endpoint:
        return Endpoint(group, "p", 1, f"{group}-1", "", "m", "r", "d", 99, 99, 8, 0, node=node)

    near = on("a", "n1")
    far = on("b", "n2")
    load = {"b-1": 5}
    wanted = Requirements("m", avoid_node="n1")
    assert pick([near, far], wanted, load, ignore_caps=True) == far
    assert pick([near, far], wanted, {"b-1": 8}, ignore_caps=True) == near, "a place beats a queue elsewhere"
    assert pick([near], wanted, load, ignore_caps=True) == near
    assert pick([near, far], Requirements("m"), load) == near


def test_a_rate_refuses_requests_only_while_it_is_well_known() -> None:
    slow = BestRate().measured(2000, 0.0, 40.0)  # a compile
    assert slow.trusted(41.0) == 0.0
    known = slow.measured(2000, 41.0, 42.0).measured(2000, 42.0, 43.0)
    assert known.trusted(44.0) == 2000.0
    assert known.measured(10, 100.0, 101.0).trusted(104.0) == 0.0, "a short prompt does not keep it alive"
    assert known.measured(2000, 200.0, 201.0).trusted(202.0) == 0.0
