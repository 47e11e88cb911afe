"""Routing to prefill/decode pairs."""

from dataclasses import replace

import pytest

from infctl.domain.ids import Epoch, engine_rid, room_of
from infctl.domain.model import Endpoint, EndpointState, Role
from infctl.domain.operations.disruption import count_complete_workers
from infctl.domain.routing.pairs import Route, complete, route, serving, undivided
from infctl.domain.routing.queues.admission import AdmissionLimits, Priority, count_free
from infctl.domain.routing.selection import NoRoute, Requirements


def worker(group: str, role: Role = Role.UNIFIED, **changes: object) -> Endpoint:
    endpoint = Endpoint(
        group=group, pool="p", generation=1, launch=f"{group}-1", url="http://h:1", model="m", revision="r",
        tokenizer_digest="t", context_length=100, vocab_size=9, max_running=4, max_queued=4, role=role,
    )  # fmt: skip
    return replace(endpoint, **changes)  # type: ignore[arg-type]


P1 = worker("p1", Role.PREFILL)
P2 = worker("p2", Role.PREFILL)
D1 = worker("d1", Role.DECODE)
D2 = worker("d2", Role.DECODE)
WANTED = Requirements("m")


def test_each_half_is_the_least_loaded_of_its_kind() -> None:
    assert route([P1, P2, D1, D2], WANTED, {"p1-1": 2, "d2-1": 1}) == Route(D1, P2)


def test_a_unified_worker_needs_no_partner() -> None:
    unified = worker("a")
    assert route([unified], WANTED, {}) == Route(unified)
    assert route([unified, P1], WANTED, {}) == Route(unified), "tokens never come from a prefill worker"


@pytest.mark.parametrize(
    "halves",
    [
        [D1],
        [P1],
        [D1, replace(P1, revision="other")],
        [D1, replace(P1, tokenizer_digest="other")],
        [D1, replace(P1, state=EndpointState.DRAINING)],
    ],
)
def test_a_half_without_a_counterpart_is_no_worker(halves: list[Endpoint]) -> None:
    assert isinstance(route(halves, WANTED, {}), NoRoute)
    assert isinstance(serving(halves, WANTED), NoRoute)
    assert complete(halves) == []


def test_decode_worker_needs_remaining_prefill_worker() -> None:
    without = replace(WANTED, exclude_launches=frozenset({"p1-1"}))
    assert isinstance(route([P1, D1], without, {}), NoRoute)
    assert route([P1, P2, D1], without, {}) == Route(D1, P2)


def test_new_request_needs_room_on_both_halves() -> None:
    full = {"p1-1": 8}
    assert route([P1, D1], WANTED, full) is NoRoute.ALL_FULL
    assert route([P1, D1], WANTED, full, ignore_caps=True) == Route(D1, P1)
    endpoints = serving([P1, D1], WANTED)
    assert not isinstance(endpoints, NoRoute)
    assert count_free(endpoints, {"p1-1": 6}, Priority.STANDARD, AdmissionLimits()) == 2
    assert count_free(endpoints, {"d1-1": 7}, Priority.STANDARD, AdmissionLimits()) == 1


def test_pair_admits_up_to_capacity() -> None:
    endpoints = serving([P1, D1], WANTED)
    assert not isinstance(endpoints, NoRoute)
    assert count_free(endpoints, {"p1-1": 4, "d1-1": 4}, Priority.STANDARD, AdmissionLimits(), {"d1-1": 4}) == 4


def test_full_prefill_falls_back_to_unified() -> None:
    unified = worker("u")
    load = {"p1-1": 8, "u-1": 7}
    assert route([unified, P1, D1], WANTED, load) == Route(unified), "admission counted on its last place"
    assert route([unified, P1, D1], WANTED, {**load, "u-1": 8}) is NoRoute.ALL_FULL
    doubted = replace(P1, state=EndpointState.SUSPECT)
    assert route([unified, doubted, D1], WANTED, {"u-1": 1}, ignore_caps=True) == Route(unified), (
        "a replay need not wait"
    )


def test_full_pair_falls_back_to_other_revision() -> None:
    newer = replace(P2, revision="new"), replace(D2, revision="new")
    assert route([P1, D1, *newer], WANTED, {"p1-1": 8, "d2-1": 1}) == Route(newer[1], newer[0])


def test_undivided_prefers_unified_workers() -> None:
    unified = worker("u")
    other = worker("o", model="other")
    assert undivided([P1, D1, unified, other], "m") == [unified, other]
    assert undivided([P1, D1, other], "m") == [P1, D1, other], "who is told why not"


def test_pin_selects_decode_group() -> None:
    assert route([P1, D1, D2], WANTED, {}, pin="d2") == Route(D2, P1)
    assert isinstance(route([P1, D1], WANTED, {}, pin="p1"), NoRoute)


def test_suspect_prefill_worker_is_last_resort() -> None:
    doubted = replace(P1, state=EndpointState.SUSPECT)
    assert route([doubted, D1], WANTED, {}, last_resort=True) == Route(D1, doubted)
    assert isinstance(route([doubted, D1], WANTED, {}), NoRoute), "a replay waits for a ready one"
    endpoints = serving([doubted, D1], WANTED)
    assert not isinstance(endpoints, NoRoute) and count_free(endpoints, {}, Priority.STANDARD, AdmissionLimits()) == 8


def test_bootstrap_rooms_are_unique() -> None:
    rids = {engine_rid("r" + "a" * 26, Epoch(t, a), g) for t in range(1, 9) for a in range(20) for g in range(20)}
    rooms = {room_of(rid) for rid in rids}
    assert len(rooms) == len(rids) and all(0 < room < 1 << 63 for room in rooms)


def test_pair_counts_as_one_worker() -> None:
    assert count_complete_workers(["prefill", "prefill", "decode"]) == 1
    assert count_complete_workers(["prefill", "prefill"]) == 0
    assert count_complete_workers(["unified", "decode", "prefill", "unified"]) == 3


def test_halves_pair_only_within_a_template() -> None:
    new_p = replace(P2, template_hash="new")
    new_d = replace(D2, template_hash="new")
    assert route([P1, new_d], WANTED, {}) is NoRoute.UNKNOWN_MODEL
    assert route([P1, new_p, D1, new_d], WANTED, {"p2-1": 3, "d1-1": 1}) == Route(new_d, new_p)
    crossed = {"p2-1": 8, "d1-1": 8}
    assert route([P1, new_p, D1, new_d], WANTED, crossed) is NoRoute.ALL_FULL
    assert count_free([P1, new_p, D1, new_d], crossed, Priority.STANDARD, AdmissionLimits()) == 0


def test_a_pair_that_has_not_passed_its_canary_is_the_last_resort() -> None:
    d1 = replace(D1, passed=frozenset({"p2-1"}))
    d2 = replace(D2, passed=frozenset())
    assert route([P1, P2, d1, d2], WANTED, {"p2-1": 7, "d1-1": 7}) == Route(d1, P2)
    assert serving([P1, P2, d1, d2], WANTED) == [d1, P2], "admission counts only what routing would use"
    assert route([P1, P2, d1, d2], WANTED, {"d1-1": 8}) is NoRoute.ALL_FULL
    assert route([P1, d2, worker("a")], WANTED, {"a-1": 7}) == Route(worker("a"))
    assert route([P1, d2], WANTED, {}) == Route(d2, P1) and serving([P1, d2], WANTED) == [d2, P1]
    assert route([P1, P2, d1, d2], WANTED, {}, pin="d2").decoder == d2


def test_a_pair_that_answered_wrongly_is_never_used() -> None:
    d1 = replace(D1, passed=frozenset(), wrong=frozenset({"p1-1"}))
    assert route([P1, d1], WANTED, {}, last_resort=True) is NoRoute.NONE_READY
    assert route([P1, P2, d1], WANTED, {"p2-1": 7}) == Route(d1, P2)
    assert route([P1, d1, D2], WANTED, {"d2-1": 7}) == Route(D2, P1)
