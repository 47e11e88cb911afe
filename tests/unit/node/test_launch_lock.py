"""One launch of a group at a time on a host."""

import asyncio

from infctl_daemon.node.launch_lock import LaunchLock


def never() -> bool:
    return False


async def settle() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


async def test_launch_waits_for_holder() -> None:
    lock = LaunchLock()
    assert await lock.enter("g", "g-1", never)
    second = asyncio.ensure_future(lock.enter("g", "g-2", never))
    await settle()
    assert not second.done() and lock.describe_blockers("g", "g-2") == "g-1"
    lock.leave("g", "g-1")
    assert await second and lock.describe_blockers("g", "g-2") == ""


async def test_only_one_waiter_enters() -> None:
    lock = LaunchLock()
    lock.register("g", "g-1")
    waiting = [asyncio.ensure_future(lock.enter("g", name, never)) for name in ("g-2", "g-3")]
    await settle()
    lock.leave("g", "g-1")
    await settle()
    assert [waiter.done() for waiter in waiting] == [True, False]
    lock.leave("g", "g-2")
    assert await waiting[1]


async def test_given_up_launch_does_not_enter() -> None:
    lock = LaunchLock()
    ending = False
    lock.register("g", "g-1")
    waiting = asyncio.ensure_future(lock.enter("g", "g-2", lambda: ending))
    await settle()
    ending = True
    lock.wake("g")
    assert await waiting is False
    lock.leave("g", "g-2")
    assert lock.describe_blockers("g", "g-3") == "g-1"


async def test_waits_for_all_adopted_launches() -> None:
    lock = LaunchLock()
    lock.register("g", "g-1")
    lock.register("g", "g-2")
    waiting = asyncio.ensure_future(lock.enter("g", "g-3", never))
    for name in ("g-1", "g-2"):
        await settle()
        assert not waiting.done()
        lock.leave("g", name)
    assert await waiting


async def test_groups_do_not_wait_for_each_other() -> None:
    lock = LaunchLock()
    assert await lock.enter("g", "g-1", never) and await lock.enter("h", "h-1", never)
