"""Stall detection: silence alone is not enough, and progress clears a stall."""

import asyncio
import contextlib
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from infctl.domain.model import Limits
from infctl.domain.request.events import Break
from infctl_daemon.gateway.health import stall_detector as module
from infctl_daemon.gateway.health.stall_detector import StallDetector
from infctl_daemon.gateway.upstream.connect_error import OwnTrouble
from tests.support.clients.stream_client import until

LIMITS = Limits(loads_poll=0.05, stall=0.3, probe=0.1)


class Worker:
    """A heartbeat that moves until it is told not to."""

    def __init__(self):
        self.moving = True
        self.answers = True
        self.heartbeat = 0.0
        self.probe_count = 0

    async def probe(self, launch, timeout):
        self.probe_count += 1
        if not self.answers:
            await asyncio.sleep(timeout)
            return None
        if self.moving:
            self.heartbeat += 1
        return self.heartbeat


@pytest.fixture(autouse=True)
def short_tick(monkeypatch):
    monkeypatch.setattr(module, "TICK_SECONDS", 0.02)


@contextlib.asynccontextmanager
async def watching(worker, streams=1):
    frozen: list[str] = []
    detector = StallDetector(
        SimpleNamespace(limits=LIMITS), worker.probe, lambda launch, why, seconds, unreachable: frozen.append(why), {}
    )
    detector.streams("a-1", streams)
    task = asyncio.create_task(detector.run())
    try:
        yield detector, frozen
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_silence_with_a_moving_heartbeat_is_fine():
    async with watching(Worker()) as (_, frozen):
        await asyncio.sleep(0.8)
        assert frozen == []


async def test_silence_with_a_still_heartbeat_is_frozen():
    worker = Worker()
    async with watching(worker) as (_, frozen):
        await asyncio.sleep(0.1)
        worker.moving = False
        await until(lambda: frozen, 20, "frozen")
        assert "did not move" in frozen[0]


async def test_slow_heartbeat_is_no_stall():
    """One prefill after another: the scheduler shows itself after each chunk only."""
    worker = Worker()
    worker.moving = False
    async with watching(worker) as (detector, frozen):
        detector._context.limits = replace(LIMITS, stall=1.0)  # a busy machine may hold us up for most of it
        for _ in range(10):
            worker.heartbeat += 1
            await asyncio.sleep(0.2)
        assert frozen == []


async def test_stall_is_timed_from_the_last_frame():
    worker = Worker()
    async with watching(worker) as (detector, frozen):
        detector._context.limits = replace(LIMITS, loads_poll=60.0, stall=2.0)
        await asyncio.sleep(0.1)
        worker.heartbeat = worker.heartbeat + 1
        worker.moving = False
        last = detector.frame_at["a-1"] = asyncio.get_running_loop().time()
        await until(lambda: frozen, 20, "frozen")
        assert asyncio.get_running_loop().time() - last < 30


async def test_silence_without_an_answer_is_frozen():
    worker = Worker()
    async with watching(worker) as (_, frozen):
        await asyncio.sleep(0.1)
        worker.answers = False
        await until(lambda: frozen, 20, "frozen")
        assert "did not answer" in frozen[0]


async def test_tokens_with_a_still_heartbeat_are_fine():
    worker = Worker()
    worker.moving = False
    async with watching(worker) as (detector, frozen):
        detector._context.limits = replace(LIMITS, stall=1.0)
        loop = asyncio.get_running_loop()
        for _ in range(100):
            detector.frame_at["a-1"] = loop.time()
            await asyncio.sleep(0.02)
        assert frozen == []


async def test_idle_worker_is_not_probed():
    worker = Worker()
    worker.answers = False
    async with watching(worker, streams=0) as (_, frozen):
        await asyncio.sleep(0.6)
        assert frozen == [] and worker.probe_count == 0


async def test_idle_time_is_no_stall():
    worker = Worker()
    async with watching(worker) as (detector, frozen):
        detector.streams("a-1", 0)
        worker.answers = False
        await asyncio.sleep(0.5)
        began = asyncio.get_running_loop().time()
        detector.streams("a-1", 1)
        await until(lambda: frozen, 20, "frozen")
        assert asyncio.get_running_loop().time() - began >= LIMITS.stall


@pytest.mark.parametrize("trouble", ["no descriptors", "stalled loop"])
async def test_a_probe_that_the_gateway_spoiled_proves_nothing(trouble, monkeypatch):
    monkeypatch.setattr(module, "LATE_SECONDS", 0.01)
    probes = []

    async def probe(launch, timeout):
        probes.append(time.monotonic())
        if trouble == "no descriptors":
            raise OwnTrouble(Break.NO_RESOURCES, trouble)
        time.sleep(2 * timeout)  # noqa: ASYNC251
        await asyncio.sleep(0.001)

    async with watching(SimpleNamespace(probe=probe)) as (_, frozen):
        await until(lambda: len(probes) > 3 and probes[-2] - probes[0] > 2 * LIMITS.stall, 20, "the stall time is over")
        assert frozen == []
