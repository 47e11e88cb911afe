"""The embedded etcd: one process per directory, which can be found again and stopped safely."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import asdict
from pathlib import Path

import psutil
import pytest

from infctl.adapters.etcd_binary import EtcdBinary, check_upgrade, command, find_etcd, packaged_etcd, parse_version
from infctl.adapters.etcd_cluster import EmbeddedCluster
from infctl.adapters.etcd_server import EmbeddedEtcd, RunningEtcd, start_ticks
from infctl.domain.errors import ConfigError, InfctlError, StartFailed
from infctl_daemon.proc import procfs
from tests.support.network.net import free_ports
from tests.support.processes.zombie import zombie_with_a_thread
from tests.support.store.etcd import BINARIES, store_on

every_etcd = pytest.mark.parametrize("binary", BINARIES, ids=lambda binary: binary.version_text)
needs_etcd = pytest.mark.skipif(not BINARIES, reason="no etcd on this machine")


@pytest.fixture
async def folder(tmp_path: Path) -> AsyncIterator[Path]:
    """A directory over which no etcd runs afterwards."""
    path = tmp_path / "etcd"
    yield path
    while (running := EmbeddedEtcd(path).running) is not None:
        os.kill(running.pid, signal.SIGKILL)
        await asyncio.sleep(0.05)


@every_etcd
async def test_restart_keeps_data_and_ports(binary: EtcdBinary, folder: Path) -> None:
    etcd = EmbeddedEtcd(folder, binary=binary.path)
    first = await etcd.start()
    async with store_on(first.endpoint) as store:
        await store.put("k", b"v")
        assert (await store.status()).version == binary.version_text == first.version
    assert await etcd.stop() and etcd.running is None and not etcd.pid_path.exists()
    assert not await etcd.stop()
    second = await etcd.start()
    assert second.client_port == first.client_port and second.pid != first.pid
    async with store_on(second.endpoint) as store:
        kv = await store.get("k")
        assert kv and kv.value == b"v"
    await etcd.stop()


@every_etcd
async def test_acknowledged_writes_survive_a_kill(binary: EtcdBinary, folder: Path) -> None:
    etcd = EmbeddedEtcd(folder, binary=binary.path)
    running = await etcd.start()
    async with store_on(running.endpoint) as store:
        for n in range(50):
            await store.put(f"k/{n}", b"")
        os.kill(running.pid, signal.SIGKILL)
    restarted = await etcd.start()
    async with store_on(restarted.endpoint) as store:
        surviving_keys = len((await store.range("k/")).kvs)
    await etcd.stop()
    # the release's own fault, of which its warning tells: the one write that a kill meets half done
    assert surviving_keys in ((49, 50) if binary.forgets else (50,))


@needs_etcd
async def test_restart_waits_for_the_ports_of_a_dying_member(folder):
    """A killed etcd can release its lock before its sockets. Its clients know only the old port."""
    client_port, peer_port = free_ports(2)
    folder.mkdir()
    etcd = EmbeddedEtcd(folder, unsafe_no_fsync=True)
    (folder / "etcd.json").write_text(json.dumps({"client_port": client_port, "peer_port": peer_port}))
    with zombie_with_a_thread(client_port, peer_port) as dying:
        record = RunningEtcd(dying.pid, procfs.stat(dying.pid).ident.start, client_port, peer_port, "3.5.1")
        etcd.pid_path.write_text(json.dumps(asdict(record)))
        starting = asyncio.create_task(etcd.start())
        await asyncio.sleep(0)  # it has looked for a running member
    restarted = await starting
    assert (restarted.client_port, restarted.peer_port) == (client_port, peer_port)
    assert restarted.pid != dying.pid and not etcd.attached


@needs_etcd
async def test_client_port_differs_from_peer_port(folder: Path) -> None:
    """A member's own was chosen, and nobody listens there yet: it looks free."""
    (port,) = free_ports(1)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "etcd.json").write_text(json.dumps({"client_port": port}))
    etcd = EmbeddedEtcd(folder, name="etcd-1", cluster={"etcd-1": port}, unsafe_no_fsync=True)
    try:
        running = await etcd.start()
        assert running.peer_port == port != running.client_port
    finally:
        await etcd.stop()


@needs_etcd
async def test_starting_twice_at_once_gives_one_process(folder: Path) -> None:
    starters = [EmbeddedEtcd(folder) for _ in range(3)]
    running = await asyncio.gather(*(etcd.start() for etcd in starters))
    assert len({etcd.pid for etcd in running}) == 1
    assert sorted(etcd.attached for etcd in starters) == [False, True, True]
    assert await starters[1].stop() and all(etcd.running is None for etcd in starters)


@needs_etcd
async def test_etcd_outlives_its_starter(folder: Path) -> None:
    code = (
        "import asyncio, sys; from infctl.adapters.etcd_server import EmbeddedEtcd;"
        "asyncio.run(EmbeddedEtcd(sys.argv[1]).start())"
    )
    await asyncio.to_thread(subprocess.run, [sys.executable, "-c", code, str(folder)], check=True, timeout=90)
    etcd = EmbeddedEtcd(folder)
    running = etcd.running
    assert running is not None and os.getsid(running.pid) == running.pid
    assert (await etcd.start()) == running and etcd.attached
    assert await etcd.stop() and etcd.running is None


@needs_etcd
async def test_etcd_is_found_without_its_pid_file(folder: Path) -> None:
    etcd = EmbeddedEtcd(folder)
    running = await etcd.start()
    etcd.pid_path.unlink()
    assert EmbeddedEtcd(folder).running == running
    etcd.pid_path.write_text("{not json")
    assert await EmbeddedEtcd(folder).start() == running
    assert await EmbeddedEtcd(folder).stop()


async def test_reused_pid_is_not_signalled(folder: Path) -> None:
    folder.mkdir()
    unrelated = await asyncio.create_subprocess_exec(sys.executable, "-c", "import time; time.sleep(60)")
    try:
        ticks = start_ticks(unrelated.pid)
        assert ticks
        etcd = EmbeddedEtcd(folder)
        stale = RunningEtcd(unrelated.pid, ticks - 1, 1, 2, "3.5.1")
        etcd.pid_path.write_text(json.dumps(asdict(stale)))
        assert etcd.running is None and not await etcd.stop()
        assert unrelated.returncode is None and start_ticks(unrelated.pid) == ticks
    finally:
        unrelated.kill()
        await unrelated.wait()


@needs_etcd
async def test_stop_timeout_kills_a_frozen_member(folder: Path) -> None:
    etcd = EmbeddedEtcd(folder)
    running = await etcd.start()
    os.kill(running.pid, signal.SIGSTOP)
    started = time.monotonic()
    assert await etcd.stop(timeout=0.3)
    assert time.monotonic() - started < 30 and not running.alive


@needs_etcd
async def test_failed_start_reports_the_cause(folder: Path) -> None:
    (port,) = free_ports(1)
    etcd = EmbeddedEtcd(folder, port, peer_port=port)
    with pytest.raises(StartFailed, match="address already in use"):
        await etcd.start(timeout=10)
    assert etcd.running is None


@needs_etcd
async def test_cancelled_start_leaves_no_process(folder: Path) -> None:
    etcd = EmbeddedEtcd(folder)
    starting = asyncio.create_task(etcd.start())
    await asyncio.sleep(0)  # it has spawned and waits to be ready
    assert etcd.running is not None
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert etcd.running is None


@needs_etcd
async def test_older_etcd_is_refused_on_newer_data(folder: Path) -> None:
    folder.mkdir()
    etcd = EmbeddedEtcd(folder)
    (folder / "etcd.json").write_text('{"version": "3.99.0"}')
    with pytest.raises(InfctlError) as caught:
        await etcd.start()
    assert caught.value.reason == "EtcdDowngrade" and etcd.running is None


def test_minor_downgrade_is_refused() -> None:
    binary = EtcdBinary(Path("etcd"), (3, 5, 1))
    for recorded in (None, "3.4.23", "3.5.0", "3.5.30"):
        check_upgrade(binary, recorded)
    for recorded in ("3.6.0", "4.0.0"):
        with pytest.raises(InfctlError):
            check_upgrade(binary, recorded)
    with pytest.raises(ConfigError):
        check_upgrade(binary, "new")


def _script(path: Path, version: str) -> str:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\necho 'etcd Version: {version}'\n")
    path.chmod(0o755)
    return str(path)


def test_binary_search_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    configured = _script(tmp_path / "configured", "3.5.16")
    from_env = _script(tmp_path / "named", "3.5.17")
    on_path = _script(tmp_path / "bin" / "etcd", "3.5.18")
    path = str(tmp_path / "bin")
    assert find_etcd(configured, {"INFCTL_ETCD": from_env, "PATH": path}).version == (3, 5, 16)
    assert find_etcd(None, {"INFCTL_ETCD": from_env, "PATH": path}).version == (3, 5, 17)
    assert str(find_etcd(None, {"PATH": path}).path) == on_path
    wheel = Path(_script(tmp_path / "wheel", "3.5.1"))
    monkeypatch.setattr("infctl.adapters.etcd_binary.packaged_etcd", lambda: wheel)
    assert find_etcd(None, {"PATH": str(tmp_path)}).path == wheel
    monkeypatch.setattr("infctl.adapters.etcd_binary.packaged_etcd", lambda: None)
    monkeypatch.setattr("sys.executable", str(tmp_path / "bin" / "python"))
    assert str(find_etcd(None, {"PATH": str(tmp_path)}).path) == on_path, "beside this Python"
    with pytest.raises(ConfigError, match="not an executable"):
        find_etcd(None, {"INFCTL_ETCD": str(tmp_path / "none"), "PATH": path})


@pytest.mark.skipif(packaged_etcd() is None, reason="the etcd extra is not installed")
def test_the_wheel_of_the_extra_holds_a_working_etcd() -> None:
    wheel = packaged_etcd()
    assert wheel and find_etcd(wheel).version >= (3, 5, 0)


@pytest.mark.parametrize(
    ("version", "warnings"),
    [("3.4.23", 1), ("3.4.31", 0), ("3.5.0", 2), ("3.5.2", 2), ("3.5.3", 1), ("3.5.13", 0), ("3.6.4", 0)],
)
def test_known_bad_releases_are_named(version: str, warnings: int) -> None:
    parsed = parse_version(f"etcd Version: {version}\nGit SHA: Not provided\n")
    assert len(EtcdBinary(Path("etcd"), parsed).warnings) == warnings


def test_unknown_version_output_is_refused() -> None:
    with pytest.raises(ConfigError):
        parse_version("vim 9")


def _argv(version: tuple[int, int, int], members: int = 1, **options: bool) -> list[str]:
    return command(
        EtcdBinary(Path("etcd"), version),
        name="a",
        data_dir=Path("/d"),
        client_url="http://127.0.0.1:1",
        peer_url="http://127.0.0.1:2",
        cluster={chr(97 + n): f"http://127.0.0.1:{n + 2}" for n in range(members)},
        **options,
    )


def test_the_flags_follow_the_version() -> None:
    assert "--logger" in _argv((3, 4, 23)) and "--logger" not in _argv((3, 5, 1))
    assert "--experimental-watch-progress-notify-interval" in _argv((3, 5, 1))
    assert "--watch-progress-notify-interval" in _argv((3, 6, 0))
    assert "--unsafe-no-fsync" in _argv((3, 5, 1), unsafe_no_fsync=True)
    assert "--unsafe-no-fsync" not in _argv((3, 4, 23), unsafe_no_fsync=True)
    assert "--unsafe-no-fsync" not in _argv((3, 5, 1))


def test_only_a_single_member_has_short_elections() -> None:
    assert "--election-timeout" in _argv((3, 5, 1)) and "--election-timeout" not in _argv((3, 5, 1), 3)


def test_zombie_or_missing_pid_is_not_alive() -> None:
    child = subprocess.Popen(["true"])
    deadline = time.monotonic() + 45
    while start_ticks(child.pid) is not None:
        assert time.monotonic() < deadline
        time.sleep(0.005)
    assert not RunningEtcd(child.pid, 0, 1, 2, "3.5.1").alive
    child.wait()
    assert start_ticks(child.pid) is None


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("etcd", BINARIES, ids=lambda etcd: etcd.version_text)
async def test_data_from_a_cluster_with_ports_opens_without_any(tmp_path, etcd, size):
    for starts, is_private in enumerate((False, True, True), start=1):
        cluster = EmbeddedCluster(tmp_path / "a, b", size, binary=etcd.path, private=is_private)
        try:
            members = await cluster.start(120)
            async with store_on(members[-1].endpoint) as store:
                await store.put("starts", b"", timeout=30)
                assert (await store.get("starts")).version == starts
            assert any(psutil.Process(member.pid).net_connections() for member in members) != is_private
        finally:
            await cluster.stop()
