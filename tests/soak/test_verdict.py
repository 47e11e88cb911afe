"""The soak's verdict excuses an error only by a fault that explains it, and notices any change to an answer."""

from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from infctl_daemon.gateway.scheduler.dispatcher import BARRED
from tests.soak.answers import find_difference, read_answer
from tests.soak.leaks import measure_growth
from tests.soak.pauses import measure_outage, measure_pause
from tests.soak.schedule import (
    ETCD_OUTAGES,
    GATEWAY_FAULTS,
    GATEWAY_KILLS,
    ONLY_SIMULATED,
    VALKEY_OUTAGES,
    Kind,
    make_schedule,
)
from tests.soak.settings import PLAIN_POOL, Settings
from tests.soak.timeline import Action, Exchange, Injection, Span, Timeline
from tests.soak.verdict import ALLOWANCES, RAN_TWICE, find_allowance, find_excesses

DOCS = Path(__file__).parents[2] / "docs"
EARLIER = Exchange(0, 1, gateways=["gateway"], first_event_at=0)
ELSEWHERE = replace(EARLIER, gateways=["other"])


def make_exchange(error="", **fields):
    return Exchange(10, 60, **{"gateways": ["gateway"], "pool": "demo", "first_event_at": 10, "error": error} | fields)


def make_timeline(*kinds, target="gateway"):
    return Timeline(has_valkey=True, injections=[Injection(20, 40, kind=kind, target=target) for kind in kinds])


@pytest.mark.parametrize("allowance", ALLOWANCES, ids=lambda allowance: allowance.name)
def test_the_manual_has_the_sentence(allowance):
    assert allowance.sentence in " ".join((DOCS / allowance.page).read_text().split())


@pytest.mark.parametrize(
    ("error", "fields", "excuses"),
    [
        ("internal", {}, ()),
        ("overloaded", {}, ()),
        ("poison", {}, ()),
        ("journal_impossible", {}, ()),
        ("unavailable", {}, ()),
        ("unavailable", {"message": "it may have crashed an engine", "pool": "gateway"}, (Kind.POISON, Kind.OVERLOAD)),
        ("unavailable", {"action": Action.IDEMPOTENT}, VALKEY_OUTAGES),
        ("unavailable", {"action": Action.CANCEL, "earlier": ELSEWHERE}, ETCD_OUTAGES + VALKEY_OUTAGES),
        ("unavailable", {"action": Action.CANCEL, "earlier": replace(ELSEWHERE, end=90)}, ETCD_OUTAGES),
        ("unavailable", {"action": Action.CANCEL, "earlier": replace(EARLIER, end=90)}, GATEWAY_KILLS),
        ("disconnected", {}, GATEWAY_KILLS),
        ("disconnected", {"gateways": ["other"]}, ()),
        ("disconnected", {"journal": "interval", "request_id": "r1"}, ()),
        ("not_found", {"journal": "interval"}, ()),
        ("not_found", {"journal": "interval", "first_event_at": 19.9}, GATEWAY_FAULTS),
        ("not_found", {"journal": "sync", "first_event_at": 19.9, "first_token_at": 19.9}, ()),
        ("cancelled", {"journal": "interval", "absences": [Span(10, 60)]}, ()),
        ("previous_response_not_found", {"action": Action.READ_RESPONSE, "earlier": ELSEWHERE}, ()),
        (RAN_TWICE, {"action": Action.IDEMPOTENT, "earlier": EARLIER}, ()),
        ("not_recoverable", {"can_continue": False, "first_token_at": 10}, ()),
    ],
)
def test_single_faults_that_excuse_an_error(error, fields, excuses):
    exchange = make_exchange(error, **fields)
    assert {kind for kind in Kind if find_allowance(exchange, make_timeline(kind))} == set(excuses)
    assert not find_allowance(exchange, make_timeline())


def test_a_burst_explains_barred_retries_only_while_its_crash_leaves_one_group():
    retry = make_exchange("unavailable", pool=PLAIN_POOL, message=BARRED)
    timeline = make_timeline(Kind.OVERLOAD, target=PLAIN_POOL)
    timeline.injections[0].launches.add("plain-0-a")
    assert find_allowance(retry, timeline).name != "retry of a burst"
    timeline.shortages[PLAIN_POOL].append(Span(20, 70))
    assert find_allowance(retry, timeline).name == "retry of a burst"


def test_only_the_crashes_of_its_own_workers_count_against_a_request():
    timeline = Timeline(injections=[Injection(20, 20, kind=Kind.KILL_POOL, target="demo", launches=set("abcd"))])
    exchange = make_exchange("unavailable", message="migration limit reached", lost_launches=list("abcd"))
    assert find_allowance(exchange, timeline)
    assert not find_allowance(replace(exchange, lost_launches=list("abcx")), timeline)
    assert not find_allowance(replace(exchange, error="poison"), timeline)


def test_only_a_pool_that_is_down_and_does_not_wait_may_refuse_requests():
    timeline = Timeline()
    timeline.outages |= {"demo": [Span(50)], PLAIN_POOL: [Span(20, 40)]}
    assert not find_allowance(make_exchange("unavailable"), timeline)
    assert not find_allowance(make_exchange("unavailable", pool=PLAIN_POOL), timeline)
    timeline.outages[PLAIN_POOL].append(Span(50))
    assert find_allowance(make_exchange("unavailable", pool=PLAIN_POOL), timeline)


@pytest.mark.parametrize(
    ("journal", "causes"), [("interval", GATEWAY_FAULTS), ("sync", GATEWAY_FAULTS + VALKEY_OUTAGES)]
)
def test_a_fault_explains_only_its_own_part_of_a_pause(journal, causes):
    exchange = make_exchange(journal=journal, first_token_at=10, pauses=[Span(20, 60)])
    for kind in Kind:
        assert measure_pause(exchange, make_timeline(kind)) == (15 if kind in causes else 40)


def test_an_outage_counts_from_the_last_fault_of_its_own_pool():
    timeline = make_timeline(Kind.LATE_MODEL, target=PLAIN_POOL)
    assert measure_outage(PLAIN_POOL, Span(20, 100), timeline) == 60
    assert measure_outage("demo", Span(20, 100), timeline) == 80


def test_each_kind_of_error_has_its_own_limit():
    common, rare, *_ = ALLOWANCES
    assert find_excesses(Counter({common: 100, rare: 100}), requests=5000) == [rare]


def test_only_the_framing_of_an_answer_may_differ():
    def read(*texts):
        return read_answer([{"choices": [{"index": 0, "text": text}]} for text in texts])

    assert not find_difference(read("a", "bc"), read("ab", "c"), is_complete=True)
    assert not find_difference(read("ab"), read("abc"), is_complete=False)
    assert find_difference(read("ab"), read("abc"), is_complete=True)
    assert find_difference(read("ac"), read("abc"), is_complete=False)
    assert find_difference(read("abc", "c"), read("abc"), is_complete=False)


def test_growth_ignores_the_warm_up():
    assert measure_growth([*range(40), *[40] * 60]) == 0
    assert measure_growth(range(100)) == 40


def test_a_longer_schedule_extends_a_shorter_one():
    schedule = make_schedule(Settings(7))
    assert {fault.kind for fault in schedule} == set(Kind) - set(ONLY_SIMULATED)
    assert schedule == make_schedule(Settings(7, 3600))[: len(schedule)] != make_schedule(Settings(8))
