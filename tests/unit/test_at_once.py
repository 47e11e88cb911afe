"""A task that begins at once is a task like any other from its first step on."""

from __future__ import annotations

import asyncio
import contextvars
import sys

import pytest

from infctl_daemon.runtime.at_once import begin

place = contextvars.ContextVar("place", default="outside")


async def test_its_first_step_is_taken_by_who_makes_it_and_the_next_by_the_loop() -> None:
    steps: list[str] = []

    async def work() -> str:
        steps.append("first")
        await asyncio.sleep(0)
        steps.append("second")
        return "done"

    task = begin(work())
    assert steps == ["first"]
    assert await task == "done"
    assert steps == ["first", "second"]


async def test_what_never_waits_still_tells_its_result_or_its_error() -> None:
    async def work(*, well: bool) -> int:
        if not well:
            raise KeyError("no")
        return 7

    assert await begin(work(well=True)) == 7
    with pytest.raises(KeyError):
        await begin(work(well=False))


async def test_who_is_cancelled_while_it_waits_for_one_that_is_over_already_is_cancelled() -> None:
    async def work() -> int:
        return 7

    async def outer() -> int:
        return await begin(work())

    task = begin(outer())
    if sys.version_info >= (3, 12):  # there it never waited, and is over itself
        assert not task.cancel() and await task == 7
        return
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_it_sees_its_own_task_and_context_and_leaves_those_of_its_maker_alone() -> None:
    async def work() -> asyncio.Task[object] | None:
        place.set("inside")
        me = asyncio.current_task()
        await asyncio.sleep(0)
        assert asyncio.current_task() is me
        assert place.get() == "inside"
        return me

    maker = asyncio.current_task()
    task = begin(work())
    assert asyncio.current_task() is maker
    assert place.get() == "outside"
    assert await task is task


async def test_a_time_limit_that_its_first_step_set_holds() -> None:
    async def work() -> str:
        try:
            async with asyncio.timeout(0.01):
                await asyncio.sleep(10)
        except TimeoutError:
            return "in time"
        return "never"

    assert await begin(work()) == "in time"


@pytest.mark.parametrize("turns", [0, 1, 3])
async def test_cancelled_at_any_moment_it_ends_what_it_waits_for_first(turns: int) -> None:
    said: list[str] = []

    async def inner() -> None:
        try:
            await asyncio.sleep(10)
        finally:
            said.append("inner")

    async def work() -> None:
        try:
            await asyncio.create_task(inner())
        finally:
            said.append("outer")

    async def begun() -> None:
        try:
            await begin(inner())
        finally:
            said.append("outer")

    for of in (work, begun):
        said.clear()
        task = begin(of())
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert said in (["inner", "outer"], ["outer"])  # a task that never began has nothing to end
        assert said == ["inner", "outer"] or (of is work and not turns)
        assert task.cancelled()
