"""When a group's owner and member swap roles, the old and the new launch never overlap on a host."""

import asyncio
import os
import re
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import psutil
import pytest

from infctl_daemon.proc import procfs
from tests.support.clusters.loopback_hosts import Hosts, hosts_cluster
from tests.support.clusters.noded import until

pytestmark = [pytest.mark.faults, pytest.mark.simulated]
GRACE = 100.0  # the old engine leaves when the test lets it, and is not killed before


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Hosts]:
    async with hosts_cluster(tmp_path, ("a", "b")) as cluster:
        yield cluster


def find_launches(folder: Path) -> dict[str, set[str]]:
    """Of each host, the launches whose main processes live there: each has its key file in that host's folder."""
    by_node: dict[str, set[str]] = {}
    for process in psutil.process_iter():
        try:
            argv = " ".join(process.cmdline())  # none of a zombie
        except psutil.Error:
            continue
        if match := re.search(rf"{re.escape(str(folder))}/(\w+)/\S*/keys/(\S+)\.yaml", argv):
            by_node.setdefault(match[1], set()).add(match[2])
    return by_node


async def assert_no_overlap(folder: Path, history: dict[str, set[str]]) -> None:
    while True:
        by_node = find_launches(folder)
        for node, living in by_node.items():
            history.setdefault(node, set()).update(living)
            assert len(living) < 2, f"on {node} at once: {living}"
        await asyncio.sleep(0.02)


@pytest.mark.parametrize("killed", [False, True], ids=["daemon-stays", "daemon-killed-meanwhile"])
async def test_launches_never_overlap_on_a_host(cluster: Hosts, tmp_path: Path, killed: bool) -> None:
    """The old owner's engine does not leave when asked: the next launch waits for it there, and says so."""
    spec = cluster.spread(over=("a", "b"))
    spec = msgspec.structs.replace(spec, drain=msgspec.structs.replace(spec.drain, kill_grace=GRACE))
    await cluster.apply(spec)
    first = await cluster.ready("g")
    daemon = cluster.daemons["a"]
    old = [process for noded in cluster.daemons.values() for process in noded.part("g")]
    assert {node: len(names) for node, names in find_launches(tmp_path).items()} == {"a": 1, "b": 1}
    os.kill(old[0].pid, signal.SIGSTOP)
    history: dict[str, set[str]] = {}
    watching = asyncio.ensure_future(assert_no_overlap(tmp_path, history))
    try:
        swapped = cluster.spread(over=("b", "a"))
        await cluster.apply(msgspec.structs.replace(swapped, drain=spec.drain))

        async def is_wait_shown() -> bool:
            status = await cluster.status("g")
            return status.node == "b" and f"waiting for {first.launch} to exit on node/a" in status.message

        await until(is_wait_shown, 30, "the status says what is waited for")
        if killed:
            daemon.signal(signal.SIGKILL)
            await daemon.ended()
            daemon.start()
        os.kill(old[0].pid, signal.SIGCONT)
        second = await cluster.ready("g", not_launch=first.launch)
        assert second.node == "b" and not watching.done()
        parts = await cluster.parts(second.launch)
        assert {node: (part.node_rank, part.state) for node, part in parts.items()} == {
            "a": (1, "loaded"), "b": (0, "loaded"),
        }  # fmt: skip
        assert not any(procfs.is_alive(process.ident) for process in old)
        assert (await cluster.status("g", phase="ready")).node == "b"
        assert all(first.launch in names and second.launch in names for names in history.values()) and len(history) == 2
    finally:
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)


async def test_group_moved_to_absent_node_is_idle(cluster: Hosts) -> None:
    await cluster.apply(cluster.spread(over=("a",)))
    await cluster.ready("g")
    await cluster.status("g", phase="ready")
    await cluster.apply(cluster.spread(over=("z",)))
    assert (await cluster.status("g", phase="idle")).node == "a"
