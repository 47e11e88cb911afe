"""A group with an unkillable process reports where that process is blocked, and is not restarted meanwhile."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path

import pytest

from infctl_daemon.proc.kill import STUCK_AFTER
from tests.support.clusters.noded import killed, node_cluster
from tests.support.engines.engine_env import ENGINE_ENV
from tests.support.processes import container_cases as cases
from tests.support.processes.freezer import Freezer

pytestmark = [pytest.mark.root]

START_A_THREAD = "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()"


async def test_unkillable_process_blocks_relaunch(tmp_path: Path, freezer: Freezer) -> None:
    async with node_cluster(tmp_path) as cluster:
        await cluster.apply(cluster.spec())
        first = await cluster.ready()
        before = cluster.footprint()
        rank = cluster.noded.pid("a", "scheduler_TP1")
        try:
            freezer.hold(rank)
            killed_ms = time.time() * 1000
            os.kill(cluster.noded.pid("a", "main"), signal.SIGKILL)
            fault = await cluster.fault(first.launch)
            assert fault.at_ms - killed_ms < STUCK_AFTER * 1000, "told before anything is called stuck"
            stuck = await cluster.status(reason="stuck", seconds=STUCK_AFTER + 20)
            assert stuck.launch == fault.launch == first.launch
            assert stuck.processes == 1
            assert f"scheduler_TP1 (pid {rank}) in state D in " in stuck.message
            await asyncio.sleep(3.0)  # longer than the back-off before a launch
            assert (await cluster.status()).launch == first.launch, "nothing takes its place"
            assert await cluster.endpoint() is None
            assert before.living == {rank}, "all others are gone"
        finally:
            freezer.let_go()
        await cluster.nothing_left(before)
        second = await cluster.ready(not_launch=first.launch)
        assert second.generation > first.generation
        assert (await cluster.status(phase="ready")).reason == ""
        await cases.until(lambda: not Path(f"/proc/{rank}").exists(), "the process is gone")


@pytest.mark.parametrize("is_daemon_down", [False, True], ids=["daemon-up", "daemon-down"])
async def test_zombie_with_a_blocked_thread_blocks_relaunch(tmp_path, freezer, is_daemon_down):
    """Such a process is shown as defunct, and still holds its GPU's memory."""
    # SGLang's processes have many threads, the simulator's only one
    (tmp_path / "sitecustomize.py").write_text(START_A_THREAD)
    python_path = os.pathsep.join([str(tmp_path), ENGINE_ENV["PYTHONPATH"]])
    async with node_cluster(tmp_path) as cluster:
        await cluster.apply(cluster.spec(env={"PYTHONPATH": python_path}))
        first = await cluster.ready()
        before = cluster.footprint()
        zombie = cluster.noded.pid("a", "main")
        if is_daemon_down:
            cluster.noded.signal(signal.SIGKILL)
            await cluster.noded.ended()
        try:
            freezer.hold_thread(zombie)
            await killed(zombie)
            if is_daemon_down:
                cluster.noded.start()
            stuck = await cluster.status(reason="stuck")
            assert stuck.launch == first.launch
            assert f"(pid {zombie}) in state D in " in stuck.message
            assert await cluster.endpoint() is None
        finally:
            freezer.let_go()
        await cluster.nothing_left(before)
        second = await cluster.ready(not_launch=first.launch)
        assert second.generation > first.generation
