"""What can wait does so until an engine's frames are through, and never for long."""

import asyncio
import time

from infctl_daemon.gateway import lull as module
from infctl_daemon.gateway.lull import Lull
from tests.support.witness import until


async def test_nothing_waits_where_no_frames_come():
    done = []
    Lull().then(lambda: done.append(1))
    assert done == [1]


async def test_work_waits_for_the_end_of_the_next_frames(monkeypatch):
    monkeypatch.setattr(module, "PATIENCE", 600.0)
    lull, done = Lull(), []
    lull.frames(time.monotonic())
    lull.then(lambda: done.append(1))
    await asyncio.sleep(0.02)
    assert not done, "this lull may be nearly over"
    end = time.monotonic() + 0.02
    while time.monotonic() < end:
        lull.frames(time.monotonic())
        await asyncio.sleep(0)
    assert not done, "frames still come"
    lull.frames(time.monotonic())
    await until(lambda: done == [1], 20, "it is done")


async def test_frames_without_an_end_hold_nothing_up_for_ever():
    lull, done = Lull(), []
    lull.frames(time.monotonic())
    lull.then(lambda: done.append(1))
    async with asyncio.timeout(20):
        while not done:
            lull.frames(time.monotonic())
            await asyncio.sleep(0)
    assert done == [1]
