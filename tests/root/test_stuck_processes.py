"""A process in state D that survives SIGKILL is reported with its wait channel and is not treated as gone."""

import asyncio
from pathlib import Path

import psutil
import pytest

from infctl.adapters.pidfd import pidfd_send_signal
from infctl_daemon.proc import cgroupfs, kill
from infctl_daemon.proc.tree import ProcessTree, WatchedProcess
from tests.support.processes import container_cases as cases
from tests.support.processes.freezer import Freezer

pytestmark = [pytest.mark.root]
KINDS = ["session", "cgroup"]


@pytest.mark.parametrize("kind", KINDS)
async def test_unkillable_process_is_reported_once(
    kind: str, freezer: Freezer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kills: list[object] = []
    kill_cgroup = cgroupfs.kill
    monkeypatch.setattr(cgroupfs, "kill", lambda group: (kills.append(group), kill_cgroup(group))[1])
    driver = await cases.driver(kind, tmp_path)
    container = await driver.start(cases.order(tmp_path, ["/bin/sh", "-c", "sleep 600 & sleep 600 & wait"]))
    tree = ProcessTree(container.main, lambda process: None, container=container)
    tree.begin("main")
    await cases.until_grown(tree, 3)
    children = [psutil.Process(watched.ident.pid) for watched in tree.living if watched.ident != tree.main]
    await cases.until(lambda: all(child.cmdline() == ["sleep", "600"] for child in children), "the children run sleep")
    await tree.scan()  # until its exec, a child has the title of the shell
    stuck: WatchedProcess = next(w for w in tree.living if w.ident != tree.main)
    freezer.hold(stuck.ident.pid)
    kills.clear()  # of the driver's proof

    def send_signal(fd, number):
        kills.append(fd)
        pidfd_send_signal(fd, number)

    monkeypatch.setattr("infctl_daemon.proc.tree.pidfd_send_signal", send_signal)
    monkeypatch.setattr(kill, "pidfd_send_signal", send_signal)
    reports = []
    ending = asyncio.create_task(kill.kill_until_gone(tree, reports.append, every=0.3))
    try:
        await cases.until(lambda: reports, "it is reported")
        assert reports[0][0].text.startswith(f"sleep 600 (pid {stuck.ident.pid}) in state D in ")
        await asyncio.sleep(1.0)
        assert not ending.done() and [w.ident for w in tree.living] == [stuck.ident]
        assert not await container.remove(), "what holds a process is not removed"
        assert len(kills) == len(set(kills)) == (3 if kind == "session" else 1), "SIGKILL once, not at each look"
    finally:
        freezer.let_go()
    await asyncio.wait_for(ending, 10)
    assert not tree.living and await container.remove()
    tree.close()
