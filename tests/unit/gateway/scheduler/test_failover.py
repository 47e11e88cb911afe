"""Failover order, and blame for engine crashes."""

import asyncio
import gc
import weakref
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from infctl.domain.causes import Precedence
from infctl.domain.ids import Epoch
from infctl.domain.model import EndpointState
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl.domain.request.phases import Phase
from infctl.domain.routing.blame.poison import UNPROVEN_REFUSAL_SECONDS
from infctl.domain.routing.queues.admission import Priority
from infctl.store.records.cluster import FaultNotice
from infctl.store.records.poison import PoisonRecord
from infctl_daemon.gateway.health.detector import FailureDetector
from infctl_daemon.gateway.routing.load import ClusterLoad
from infctl_daemon.gateway.scheduler.blame import failover as module
from infctl_daemon.gateway.scheduler.blame.failover import Failover
from infctl_daemon.gateway.scheduler.blame.isolation import Isolation
from infctl_daemon.gateway.scheduler.blame.suspects import Suspects
from infctl_daemon.gateway.scheduler.blame.verdict_store import VerdictStore
from infctl_daemon.gateway.scheduler.queues.launch_watch import LaunchWatch
from infctl_daemon.gateway.scheduler.queues.replay_queue import ReplayQueue
from tests.unit.gateway.fake_streams import context

E2 = Epoch(1, 2)
JUDGING_SECONDS = 0.01


@pytest.fixture(autouse=True)
def judge_soon(monkeypatch):
    monkeypatch.setattr(module, "PEER_REPORT_WAIT", JUDGING_SECONDS)


class Gateway:
    """A core with a clock that stands still, and streams that note what they are told."""

    def __init__(self, groups="abc", verdicts=None) -> None:
        endpoints = [
            SimpleNamespace(launch=f"{group}-1", group=group, model="m", role="unified", state=EndpointState.READY)
            for group in groups
        ]
        table = Mock(endpoints=lambda: endpoints, cluster_load=ClusterLoad())
        table.pools_of = lambda model: [SimpleNamespace(name="p")]
        launches = LaunchWatch(context=context(), table=table, store=Mock(), last_seen=Mock())
        launches.groups = {group: SimpleNamespace(pool="p", role="unified", template_hash="") for group in groups}
        verdicts = verdicts or VerdictStore(Mock(), Mock(), Mock(), "", PoisonRecord)
        self.suspects = Suspects(context(), launches, verdicts)
        self.isolation = Isolation(context(), table, launches, self.suspects)
        self.suspects.digest = lambda stream: stream.id.removesuffix(" again")
        self.streams: dict[str, Any] = {}
        self.events: list[tuple[str, Any]] = []
        self.load_limits = Mock()
        self.replays = ReplayQueue(context())
        self.failover = Failover(context(), table, self.replays, self.suspects, self.load_limits)

    @property
    def times_blamed(self):
        return {digest: record.times_blamed for digest, record in self.suspects.verdicts.records.items()}

    def new_request(self, name, launch="a-1"):
        stream = self.stream(name, launch=launch)
        stream.tokens = []
        stream.state.committed = 0
        return stream

    def send_again(self, name):
        stream = self.new_request(name)
        assert self.suspects.admit(stream) is None
        return stream

    async def crash(self, launch, *streams):
        for stream in streams:
            stream.state.launch = launch
        self.end_launch(launch, *streams)
        await asyncio.sleep(2 * JUDGING_SECONDS)
        return dict(self.events)

    def stream(self, name: str, *, left: int = 10, priority: Priority = Priority.STANDARD, launch: str = "a-1") -> Any:
        state = SimpleNamespace(committed=20, shed=False, excluded=("a-1",), deadline=60.0, epoch=E2, waiting=True,
                                no_progress=0.0, deadline_setting="", phase=Phase.DECODING, replayable=True,
                                launch=launch, prefill="", awaiting_since=0.0,
                                searching_since=self.replays._context.now(), patience=30.0)  # fmt: skip
        job = SimpleNamespace(
            request=SimpleNamespace(model="m"), sampling=SimpleNamespace(max_new=left), prompt_tokens=3
        )
        caller = SimpleNamespace(options=SimpleNamespace(priority=priority), principal=SimpleNamespace(name=""))
        attempt = SimpleNamespace(base=0, launches=(launch,))
        stream = Mock(id=name, tokens=[1] * 20, state=state, job=job, caller=caller, attempt=attempt, preparation=None)
        stream.ended = asyncio.Event()
        stream.finish_reason = ""
        stream.feed = lambda event: self.events.append((name, event))
        self.streams[name] = stream
        return stream

    def end_launch(self, launch: str, *running: Any, reason: str = "process-exited", precedence=0) -> None:
        notice = FaultNotice(
            fault_id="f1", group="a", launch=launch, generation=1, reason=reason, precedence=precedence
        )
        self.failover.on_launch_ended(notice, running)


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
        replays.add_waiting(gateway.stream(name, left=left, priority=priority))
    await asyncio.sleep(0)
    assert gateway.events == []
    replays.wake()
    await asyncio.sleep(0)
    assert [name for name, _ in gateway.events] == ["person", "short", "long"]
    assert {event for _, event in gateway.events} == {ev.TimerFired("retry", E2)}


@pytest.mark.parametrize("notice_first", [True, False])
async def test_steady_stream_moves_at_once_and_its_crash_counts_once(notice_first: bool) -> None:
    gateway = Gateway()
    stream = gateway.stream("s")
    if notice_first:
        gateway.end_launch("a-1", stream)
    else:
        gateway.failover.on_failure(stream, eof("a-1"))
        stream.state.launch = "b-1"
        gateway.end_launch("a-1")
    assert gateway.events[0][1].launch == "a-1"
    assert gateway.suspects.crashes_of(stream) == ("a-1",)
    assert not gateway.isolation.find_barred_launches(stream)


async def test_explained_exit_blames_no_stream() -> None:
    gateway = Gateway()
    for reason in ("xid", "hang", "host-lost", "operator"):
        gateway.end_launch("a-1", gateway.new_request("s"), reason=reason)
    gateway.end_launch("a-1", gateway.new_request("s"), precedence=Precedence.KILLED)
    assert gateway.times_blamed == {} and len(gateway.events) == 5
    await asyncio.sleep(2 * JUDGING_SECONDS)
    gateway.load_limits.on_crash.assert_not_called()
    gateway.end_launch("a-1", gateway.new_request("s"), reason="out-of-memory", precedence=Precedence.KILLED)
    assert gateway.times_blamed == {"s": 1}


async def test_wait_for_the_notice_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "NOTICE_WAIT", 0.05)
    gateway = Gateway()
    gateway.failover.on_failure(gateway.new_request("s"), eof("a-1"))
    assert gateway.events == []
    await asyncio.sleep(0.1)
    assert gateway.events == [("s", eof("a-1"))]


@pytest.mark.parametrize("kind", [Break.REFUSED, Break.EOF, Break.RESET])
async def test_crash_before_the_response_is_blamed(kind) -> None:
    gateway = Gateway()
    stream = gateway.new_request("s")
    detector = Mock(failover=gateway.failover, quarantine=Mock(on_failure=lambda *_: False))
    for launch in ("a-1", "b-1"):
        stream.state.launch = launch
        FailureDetector.attempt_failed(detector, Mock(stream=stream, epoch=E2), launch, kind, "gone")
        await gateway.crash(launch)
    (_, first), (_, second) = gateway.events
    assert (first.is_proven, second.is_proven) == (False, True)


async def test_a_refusal_clears_the_others_of_its_last_crash() -> None:
    gateway = Gateway()
    guilty, earlier, later = map(gateway.new_request, ("guilty", "earlier", "later"))
    await gateway.crash("a-0", guilty, earlier)
    guilty, earlier = map(gateway.send_again, ("guilty", "earlier"))
    assert gateway.isolation.find_barred_launches(earlier) == ["a-1"]
    assert (await gateway.crash("b-0", guilty, later))["guilty"].is_proven
    assert gateway.suspects.admit(earlier) is gateway.suspects.admit(later) is None
    assert not gateway.isolation.find_barred_launches(later)
    assert gateway.isolation.find_barred_launches(earlier) == ["a-1"], "it may be poison too"


async def test_copies_in_one_crash_are_blamed_once() -> None:
    """The controller would otherwise take them for a refused request, and excuse a template that crashes."""
    gateway = Gateway()
    await gateway.crash("a-0", gateway.new_request("s"), gateway.new_request("s again"))
    assert gateway.times_blamed == {"s": 1} and gateway.suspects.count_by_model() == {}


async def test_request_that_equals_a_suspect_is_logged_once() -> None:
    gateway = Gateway()
    await gateway.crash("a-0", gateway.new_request("s"))
    with capture_logs() as lines:
        copy = gateway.send_again("s again")
        gateway.suspects.admit(copy)
    assert [(line["event"], line["request_id"]) for line in lines] == [("stream.suspected", "s again")]


async def test_suspects_start_one_after_another() -> None:
    gateway = Gateway()
    first, second = map(gateway.new_request, ("first", "second"))
    await gateway.crash("a-0", first, second)
    first, second = map(gateway.send_again, ("first", "second"))
    assert gateway.isolation.try_start(first)
    assert not gateway.isolation.try_start(second)
    first.tokens = [1, 1]
    assert gateway.isolation.try_start(second)


async def test_suspects_of_two_gateways_are_not_called_poison() -> None:
    first = Gateway()
    second = Gateway(verdicts=first.suspects.verdicts)
    streams = {first: first.new_request("one"), second: second.new_request("other")}
    for launch in ("a-0", "b-0"):
        await asyncio.gather(*(gateway.crash(launch, stream) for gateway, stream in streams.items()))
    assert [gateway.events[-1][1].is_proven for gateway in streams] == [False, False]


async def test_one_of_two_refused_suspects_is_poison_after_a_third_crash() -> None:
    gateway = Gateway()
    await gateway.crash("a-0", *map(gateway.new_request, "01"))
    errors = await gateway.crash("b-0", *map(gateway.send_again, "01"))
    assert [error.is_proven for error in errors.values()] == [False, False]
    gateway.suspects.verdicts._clock_offsets["0"] += 1000 * UNPROVEN_REFUSAL_SECONDS + 1
    assert (await gateway.crash("b-1", gateway.send_again("0")))["0"].is_proven
    assert gateway.times_blamed == {"0": 3}, "the other one is cleared"


async def test_one_of_a_burst_is_poison_only_after_a_third_crash() -> None:
    gateway = Gateway()
    await gateway.crash("a-0", *(gateway.new_request(str(number)) for number in range(20)))
    assert not (await gateway.crash("b-0", gateway.send_again("0")))["0"].is_proven
    gateway.suspects.verdicts._clock_offsets["0"] += 1000 * UNPROVEN_REFUSAL_SECONDS + 1
    assert (await gateway.crash("b-1", gateway.send_again("0")))["0"].is_proven


async def test_copies_in_two_crashes_of_a_burst_are_not_called_poison() -> None:
    """The second crash comes while the gateway still waits for its peers' reports of the first."""
    gateway = Gateway()
    burst = [gateway.new_request(str(number)) for number in range(20)]
    await asyncio.gather(gateway.crash("a-0", *burst), gateway.crash("b-0", gateway.new_request("0 again")))
    assert not dict(gateway.events)["0 again"].is_proven


async def test_verdict_of_release_0_4_0_holds() -> None:
    gateway = Gateway()
    record = PoisonRecord(digest="s", model="m", is_proven=True, times_blamed=5, prompt_tokens=3, launches=("a-0",))
    gateway.suspects.verdicts.put("s", record)
    assert gateway.suspects.admit(gateway.new_request("s")).is_proven


def test_broken_connections_do_not_keep_their_streams() -> None:
    gateway = Gateway()
    gateway.failover.on_failure(gateway.stream("s"), eof("a-1"))
    stream = weakref.ref(gateway.streams.pop("s"))
    gc.collect()
    assert stream() is None


async def test_refused_connection_is_no_evidence() -> None:
    gateway = Gateway()
    gateway.failover.on_failure(gateway.new_request("s"), ev.AttemptBroken(E2, "a-1", Break.REFUSED, "", spends=False))
    gateway.end_launch("a-1")
    assert gateway.times_blamed == {}
