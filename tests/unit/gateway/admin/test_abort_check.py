"""Cancel-to-idle: which load reports count, and when excess requests raise an alarm."""

import asyncio
import itertools
from types import SimpleNamespace
from typing import Any

from infctl.domain.request.abort_check import ALARM_AFTER, AbortLatency, Excess, have_all_advanced
from infctl_daemon.gateway.admin.abort_check import AbortCheck
from infctl_daemon.gateway.metrics import CANCEL_TO_IDLE, WASTED
from infctl_daemon.gateway.telemetry.latency import LatencyTracker
from infctl_daemon.runtime.metrics import Histogram, MetricStore
from tests.support.store.memory_store import MemoryStore
from tests.unit.gateway.fake_streams import context


def test_lasting_excess_alarms_once() -> None:
    excess, alarm = Excess().step(3, 2, 10.0)
    assert not alarm
    excess, alarm = excess.step(3, 2, 10.0 + ALARM_AFTER)
    assert alarm
    assert excess.step(3, 2, 99.0)[1] is False
    excess, _ = excess.step(2, 2, 100.0)
    assert excess == Excess(), "over: the next one begins anew"


def test_interrupted_excess_does_not_alarm() -> None:
    excess, _ = Excess().step(3, 2, 0.0)
    excess, _ = excess.step(2, 2, 4.0)
    excess, alarm = excess.step(3, 2, ALARM_AFTER + 1)
    assert not alarm and excess.since == ALARM_AFTER + 1


def test_counts_are_fresh_when_every_scheduler_wrote_again() -> None:
    assert have_all_advanced((1.0, 1.0), (2.0, 2.0))
    assert not have_all_advanced((1.0, 1.0), (2.0, 1.0))
    assert not have_all_advanced((), (2.0,)) and not have_all_advanced((), ())


def test_abort_latency_quantiles() -> None:
    times = AbortLatency()
    assert times.summary() == {"count": 0, "p50_ms": 0.0, "p99_ms": 0.0, "max_ms": 0.0}
    for n in range(1, 1001):
        times.add(n / 1000.0)
    assert times.summary() == {"count": 1000, "p50_ms": 745.0, "p99_ms": 995.0, "max_ms": 1000.0}


async def test_wasted_tokens_are_estimated_from_itl() -> None:
    stamps = itertools.count(1.0)

    async def loads(launch: str, timeout: float) -> list[Any]:
        return [SimpleNamespace(num_running_reqs=0, num_waiting_reqs=0, timestamp=next(stamps))]

    tracker = LatencyTracker()
    metrics = MetricStore()
    clock = itertools.count(100.0)
    tracker.first_token("it", "a-1", 0.1, 0.0)
    tracker.ended("it", "a-1", tokens=11, now=1.0)  # a tenth of a second for each
    engines = SimpleNamespace(loads=loads)
    table = SimpleNamespace(record=lambda launch: "there", fault_of=lambda launch: None, load={})
    check = AbortCheck(context(now=lambda: next(clock), metrics=metrics), table, engines, None, tracker, MemoryStore())
    check.aborted("a-1")
    await asyncio.wait_for(check._tasks["a-1"], 60)
    (seconds,) = metrics.rows(CANCEL_TO_IDLE).values()
    assert isinstance(seconds, Histogram)
    assert metrics.rows(WASTED)[()] == round(seconds.total / 0.1) > 0
