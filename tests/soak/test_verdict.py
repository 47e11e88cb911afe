"""The soak's verdict excuses an error only by a fault that explains it, and notices any change to an answer."""

import pytest

from tests.soak.answers import find_difference, read_answer
from tests.soak.leaks import measure_growth
from tests.soak.report import Injection
from tests.soak.schedule import Kind, make_schedule
from tests.soak.verdict import EVENTS_GONE, Exchange, is_error_allowed


@pytest.mark.parametrize(
    ("error", "fields", "excuses"),
    [
        ("internal", {}, set()),
        ("overloaded", {}, set()),
        ("poison", {}, set()),
        ("unavailable", {}, set()),
        ("unavailable", {"needs_store": True}, {Kind.KILL_ETCD, Kind.FREEZE_ETCD} | {Kind.FREEZE_GATEWAY}),
        ("disconnected", {}, {Kind.KILL_GATEWAY}),
        ("disconnected", {"is_resumable": True, "request_id": "r1"}, set()),
        ("not_found", {"is_resumable": True}, set()),
        ("not_recoverable", {"contract": "continuable"}, set()),
        ("not_recoverable", {"contract": "none"}, {Kind.KILL_RANK, Kind.KILL_GROUP, Kind.KILL_NODE, Kind.FREEZE_RANK}),
    ],
)
def test_single_faults_that_excuse_an_error(error, fields, excuses):
    exchange = Exchange(0.0, gateways=["gateway"], error=error, **fields)
    assert {kind for kind in Kind if is_error_allowed(exchange, [Injection(kind, "gateway", 60.0)])} == excuses


def test_a_cancel_may_time_out_only_if_its_own_gateway_or_the_owner_froze():
    stream = Exchange(0.0, gateways=["owner"])
    cancel = Exchange(1.0, earlier=stream, gateways=["entry"], error="unavailable")
    freezes = [Injection(Kind.FREEZE_GATEWAY, name, 2.0) for name in ("owner", "entry", "other")]
    assert [freeze.target for freeze in freezes if is_error_allowed(cancel, [freeze])] == ["owner", "entry"]


def test_events_may_be_gone_only_if_their_gateway_died_without_a_journal():
    exchange = Exchange(0.0, is_resumable=True, gateways=["owner"], error="invalid_request", message=EVENTS_GONE)
    kill = Injection(Kind.KILL_GATEWAY, "owner", 60.0)
    outage = Injection(Kind.FREEZE_ETCD, "etcd", 0.0)
    assert is_error_allowed(exchange, [kill, outage])
    assert not is_error_allowed(exchange, [kill])
    assert not is_error_allowed(exchange, [outage])
    exchange.message = "another mistake"
    assert not is_error_allowed(exchange, [kill, outage])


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
    schedule = make_schedule(7, 120)
    assert {fault.kind for fault in schedule} == set(Kind)
    assert schedule == make_schedule(7, 3600)[: len(schedule)] != make_schedule(8, 120)
