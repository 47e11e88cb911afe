"""Failover order, and blame for engine crashes."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from infctl.domain.ids import Epoch
from infctl.domain.model import EndpointState
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl.domain.request.phases import Phase
from infctl.domain.request.poison import Engine, Suspect, find_barred
from infctl.domain.routing.admission import Priority
from infctl.domain.routing.peer_load import PeerLoad
from infctl.store.records.cluster import FaultNotice
from infctl_daemon.gateway.health.detector import FailureDetector
from infctl_daemon.gateway.scheduler import replay_queue as module
from infctl_daemon.gateway.scheduler.replay_queue import ReplayQueue
from infctl_daemon.gateway.scheduler.trials import Trials
from tests.unit.gateway.delivery.test_readers import context

E2 = Epoch(1, 2)


class Gateway:
    """A core with a clock that stands still, and streams that note what they are told."""

    def __init__(self) -> None:
        endpoints = [
            SimpleNamespace(launch=f"{group}-1", group=group, model="m", role="unified", state=EndpointState.READY)
            for group in "abc"
        ]
        table = Mock(
            endpoints=lambda: endpoints,
            load={},
            is_interrupted=False,
            cluster_load=SimpleNamespace(peer_load=PeerLoad()),
        )
        self.trials = Trials(context(), table, Mock(groups={}, is_coming=lambda model: False), Mock())
        self.streams: dict[str, Any] = {}
        self.events: list[tuple[str, Any]] = []
        self.recorded: list[str] = []
        records = SimpleNamespace(state_changed=lambda stream: self.recorded.append(stream.id))
        registry = SimpleNamespace(streams=self.streams)
        self.replays = ReplayQueue(context(), registry, records, self.trials, Mock())

    @property
    def marks(self):
        return {stream.id: suspect.marks for stream, suspect in self.trials.suspects.items()}

    def mark(self, **marks):
        for name, count in marks.items():
            self.trials.mark(self.streams[name], Suspect(count))

    def update_peers(self, peer_load):
        self.trials.table.cluster_load.peer_load = peer_load
        self.replays.update_peers(peer_load)

    def stream(self, name: str, *, left: int = 10, priority: Priority = Priority.STANDARD, launch: str = "a-1") -> Any:
        state = SimpleNamespace(committed=20, shed=False, excluded=("a-1",), deadline=60.0, epoch=E2, waiting=True,
                                no_progress=0.0, deadline_setting="", phase=Phase.DECODING, replayable=True,
                                launch=launch, prefill="", awaiting_since=0.0,
                                searching_since=self.replays._context.now(), patience=30.0)  # fmt: skip
        job = SimpleNamespace(request=SimpleNamespace(model="m"), sampling=SimpleNamespace(max_new=left))
        caller = SimpleNamespace(options=SimpleNamespace(priority=priority))
        attempt = SimpleNamespace(base=0, launches=(launch,))
        stream = Mock(id=name, tokens=[1] * 20, state=state, job=job, caller=caller, attempt=attempt, preparation=None)
        stream.feed = lambda event: self.events.append((name, event))
        self.streams[name] = stream
        return stream

    def end_launch(self, launch: str, *running: Any, reason: str = "process-exited") -> None:
        notice = FaultNotice(fault_id="f1", group="a", launch=launch, generation=1, reason=reason)
        self.replays.on_launch_ended(notice, running)


def eof(launch: str) -> ev.AttemptBroken:
    return ev.AttemptBroken(Epoch(1, 1), launch, Break.EOF, "closed")


async def test_delayed_replays_wake_most_urgent_first() -> None:
    gateway = Gateway()
    replays = gateway.replays
    for name, left, priority in (
        ("long", 500, Priority.STANDARD),
        ("short", 5, Priority.STANDARD),
        ("person", 900, Priority.INTERACTIVE),
    ):
        replays.add_waiting(gateway.stream(name, left=left, priority=priority), E2)
    await asyncio.sleep(0)
    assert gateway.events == []
    replays.wake()
    await asyncio.sleep(0)
    assert [name for name, _ in gateway.events] == ["person", "short", "long"]
    assert {event for _, event in gateway.events} == {ev.TimerFired("retry", E2)}


@pytest.mark.parametrize("notice_first", [True, False])
async def test_crash_marks_a_stream_once(notice_first: bool) -> None:
    gateway = Gateway()
    stream = gateway.stream("s")
    if notice_first:
        gateway.end_launch("a-1", stream)
    else:
        gateway.replays.on_failure(stream, eof("a-1"))
        assert gateway.events == [("s", eof("a-1"))], "it moves at once"
        stream.state.launch = "b-1"
        gateway.end_launch("a-1")
    assert gateway.marks == {"s": 1}
    assert gateway.recorded == ([] if notice_first else ["s"]), "its next gateway must know it, too"


async def test_explained_exit_marks_no_stream() -> None:
    gateway = Gateway()
    for reason in ("xid", "hang", "host-lost", "operator"):
        gateway.end_launch("a-1", gateway.stream("s"), reason=reason)
    assert gateway.marks == {}
    assert all(event.spends for _, event in gateway.events)


async def test_wait_for_the_notice_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "NOTICE_WAIT", 0.05)
    gateway = Gateway()
    stream = gateway.stream("s")
    gateway.mark(s=1)
    gateway.replays.on_failure(stream, eof("a-1"))
    assert gateway.events == []
    await asyncio.sleep(0.1)
    assert gateway.events == [("s", eof("a-1"))]


def break_attempt(gateway: Gateway, stream: Any, launch: str, kind: Break) -> None:
    """As an attempt tells it."""
    detector = Mock(replays=gateway.replays, quarantine=Mock(on_failure=lambda *_: False))
    FailureDetector.attempt_failed(detector, Mock(stream=stream, epoch=E2), launch, kind, "gone")


@pytest.mark.parametrize("kind", [Break.REFUSED, Break.EOF, Break.RESET])
async def test_crash_in_a_trial_spends_no_migration(kind: Break) -> None:
    gateway = Gateway()
    suspect = gateway.stream("suspect")
    bystander = gateway.stream("bystander")
    gateway.mark(suspect=2, bystander=1)
    gateway.replays.start_trial(suspect, ["a-1"])
    break_attempt(gateway, bystander, "a-1", kind)
    gateway.end_launch("a-1", suspect)
    assert sorted((name, event.spends) for name, event in gateway.events) == [("bystander", False), ("suspect", False)]


async def test_crash_before_the_response_is_blamed() -> None:
    gateway = Gateway()
    stream = gateway.stream("s")
    for launch in ("a-1", "b-1", "a-2", "b-2"):
        stream.state.launch = launch
        gateway.replays.start_trial(stream, [launch])
        break_attempt(gateway, stream, launch, Break.REFUSED)
        gateway.end_launch(launch)
    assert [isinstance(event, ev.Condemned) for _, event in gateway.events[1:]] == [False, False, False, True]


async def test_suspect_that_had_company_is_not_condemned() -> None:
    gateway = Gateway()
    guilty = gateway.stream("guilty")
    other = gateway.stream("other")
    gateway.mark(guilty=3)
    gateway.replays.start_trial(guilty, ["a-1"])
    suspect = gateway.stream("suspect")
    gateway.mark(suspect=2)
    assert gateway.trials.find_barred_launches(suspect) == ["a-1"] and not gateway.trials.find_barred_launches(other)
    gateway.replays.on_failure(guilty, eof("a-1"))
    gateway.end_launch("a-1", other)
    events = dict(gateway.events)
    assert isinstance(events["guilty"], ev.LaunchLost) and gateway.marks["guilty"] == 4
    assert isinstance(events["other"], ev.LaunchLost) and not events["other"].spends
    assert "other" not in gateway.marks
    assert gateway.trials.find_barred_launches(other) == ["a-1"], "the idle group is kept for the suspect"


async def test_prefill_crash_is_blamed_despite_a_late_notice() -> None:
    """Its half of the attempt is over with the connection: the attempt needs that worker no more."""
    gateway = Gateway()
    guilty = gateway.stream("guilty", launch="d-1")
    other = gateway.stream("other")
    gateway.mark(guilty=3)
    gateway.replays.start_trial(guilty, ["d-1", "p-1"])
    gateway.replays.on_failure(guilty, eof("p-1"))
    gateway.replays._check_trials()
    gateway.end_launch("p-1", other)
    assert gateway.marks["guilty"] == 4
    assert "other" not in gateway.marks


def test_broken_connection_history_is_bounded() -> None:
    gateway = Gateway()
    now = 0.0
    gateway.replays._context.now = lambda: now  # type: ignore[method-assign]
    for number in range(100):
        now += 1.0
        gateway.replays.on_failure(gateway.stream(f"s{number}"), eof("a-1"))
    assert len(gateway.replays._breaks["a-1"]) <= module.NOTICE_WINDOW


async def test_ended_suspect_frees_the_launch() -> None:
    gateway = Gateway()
    first = gateway.stream("first")
    second = gateway.stream("second")
    gateway.mark(first=3, second=3)
    gateway.replays.start_trial(first, ["a-1"])
    assert gateway.trials.find_barred_launches(second) == ["a-1"]
    del gateway.streams["first"]
    gateway.trials.closed(first)
    assert not gateway.trials.find_barred_launches(second)


async def test_engine_shared_with_a_peer_condemns_nobody(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "PEER_REPORT_WAIT", 0.01)
    for load, guilty in (({"a-1": 1}, False), ({"b-1": 1}, True)):
        gateway = Gateway()
        suspect = gateway.stream("suspect")
        gateway.mark(suspect=4)
        gateway.replays.start_trial(suspect, ["a-1"])
        gateway.update_peers(PeerLoad(2))
        gateway.end_launch("a-1", suspect)
        gateway.update_peers(PeerLoad(2, load=load))  # the report comes after the notice
        await asyncio.sleep(0.05)
        assert isinstance(dict(gateway.events)["suspect"], ev.Condemned) is guilty


async def test_mark_is_remembered_if_the_client_leaves_before_the_verdict(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PEER_REPORT_WAIT", 0.01)
    gateway = Gateway()
    stream = gateway.stream("s")
    stream.finish_reason = ""
    stream.state.owned = True
    gateway.mark(s=1)
    gateway.update_peers(PeerLoad(2))
    gateway.end_launch("a-1", stream)
    gateway.trials.closed(gateway.streams.pop("s"))
    await asyncio.sleep(0.05)
    _, remembered = gateway.trials.history.remember.call_args.args
    assert (remembered.marks, gateway.marks) == (2, {})


async def test_refused_connection_is_no_evidence() -> None:
    gateway = Gateway()
    gateway.replays.on_failure(gateway.stream("s"), ev.AttemptBroken(E2, "a-1", Break.REFUSED, "", spends=False))
    gateway.end_launch("a-1")
    assert gateway.marks == {}


async def test_crash_in_a_peers_trial_adds_no_mark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PEER_REPORT_WAIT", 0.01)
    gateway = Gateway()
    stream = gateway.stream("s")
    gateway.mark(s=2)
    gateway.update_peers(PeerLoad(2, trials={"a-1": [2, 2]}))
    gateway.end_launch("a-1", stream)
    await asyncio.sleep(0.05)
    ((_, event),) = gateway.events
    assert gateway.marks == {"s": 2} and not event.spends


def test_gateways_report_and_avoid_trials() -> None:
    gateway = Gateway()
    lone = gateway.stream("lone")
    other = gateway.stream("other")
    gateway.mark(lone=3, other=1)
    gateway.update_peers(PeerLoad(2, trials={"b-1": [2]}))
    assert gateway.trials.find_barred_launches(lone) == ["b-1"] and not gateway.trials.find_barred_launches(other)
    gateway.trials.start(lone, ["a-1"])
    assert gateway.trials.report_trials() == {"a-1": [3]}


async def test_marks_survive_a_takeover() -> None:
    old = Gateway()
    new = Gateway()
    stream = old.stream("s")
    stream.state.committed = 40
    old.end_launch("a-1", stream)
    new.replays.take_over(new.stream("s"), *old.replays.get_crash_marks(stream))
    assert new.marks == {"s": 1} and new.replays.get_crash_marks(new.streams["s"]) == (1, 40)


def test_the_last_trial_waits_for_the_launch_that_other_gateways_leave_alone():
    def make_engine(launch, *, is_idle=True, is_reserved=False):
        return Engine(launch=launch, role="unified", is_ready=True, is_idle=is_idle, is_reserved=is_reserved, trials=[])

    suspect = Suspect(4)
    engines = [make_engine("busy", is_idle=False), make_engine("new")]
    assert find_barred(suspect, engines, 1, "unified", is_coming=True) == ["busy", "new"]
    assert find_barred(suspect, engines, 1, "unified", is_coming=False) == ["busy"]
    engines.append(make_engine("kept", is_reserved=True))
    assert find_barred(suspect, engines, 1, "unified", is_coming=False) == ["busy", "new"]
