"""The set of background tasks."""

import asyncio

from structlog.testing import capture_logs

from infctl_daemon.runtime.tasks import TaskSet, cancel_and_wait


async def test_failure_is_logged_and_cancellation_is_not():
    async def fail():
        raise OSError("disk full")

    tasks = TaskSet()
    with capture_logs() as lines:
        tasks.start(asyncio.sleep(60))
        await asyncio.wait([tasks.start(fail(), "write")])
        await cancel_and_wait(*tasks)
    assert [(line["task"], str(line["exc_info"])) for line in lines] == [("write", "disk full")]
    assert not tasks


async def test_name_is_free_when_result_arrives():
    """Otherwise a group would drop the retry of a store write as a duplicate."""
    tasks = TaskSet()
    events = asyncio.Queue()
    tasks.start(events.put("failed"), "claim")
    assert tasks.is_running("claim")
    await events.get()
    assert not tasks.is_running("claim")
