"""When a silent etcd stream is pinged and when it times out, using a manual clock."""

import asyncio
import heapq
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import uvloop

from infctl.adapters.etcd.liveness import DOUBT_S, Liveness


class FakeLoop:
    """Only `time` and `call_at`."""

    def __init__(self) -> None:
        self.now = 100.0
        self.timer_count = 0
        self._heap: list[Any] = []

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], None]) -> Any:
        handle = FakeTimer(when, callback)
        self.timer_count += 1
        heapq.heappush(self._heap, (when, self.timer_count, handle))
        return handle

    def advance(self, seconds: float) -> None:
        until = self.now + seconds
        while self._heap and self._heap[0][0] <= until:
            when, _, handle = heapq.heappop(self._heap)
            self.now = when
            if handle.live:
                handle.callback()
        self.now = until


class FakeTimer:
    def __init__(self, when: float, callback: Callable[[], None]) -> None:
        self._when = when
        self.callback = callback
        self.live = True

    def when(self) -> float:
        return self._when

    def cancel(self) -> None:
        self.live = False


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch) -> FakeLoop:
    fake = FakeLoop()
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: fake)
    return fake


@pytest.fixture
def log() -> list[tuple[str, float]]:
    return []


@pytest.fixture
def liveness(loop: FakeLoop, log: list[tuple[str, float]]) -> Liveness:
    return Liveness(
        2.0, ping=lambda: log.append(("ask", loop.now - 100)), on_timeout=lambda _: log.append(("end", loop.now - 100))
    )


def receive(liveness: Liveness, quiet: float = 1.5) -> None:
    liveness.mark_received()
    liveness.start_waiting(quiet)


def test_stream_creation_times_out(liveness: Liveness, loop: FakeLoop, log: Any) -> None:
    loop.advance(60)
    assert log == [("end", 2.0)]


def test_silent_stream_is_pinged_then_times_out(liveness: Liveness, loop: FakeLoop, log: Any) -> None:
    receive(liveness)
    loop.advance(60)
    assert log == [("ask", 1.5), ("end", 3.5)]


def test_postponed_ping_waits_one_tick(liveness: Liveness, loop: FakeLoop, log: Any) -> None:
    liveness.postponed_until = lambda: min(loop.now, 130.0) + 1.5  # another stream gets responses for 30 s
    receive(liveness)
    loop.advance(60)
    assert log == [("ask", 32.0), ("end", 34.0)]


def test_responses_postpone_ping_without_new_timers(liveness: Liveness, loop: FakeLoop, log: Any) -> None:
    for _ in range(1000):
        receive(liveness)
        loop.advance(0.01)
    assert log == [] and loop.timer_count < 20
    loop.advance(1.5)
    assert [action for action, _ in log] == ["ask"]
    receive(liveness)
    loop.advance(1.4)
    assert [action for action, _ in log] == ["ask"]


def test_shorter_quiet_period_wins(liveness: Liveness, loop: FakeLoop, log: Any) -> None:
    receive(liveness, 10.0)
    receive(liveness, 0.3)
    loop.advance(0.3)
    assert log == [("ask", pytest.approx(0.3))]


def test_slow_reader_causes_no_timeout(liveness: Liveness, loop: FakeLoop, log: Any) -> None:
    liveness.mark_received()
    loop.advance(500)
    liveness.ping_now()
    loop.advance(500)
    assert log == []
    liveness.start_waiting(1.5)
    loop.advance(1.5)
    assert log == [("ask", pytest.approx(1001.5))]


def test_ping_now_has_short_timeout(liveness: Liveness, loop: FakeLoop, log: Any) -> None:
    receive(liveness)
    loop.advance(0.1)
    liveness.ping_now()
    assert log == [("ask", pytest.approx(0.1))]
    loop.advance(60)
    assert log[1:] == [("end", pytest.approx(0.1 + DOUBT_S))]
    liveness.ping_now()
    assert len(log) == 2


def test_ping_now_only_shortens_pending_ping(liveness: Liveness, loop: FakeLoop, log: Any) -> None:
    receive(liveness)
    loop.advance(1.6)
    liveness.ping_now()
    loop.advance(0.5)
    liveness.ping_now()
    loop.advance(60)
    assert log == [("ask", 1.5), ("end", pytest.approx(1.6 + DOUBT_S))]


def test_response_clears_ping_now(liveness: Liveness, loop: FakeLoop, log: Any) -> None:
    receive(liveness)
    liveness.ping_now()
    receive(liveness)
    loop.advance(1.4)
    assert [action for action, _ in log] == ["ask"]


def test_no_callback_after_stop(liveness: Liveness, loop: FakeLoop, log: Any) -> None:
    liveness.stop()
    liveness.ping_now()
    receive(liveness)
    loop.advance(60)
    assert log == []


def test_message_when_the_timer_is_due_on_uvloop():
    async def wait_for_ping():
        pinged = asyncio.Event()
        liveness = Liveness(0.0, ping=pinged.set, on_timeout=lambda _: None)
        liveness.mark_received()
        liveness.start_waiting(0.01)
        await asyncio.wait_for(pinged.wait(), 30)
        liveness.stop()
        return pinged.is_set()

    with ThreadPoolExecutor() as threads:  # its own thread leaves the other tests' event loop alone
        assert threads.submit(uvloop.run, wait_for_ping()).result()
