"""A group with an unkillable process reports where that process is blocked. Only its GPU memory delays a restart."""

import asyncio
import contextlib
import os
import signal
import time
from pathlib import Path

import pytest

from infctl.store.codec import decode
from infctl.store.records.cluster import EventRecord
from infctl_daemon.proc.kill import STUCK_AFTER
from tests.support.clients.stream_client import body, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.noded import killed, node_cluster
from tests.support.engines.engine_env import ENGINE_ENV
from tests.support.gpu.gpu_cluster import SPEC, wait_for_message, wait_for_sample, watching
from tests.support.gpu.gpus import FakeGpus
from tests.support.processes import container_cases as cases
from tests.support.processes.freezer import Freezer, state

pytestmark = [pytest.mark.root]

START_A_THREAD = "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()"


async def test_unkillable_rank_delays_the_restart_while_it_holds_gpu_memory(tmp_path: Path, freezer: Freezer) -> None:
    with contextlib.closing(FakeGpus(tmp_path)) as gpus:
        settings = {"gpus": {"a": [0, 1]}, **watching(tmp_path, gpus), **SPEC}
        async with running(tmp_path / "c", ["a"], tp=2, **settings) as cluster:
            (first,) = await cluster.ready("a")
            rank = await cluster.rank("a", 1)
            gpus.nvml.gpu(1, owner=f"{rank.pid} {60 << 30}")
            gpus.nvml.gpu(3, used=40 << 30)  # it has no owner, but is on no GPU of this group
            await wait_for_sample(cluster)
            try:
                freezer.hold(rank.pid)
                killed_ms = time.time() * 1000
                rank.parent().kill()
                await wait_for_message(cluster, "a", f"scheduler_TP1 (pid {rank.pid}) in state D in ", seconds=30)
                (fault,) = await cluster.faults()
                assert fault.at_ms - killed_ms < STUCK_AFTER * 1000, "told before anything is called stuck"
                await asyncio.sleep(STUCK_AFTER + 1)  # the daemon looks again
                status = await cluster.status("a")
                assert (status.reason, status.launch, status.processes) == ("stuck", first.launch, 1)
                assert await cluster.endpoint("a") is None
                assert [event.kind for event in await cluster.events()].count("group.stuck") == 1

                gpus.nvml.gpu(1, owner=f"{rank.pid} 0")
                await cluster.ready("a", above=first.generation, timeout=60)
                assert (await watch(cluster.url, body(tokens=5))).done
                assert (await cluster.status("a")).reason == ""
                assert state(rank.pid) == "D"
            finally:
                freezer.let_go()
            await cases.until(lambda: not rank.is_running(), "the rank is gone")
            assert (await watch(cluster.url, body(tokens=5))).done


@pytest.mark.parametrize("is_daemon_down", [False, True], ids=["daemon-up", "daemon-down"])
async def test_group_restarts_beside_a_zombie_with_a_blocked_thread(tmp_path, freezer, is_daemon_down):
    """Such a process is shown as defunct, and still holds its port."""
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
            second = await cluster.ready(not_launch=first.launch)
            assert second.generation > first.generation
            assert second.url != first.url
            events = (decode(EventRecord, kv.value) for kv in (await cluster.store.range(cluster.keys.events)).kvs)
            (stuck,) = (event for event in events if event.kind == "group.stuck")
            assert f"(pid {zombie}) in state D in " in stuck.message
        finally:
            freezer.let_go()
        await cluster.nothing_left(before, 60)
