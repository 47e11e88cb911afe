"""Launches in a cgroup and in a transient systemd unit pass the same cases as launches in a session."""

import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from infctl.domain.errors import ConfigError, StartFailed
from infctl_daemon.proc import cgroupfs, drivers, procfs
from infctl_daemon.proc.container import ResourceLimits
from tests.support.needs import need
from tests.support.processes import container_cases as cases
from tests.support.processes.real_systemd import RealSystemd

pytestmark = [pytest.mark.root]
NAMES = [case.__name__ for case in cases.CASES]


@pytest.fixture
def cgroups(tmp_path: Path) -> Iterator[Path]:
    """Provide the parent cgroup, and check afterwards that this test left no cgroup in it."""
    parent = drivers.cgroup_parent()
    need(parent if isinstance(parent, str) else "")
    assert isinstance(parent, Path)
    yield parent
    assert list(parent.glob(f"infctl-*.{drivers.mark_of(tmp_path / 'state')}")) == []


@pytest.mark.parametrize("case", cases.CASES, ids=NAMES)
async def test_a_cgroup(case: cases.Case, cgroups: Path, tmp_path: Path) -> None:
    await cases.held(case, "cgroup", tmp_path)


@pytest.mark.parametrize("name", NAMES)
def test_a_systemd_unit(name: str, systemd: RealSystemd) -> None:
    process = systemd.run(
        sys.executable,
        "-m",
        "tests.support.processes.container_cases",
        "systemd",
        "/run/cases",
        name,
        check=False,
        timeout=90,
    )
    assert process.returncode == 0, process.stdout + process.stderr
    leftover_units = systemd.run("systemctl", "list-units", "--all", "--plain", "--no-legend", "infctl-*").stdout
    assert leftover_units == ""


def test_systemd_is_preferred(systemd: RealSystemd) -> None:
    script = (
        "import asyncio, pathlib; from infctl_daemon.proc import drivers;"
        "at = pathlib.Path('/run/choice'); print(asyncio.run(drivers.choose(at / 'state', at / 'run')).text)"
    )
    assert systemd.run(sys.executable, "-c", script).stdout == "systemd\n"


async def test_cgroup_is_chosen_without_systemd(cgroups: Path, tmp_path: Path) -> None:
    need("PID 1 is systemd here" if not drivers.find_systemd_problem() else "")
    choice = await drivers.choose(tmp_path / "state", tmp_path / "run")
    assert choice.text == "cgroup (no systemd: PID 1 is not systemd)"
    assert list(tmp_path.rglob("*.log")) == list(tmp_path.rglob("*.order")) == []


async def test_driver_that_fails_self_test_is_skipped(
    cgroups: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cgroupfs, "pids", lambda group: frozenset())
    choice = await drivers.choose(tmp_path / "state", tmp_path / "run", ["cgroup", "session"])
    assert choice.text == "session (no cgroup: self-test failed: a started process is not listed)"
    with pytest.raises(ConfigError, match="a started process is not listed"):
        await drivers.choose(tmp_path / "state", tmp_path / "run", ["cgroup"])


async def test_memory_limit_is_enforced_or_refused(cgroups: Path, tmp_path: Path) -> None:
    driver = await cases.driver("cgroup", tmp_path)
    order = cases.order(tmp_path, [sys.executable, "-S", "-c", "x = b'x' * 500_000_000; import time; time.sleep(60)"])
    limited = replace(order, limits=ResourceLimits(memory_bytes=64 << 20))
    if "memory" not in cgroupfs.controllers(cgroups):
        with pytest.raises(StartFailed, match="no cgroup controller for memory"):
            await driver.start(limited)
        assert await driver.names() == []
        return
    if "memory" not in (cgroups / "cgroup.subtree_control").read_text().split():
        pytest.skip(f"the driver would enable the memory controller in the host's {cgroups}")
    container = await driver.start(limited)
    assert await cases.ended(container) == "signal 9"
    assert container.oom_kills() > 0
    await cases.nothing_left(driver, container)


async def test_sweep_removes_only_empty_unrecorded_containers(cgroups: Path, tmp_path: Path) -> None:
    driver = await cases.driver("cgroup", tmp_path)
    ended, recorded, running = [await driver.start(cases.order(tmp_path, ["/bin/sleep", "600"])) for _ in range(3)]
    for container in (ended, recorded):
        assert container.kill()
        assert await cases.ended(container) == "signal 9"
    await cases.until(lambda: not (ended.pids() or recorded.pids()), "they are empty")
    assert await drivers.sweep(driver, {recorded.name}) == [ended.name]
    assert set(await driver.names()) == {recorded.name, running.name}
    assert procfs.is_alive(running.main)
    running.kill()
    assert await cases.ended(running) == "signal 9"
    for container in (recorded, running):
        await cases.nothing_left(driver, container)
