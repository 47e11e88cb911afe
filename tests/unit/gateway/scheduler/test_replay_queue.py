"""Failover order, the replay budget, and blame for engine crashes."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl.domain.routing.admission import Priority
from infctl.domain.routing.peer_load import PeerLoad
from infctl.domain.routing.replay_budget import EACH, EBB, FLOOR, WAVE
from infctl.store.records import FaultNotice
from infctl_daemon.gateway.health.detector import FailureDetector
from infctl_daemon.gateway.scheduler import replay_queue as module
from infctl_daemon.gateway.scheduler.replay_queue import ReplayQueue
from tests.unit.gateway.delivery.test_readers import context

E2 = Epoch(1, 2)


class Gateway:
    """A core with a clock that stands still, and streams that note what they are told."""

    def __init__(self, tokens: int = 100) -> None:
        table = SimpleNamespace(recovery_tokens=lambda model: tokens, endpoints=lambda: ())
        self.streams: dict[str, Any] = {}
        self.told: list[tuple[str, Any]] = []
        self.recorded: list[str] = []
        records = SimpleNamespace(state_changed=lambda stream: self.recorded.append(stream.id))
        registry = SimpleNamespace(streams=self.streams, largest_load=lambda model: 0)
        self.recovery = ReplayQueue(context(), table, registry, records)

    def stream(self, name: str, *, left: int = 10, priority: Priority = Priority.STANDARD, launch: str = "a-1") -> Any:
        state = SimpleNamespace(committed=0, shed=False, excluded=("a-1",), deadline=60.0, epoch=E2, waiting=True,
                                no_progress=0.0, deadline_setting="",
                                searching_since=self.recovery._context.now(), patience=30.0)  # fmt: skip
        job = SimpleNamespace(request=SimpleNamespace(model="m"), sampling=SimpleNamespace(max_new=left))
        caller = SimpleNamespace(options=SimpleNamespace(priority=priority))
        attempt = SimpleNamespace(base=0, launches=(launch,))
        stream = SimpleNamespace(id=name, state=state, job=job, caller=caller, attempt=attempt)
        stream.feed = lambda event: self.told.append((name, event))
        self.streams[name] = stream
        return stream

    def ends(self, launch: str, *aboard: Any, reason: str = "process-exited") -> None:
        notice = FaultNotice(fault_id="f1", group="a", launch=launch, generation=1, reason=reason)
        self.recovery.ended(notice, aboard)


def eof(launch: str) -> ev.AttemptBroken:
    return ev.AttemptBroken(Epoch(1, 1), launch, Break.EOF, "closed")


async def test_what_does_not_fit_is_called_when_others_have_spoken_the_most_urgent_first() -> None:
    gateway = Gateway(tokens=100)
    recovery = gateway.recovery
    first = gateway.stream("first")
    assert recovery.blocker(first, E2, 90, recovering=True) is None
    recovery.sent(first, "b-1", 90, recovering=True)
    for name, left, priority in (
        ("long", 500, Priority.STANDARD),
        ("short", 5, Priority.STANDARD),
        ("person", 900, Priority.INTERACTIVE),
    ):
        held = recovery.blocker(gateway.stream(name, left=left, priority=priority), E2, 20, recovering=True)
        assert held is not None and held.epoch == E2
    await asyncio.sleep(0)
    assert gateway.told == []
    recovery.first_token(first)
    await asyncio.sleep(0)
    assert [name for name, _ in gateway.told] == ["person", "short", "long"]
    assert {event for _, event in gateway.told} == {ev.TimerFired("retry", E2)}


async def test_who_was_held_for_long_is_still_held_when_every_launch_may_be_asked_again() -> None:
    gateway = Gateway(tokens=100)
    gateway.recovery.sent(gateway.stream("first"), "b-1", 90, recovering=True)
    patient, moved, late = (gateway.stream(name) for name in ("patient", "moved", "late"))
    late.state.searching_since = -15.0
    patient.state.excluded = ()
    patient.state.retries = 7
    moved.state.excluded = ()
    moved.state.retries = 0
    assert gateway.recovery.blocker(patient, E2, 20, recovering=True) is not None
    assert gateway.recovery.blocker(moved, E2, 20, recovering=True) is None, "a planned move spends nothing"
    assert gateway.recovery.blocker(late, E2, 20, recovering=True) is None, "its search would end in vain"


async def test_what_the_lost_group_held_counts_until_its_last_stream_is_back() -> None:
    gateway = Gateway(tokens=0)
    registry = gateway.recovery._registry
    now = [10.0]
    gateway.recovery._context.now = lambda: now[0]
    registry.largest_load = lambda model: 1_000_000
    first, second, third = (gateway.stream(name) for name in ("first", "second", "third"))
    assert gateway.recovery.blocker(first, E2, 600_000, recovering=True) is None
    gateway.recovery.sent(first, "b-1", 600_000, recovering=True)
    now[0], registry.largest_load = 12.0, lambda model: 400_000  # most of its streams have left it
    assert gateway.recovery.blocker(second, E2, 400_000, recovering=True) is None
    gateway.recovery.landed(first)
    now[0] = 14.0
    assert gateway.recovery.blocker(second, E2, 400_000, recovering=True) is None
    gateway.recovery.sent(second, "b-1", 400_000, recovering=True)
    assert gateway.recovery.blocker(third, E2, 400_000, recovering=True) is not None, "the fault is over"


async def test_no_more_replays_go_at_once_than_the_groups_can_begin_with_soon() -> None:
    gateway = Gateway(tokens=0)
    recovery = gateway.recovery
    recovery._registry.largest_load = lambda model: 1_000_000
    cost = FLOOR // EACH
    streams = [gateway.stream(f"s{number}") for number in range(EACH + 2)]
    for stream in streams[:EACH]:
        assert recovery.blocker(stream, E2, cost, recovering=True) is None
        recovery.sent(stream, "b-1", cost, recovering=True)
    for stream in streams[EACH:]:
        assert recovery.blocker(stream, E2, cost, recovering=True) is not None
    recovery.wake()
    await asyncio.sleep(0)
    assert gateway.told == [], "there is no room: nobody is asked"
    recovery.first_token(streams[0])
    await asyncio.sleep(0)
    assert {name for name, _ in gateway.told} == {stream.id for stream in streams[EACH:]}


async def test_short_replays_all_go_at_once() -> None:
    gateway = Gateway(tokens=0)
    for number in range(EACH * 2):
        stream = gateway.stream(f"s{number}")
        assert gateway.recovery.blocker(stream, E2, 100, recovering=True) is None
        gateway.recovery.sent(stream, "b-1", 100, recovering=True)


async def test_a_new_request_is_never_held_for_the_budget() -> None:
    gateway = Gateway(tokens=10)
    recovery = gateway.recovery
    recovery.sent(gateway.stream("first"), "b-1", 90, recovering=True)
    assert recovery.blocker(gateway.stream("new"), E2, 50, recovering=False) is None


@pytest.mark.parametrize("notice_first", [True, False])
async def test_each_end_marks_a_stream_once_whichever_was_seen_first(notice_first: bool) -> None:
    gateway = Gateway()
    stream = gateway.stream("s")
    if notice_first:
        gateway.ends("a-1", stream)
    else:
        gateway.recovery.on_failure(stream, eof("a-1"))
        assert gateway.told == [("s", eof("a-1"))], "it moves at once"
        gateway.ends("a-1")
    assert gateway.recovery.marks == {"s": 1}
    assert gateway.recorded == ([] if notice_first else ["s"]), "its next gateway must know it, too"


async def test_an_end_that_is_explained_marks_nobody() -> None:
    gateway = Gateway()
    for reason in ("xid", "hang", "host-lost", "operator"):
        gateway.ends("a-1", gateway.stream("s"), reason=reason)
    assert gateway.recovery.marks == {}
    assert all(event.spends for _, event in gateway.told)


async def test_a_marked_stream_waits_for_the_reason_but_not_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "NOTICE_WAIT", 0.05)
    gateway = Gateway()
    stream = gateway.stream("s")
    gateway.recovery.marks["s"] = 1
    gateway.recovery.on_failure(stream, eof("a-1"))
    assert gateway.told == []
    await asyncio.sleep(0.1)
    assert gateway.told == [("s", eof("a-1"))]


def breaks(gateway: Gateway, stream: Any, launch: str, kind: Break) -> None:
    """As an attempt tells it."""
    detector = Mock(replays=gateway.recovery, quarantine=Mock(on_failure=lambda *_: False))
    FailureDetector.attempt_failed(detector, Mock(stream=stream, epoch=E2), launch, kind, "gone")


@pytest.mark.parametrize("kind", [Break.REFUSED, Break.EOF, Break.RESET])
async def test_a_bystander_of_a_trial_pays_nothing_however_its_connection_ends(kind: Break) -> None:
    gateway = Gateway()
    suspect = gateway.stream("suspect")
    bystander = gateway.stream("bystander")
    gateway.recovery.marks.update(suspect=2, bystander=1)
    gateway.recovery.sent(suspect, "a-1", 5, recovering=True)
    breaks(gateway, bystander, "a-1", kind)
    gateway.ends("a-1", suspect)
    assert sorted((name, event.spends) for name, event in gateway.told) == [("bystander", False), ("suspect", True)]


async def test_a_request_that_ends_engines_before_they_answer_is_found_too() -> None:
    gateway = Gateway()
    stream = gateway.stream("s")
    for launch in ("a-1", "b-1", "a-2", "b-2"):
        gateway.recovery.sent(stream, launch, 5, recovering=True)
        breaks(gateway, stream, launch, Break.REFUSED)
        gateway.ends(launch)
    assert [isinstance(event, ev.Condemned) for _, event in gateway.told] == [False, False, False, True]


async def test_who_ends_an_engine_alone_on_trial_is_condemned_and_the_others_pay_nothing() -> None:
    gateway = Gateway()
    guilty = gateway.stream("guilty")
    other = gateway.stream("other")
    gateway.recovery.marks["guilty"] = 3
    gateway.recovery.sent(guilty, "a-1", 5, recovering=True)
    suspect = gateway.stream("suspect")
    gateway.recovery.marks["suspect"] = 2
    assert gateway.recovery.barred(suspect) == ["a-1"] and not gateway.recovery.barred(other)
    gateway.recovery.on_failure(guilty, eof("a-1"))
    gateway.ends("a-1", other)
    told = dict(gateway.told)
    assert isinstance(told["guilty"], ev.Condemned)
    assert isinstance(told["other"], ev.LaunchLost) and not told["other"].spends
    assert "other" not in gateway.recovery.marks and not gateway.recovery.barred(suspect)


async def test_a_prefill_worker_that_ends_under_a_trial_is_blamed_on_it_however_late_the_notice() -> None:
    """Its half of the attempt is over with the connection: the attempt needs that worker no more."""
    gateway = Gateway()
    guilty = gateway.stream("guilty", launch="d-1")
    other = gateway.stream("other")
    gateway.recovery.marks["guilty"] = 3
    gateway.recovery.sent(guilty, "d-1", 5, recovering=True, prefill="p-1")
    gateway.recovery.on_failure(guilty, eof("p-1"))
    gateway.recovery._judge()
    gateway.ends("p-1", other)
    assert isinstance(dict(gateway.told)["guilty"], ev.Condemned)
    assert "other" not in gateway.recovery.marks


def test_a_worker_that_breaks_connections_and_lives_on_leaves_nothing_behind() -> None:
    gateway = Gateway()
    now = 0.0
    gateway.recovery._context.now = lambda: now  # type: ignore[method-assign]
    for number in range(100):
        now += 1.0
        gateway.recovery.on_failure(gateway.stream(f"s{number}"), eof("a-1"))
    assert len(gateway.recovery._left["a-1"]) <= module.NOTICE_WINDOW


async def test_a_stream_that_ends_on_trial_leaves_its_place_to_the_next() -> None:
    gateway = Gateway()
    first = gateway.stream("first")
    second = gateway.stream("second")
    gateway.recovery.marks.update(first=3, second=3)
    gateway.recovery.sent(first, "a-1", 5, recovering=True)
    assert gateway.recovery.barred(second) == ["a-1"]
    del gateway.streams["first"]
    gateway.recovery.forget(first)
    assert not gateway.recovery.barred(second)


async def test_whose_lone_run_was_shared_with_a_suspect_of_another_gateway_is_not_condemned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "PEER_REPORT_WAIT", 0.01)
    for trials, guilty in (({"a-1": [3]}, False), ({"b-1": [3]}, True)):
        gateway = Gateway()
        suspect = gateway.stream("suspect")
        innocent = gateway.stream("innocent")
        gateway.recovery.marks["suspect"] = 3
        gateway.recovery.sent(suspect, "a-1", 5, recovering=True)
        gateway.recovery.update_peers(PeerLoad(2))
        gateway.ends("a-1", suspect, innocent)
        assert [name for name, _ in gateway.told] == ["innocent"], "who is not marked goes at once"
        gateway.recovery.update_peers(PeerLoad(2, trials=trials))  # the word comes after the notice
        await asyncio.sleep(0.05)
        assert isinstance(dict(gateway.told)["suspect"], ev.Condemned) is guilty
        assert "innocent" not in gateway.recovery.marks


async def test_an_end_under_a_trial_of_another_gateway_marks_nobody_here(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PEER_REPORT_WAIT", 0.01)
    gateway = Gateway()
    stream = gateway.stream("s")
    gateway.recovery.marks["s"] = 2
    gateway.recovery.update_peers(PeerLoad(2, trials={"a-1": [2, 2]}))
    gateway.ends("a-1", stream)
    await asyncio.sleep(0.05)
    ((_, told),) = gateway.told
    assert gateway.recovery.marks == {"s": 2} and not told.spends


def test_gateways_tell_whom_they_try_where_and_avoid_each_others_trials() -> None:
    gateway = Gateway()
    lone = gateway.stream("lone")
    other = gateway.stream("other")
    gateway.recovery.marks.update(lone=3, other=1)
    gateway.recovery.update_peers(PeerLoad(2, trials={"b-1": [2]}))
    assert gateway.recovery.barred(lone) == ["b-1"] and not gateway.recovery.barred(other)
    gateway.recovery._trials["a-1"] = {"lone"}
    assert gateway.recovery.trials() == {"a-1": [3]}


async def test_suspicion_goes_with_a_stream_to_its_next_gateway() -> None:
    old = Gateway()
    new = Gateway()
    stream = old.stream("s")
    stream.state.committed = 40
    old.ends("a-1", stream)
    new.recovery.take_over(new.stream("s"), *old.recovery.held_against(stream))
    assert new.recovery.marks == {"s": 1} and new.recovery.held_against(stream) == (1, 40)


@pytest.mark.parametrize("stuck", [False, True])
async def test_a_wave_of_replays_runs_out_so_that_engines_decode_in_between(stuck: bool) -> None:
    gateway = Gateway(tokens=100)
    recovery = gateway.recovery
    now = [0.0]
    recovery._context.now = lambda: now[0]
    first, second, third = (gateway.stream(name) for name in ("first", "second", "third"))
    for stream in (first, second):
        recovery.sent(stream, "b-1", 50, recovering=True)
    assert recovery.blocker(third, E2, 50, recovering=True) is not None
    now[0] = WAVE
    recovery.first_token(first)
    assert recovery.blocker(third, E2, 50, recovering=True) is not None, "it fits, and the engine would never decode"
    if stuck:
        now[0] += EBB
    else:
        recovery.first_token(second)
    assert recovery.blocker(third, E2, 50, recovering=True) is None
    recovery.sent(third, "b-1", 50, recovering=True)
    assert recovery.blocker(first, E2, 60, recovering=True) is not None
    now[0] += WAVE
    recovery.first_token(third)
    assert recovery.blocker(first, E2, 50, recovering=True) is None, "nobody is waited for twice"
