"""What can wait does so until an engine's frames are through, and never for long."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from infctl_daemon.gateway import lull as module
from infctl_daemon.gateway.lull import Lull
from tests.support.alike import post, scene_in
from tests.support.witness import until

COUNTLESS = 10**9


async def test_nothing_waits_where_no_frames_come():
    done = []
    Lull().then(lambda: done.append(1))
    assert done == [1]


@pytest.fixture
def clock(monkeypatch):
    """Stands still unless `now` is set."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(module, "PATIENCE", 600.0)
    return clock


async def test_work_waits_for_silence_behind_the_next_frames_however_long_those_took(clock):
    lull, done = Lull(), []
    lull.frames(0.0, 1, COUNTLESS)
    lull.then(lambda: done.append(1))
    clock.now = 2.0
    await asyncio.sleep(0.02)
    assert not done, "this lull may be nearly over"
    lull.frames(1.0, 1, COUNTLESS)
    await asyncio.sleep(0.02)
    assert not done, "a long round is no silence"
    clock.now = 3.0
    await until(lambda: done == [1], 20, "it is done")


async def test_work_begins_at_once_when_each_stream_had_its_frame_of_this_step(clock):
    lull, done = Lull(), []
    lull.frames(0.0, 60, 100)
    lull.then(lambda: done.append(1))
    clock.now = 1.0
    lull.frames(1.0, 60, 100)
    assert not done, "the first ones were of another step"
    lull.frames(1.0, 40, 100)
    assert done == [1]


async def test_work_lets_a_first_token_go_first_and_does_not_wait_for_a_long_prefill(clock):
    lull, done = Lull(), []
    lull.frames(0.0, 100, 100)
    lull.then(lambda: done.append(1))
    lull.awaited += 1
    lull.frames(0.0, 100, 100)
    await asyncio.sleep(0.02)
    assert not done
    clock.now = 1.0
    await until(lambda: done == [1], 20, "the engine is silent")


async def test_a_first_token_is_awaited_until_it_comes_or_its_client_goes(tmp_path):
    async with scene_in(tmp_path) as scene:
        lull = scene.core._lull
        scene.speaks.clear()
        goes, stays = await scene.connect(), await scene.connect()
        for _, writer in (goes, stays):
            writer.write(post())
        await until(lambda: len(scene.heard) == lull.awaited == 2, 20, "both are awaited")
        goes[1].close()
        await until(lambda: lull.awaited == 1, 20, "one has gone")
        scene.speaks.set()
        assert (await scene.ask(b"", stays))[0] == 200 and lull.awaited == 0


async def test_frames_without_an_end_hold_nothing_up_for_ever():
    lull, done = Lull(), []
    lull.frames(time.monotonic(), 1, COUNTLESS)
    lull.then(lambda: done.append(1))
    async with asyncio.timeout(20):
        while not done:
            lull.frames(time.monotonic(), 1, COUNTLESS)
            await asyncio.sleep(0)
    assert done == [1]
