"""The daemons as services: sd_notify, the watchdog, reload on SIGHUP, log fields and `--once`."""

import asyncio
import json
import os
import signal
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters.cluster import BIN, running
from tests.support.clusters.noded import CALM, Cluster, killed, node_cluster, until
from tests.support.monitoring.log_file import whole_lines
from tests.support.store.etcd import BINARIES, live_etcd

pytestmark = [pytest.mark.faults]


class Manager:
    """A notify socket, and the daemon that talks to it."""

    def __init__(self, folder: Path, endpoint: str, watchdog: float = 0.6) -> None:
        self.config = folder / "daemon.yaml"
        self.log = folder / "daemon.log"
        self.endpoint = endpoint
        self.messages: list[str] = []
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(str(folder / "notify"))
        self.socket.setblocking(False)
        usec = str(int(watchdog * 1e6))
        self.env = {**os.environ, "NOTIFY_SOCKET": str(folder / "notify"), "WATCHDOG_USEC": usec}
        self.process: subprocess.Popen[bytes] | None = None

    def write(self, **values: object) -> None:
        self.config.write_text(json.dumps({"endpoints": [self.endpoint], **values}))

    def start(self, program: str, *flags: str) -> None:
        with open(self.log, "ab") as log:
            argv = [str(BIN / program), "--config", str(self.config), *flags]
            self.process = subprocess.Popen(argv, env=self.env, stderr=log, stdout=log)
        self.reader = asyncio.get_running_loop().create_task(self._read())

    async def _read(self) -> None:
        while True:
            text = (await asyncio.get_running_loop().sock_recv(self.socket, 4096)).decode()
            self.messages += [line for line in text.split("\n") if not line.startswith("MONOTONIC_USEC=")]

    async def expect(self, *lines: str, seconds: float = 20.0) -> None:
        """Wait until these came in this order, after what an earlier call waited for."""

        async def find_end() -> int:
            position = 0
            for line in lines:
                position = (
                    next((i for i in range(position, len(self.messages)) if self.messages[i].startswith(line)), -1) + 1
                )
                if not position:
                    return 0
            return position

        end = await until(find_end, seconds, f"{lines} in {self.messages}\n{self.log.read_text()[-2000:]}")
        del self.messages[:end]

    def lines(self, event: str) -> list[dict[str, Any]]:
        records = [json.loads(line) for line in whole_lines(self.log).splitlines() if line.startswith("{")]
        return [line for line in records if line["event"] == event]

    async def reload(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGHUP)
        await self.expect("RELOADING=1", "READY=1", "STATUS=")

    async def close(self) -> None:
        assert self.process is not None
        self.reader.cancel()
        if self.process.poll() is None:
            self.process.kill()
        await asyncio.to_thread(self.process.wait, 10)
        self.socket.close()


@asynccontextmanager
async def managed(folder: Path) -> AsyncIterator[Manager]:
    async with live_etcd(BINARIES[0], folder / "etcd") as etcd:
        manager = Manager(folder, etcd.endpoint)
        try:
            yield manager
        finally:
            await manager.close()


async def test_sd_notify_life_cycle(tmp_path: Path) -> None:
    async with managed(tmp_path) as manager:
        manager.write()
        manager.start("infctl-noded", "--state-dir", str(tmp_path / "s"), "--run-dir", str(tmp_path / "r"))
        await manager.expect("READY=1", "STATUS=supervising", "WATCHDOG=1", "WATCHDOG=1")
        await manager.reload()
        assert manager.process is not None
        environ = Path(f"/proc/{manager.process.pid}/environ").read_bytes()
        assert b"NOTIFY_SOCKET" in environ  # it was told; what it starts is not, its environment is chosen
        manager.process.terminate()
        await manager.expect("STOPPING=1", "EXTEND_TIMEOUT_USEC=")
        assert await asyncio.to_thread(manager.process.wait, 45) == 0


async def test_frozen_daemon_misses_watchdog(tmp_path: Path) -> None:
    async with managed(tmp_path) as manager:
        manager.write()
        manager.start("infctl-noded", "--state-dir", str(tmp_path / "s"), "--run-dir", str(tmp_path / "r"))
        await manager.expect("READY=1", "WATCHDOG=1")
        assert manager.process is not None
        manager.process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(0.3)
        manager.messages.clear()
        await asyncio.sleep(1.0)
        assert manager.messages == []
        manager.process.send_signal(signal.SIGCONT)
        await manager.expect("WATCHDOG=1")


async def test_sighup_applies_changes_or_asks_for_restart(tmp_path: Path) -> None:
    async with managed(tmp_path) as manager:
        folders = {"stateDir": str(tmp_path / "s"), "runDir": str(tmp_path / "r")}
        manager.write(**folders)
        manager.start("infctl-noded")
        await manager.expect("READY=1")
        limits = {"stallSeconds": 3, "leaseTtlSeconds": 20}
        manager.write(**folders, logLevel="debug", limits=limits, cluster="other", stopGroupsOnExit=True)
        await manager.reload()
        reloaded = manager.lines("reloaded")[-1]
        assert reloaded["applied"] == {"logLevel": "debug", "limits.stallSeconds": 3.0, "stopGroupsOnExit": True}
        assert reloaded["needs_restart"] == ["cluster", "limits.leaseTtlSeconds"]

        manager.config.write_text("endpoints: [\nlogLevel: error\n")
        await manager.reload()
        assert "not valid YAML" in manager.lines("reload refused: nothing was changed")[-1]["problems"][0]
        assert len(manager.lines("reloaded")) == 1
        manager.write(**folders)
        await manager.reload()
        assert manager.lines("reloaded")[-1]["applied"] == {
            "logLevel": "info", "limits.stallSeconds": 2.0, "stopGroupsOnExit": False
        }  # fmt: skip
        assert manager.process is not None
        manager.write(**folders, stopGroupsOnExit=True)
        await manager.reload()
        manager.process.terminate()
        await asyncio.to_thread(manager.process.wait, 45)
        assert manager.lines("stopping")[-1]["groups"] == "stopped"


async def test_timer_longer_than_lease_needs_restart(tmp_path: Path) -> None:
    """The file is right in itself, but the lease keeps the length that it was granted with."""
    async with managed(tmp_path) as manager:
        folders = {"stateDir": str(tmp_path / "s"), "runDir": str(tmp_path / "r")}
        manager.write(**folders)
        manager.start("infctl-noded")
        await manager.expect("READY=1")
        manager.write(**folders, limits={"stallSeconds": 15, "leaseTtlSeconds": 30})
        await manager.reload()
        reloaded = manager.lines("reloaded")[-1]
        assert (reloaded["applied"], reloaded["needs_restart"]) == (
            {},
            ["limits.leaseTtlSeconds", "limits.stallSeconds"],
        )


async def test_the_gateway_reloads_too(tmp_path: Path) -> None:
    async with managed(tmp_path) as manager:
        fixed = {"listen": "127.0.0.1:0", "admin": "127.0.0.1:0", "stateDir": str(tmp_path / "s")}
        manager.write(**fixed)
        manager.start("infctl-gateway")
        await manager.expect("READY=1", "STATUS=", "WATCHDOG=1", "WATCHDOG=1")
        manager.write(**fixed, limits={"migrations": 7}, keepAliveSeconds=3)
        await manager.reload()
        reloaded = manager.lines("reloaded")[-1]
        assert (reloaded["applied"], reloaded["needs_restart"]) == ({"limits.migrations": 7}, ["keepAliveSeconds"])
        assert manager.process is not None
        manager.process.terminate()
        await manager.expect("STOPPING=1")
        assert await asyncio.to_thread(manager.process.wait, 45) == 0


@pytest.mark.simulated
async def test_fault_log_lines_share_fields(tmp_path: Path) -> None:
    """In the daemon's log and in the gateway's: one search finds all that was said of a fault."""
    async with running(tmp_path, ("a",), tp=1) as cluster:
        (before,) = await cluster.ready("a")
        launch = before.launch
        (await cluster.tree("a"))[0].kill()

        async def read_notices() -> list[Any]:
            return [notice for notice in await cluster.faults() if notice.launch == launch]

        notice = (await until(read_notices))[0]
        fields = {"pool": "tiny", "group": "a", "launch": launch, "generation": before.generation}
        fields |= {"reason": notice.reason, "fault_id": notice.fault_id}
        for name, event in (("noded", "fault written"), ("noded", "launch.failed"), ("gateway", "fault.seen")):

            async def read_lines(name: str = name, event: str = event) -> list[Any]:
                lines = [json.loads(line) for line in cluster.log(name).splitlines() if line.startswith("{")]
                return [line for line in lines if line["event"] == event and line.get("launch") == launch]

            line = (await until(read_lines, 10, f"{name} says {event!r}"))[0]
            assert {field: line.get(field) for field in fields} == fields, (name, line)


async def run_once(cluster: Cluster) -> tuple[int, str]:
    """`infctl-noded --once` over the same folders as the cluster's daemon."""
    argv = [str(BIN / "infctl-noded"), "--once", "--node", "n1", "--endpoints", cluster.etcd.endpoint]
    argv += ["--state-dir", str(cluster.noded.folder / "state"), "--run-dir", str(cluster.noded.folder / "run")]
    process = await asyncio.create_subprocess_exec(*argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    out, _ = await asyncio.wait_for(process.communicate(), 60)
    return process.returncode or 0, out.decode()


async def test_once_plans_and_changes_nothing(tmp_path: Path) -> None:
    async with node_cluster(tmp_path, start=False, limits=CALM) as cluster:
        code, out = await run_once(cluster)
        assert (code, out) == (0, "node n1, cluster default: 0 groups, no daemon running\n")
        await cluster.apply(cluster.spec())
        before = await cluster.store.range(cluster.keys.root)
        code, out = await run_once(cluster)
        assert code == 1
        assert out.splitlines()[1].split(None, 1) == ["group/a", "not running  claim and start a launch"]
        after = await cluster.store.range(cluster.keys.root)
        assert [kv.key for kv in after.kvs] == [kv.key for kv in before.kvs]
        assert not (cluster.noded.folder / "state").exists()

        cluster.noded.start()
        endpoint = await cluster.ready()
        code, out = await run_once(cluster)
        assert code == 0, out
        assert "1 groups, daemon running" in out
        assert f"launch {endpoint.launch}, generation {endpoint.generation}" in out and "nothing to do" in out

        cluster.noded.signal(signal.SIGKILL)
        await cluster.noded.ended()
        alive = cluster.noded.alive()
        code, out = await run_once(cluster)
        assert code == 1, out
        assert "no daemon running" in out and f"take over {endpoint.launch}, " in out
        assert cluster.noded.alive() == alive != []

        await killed(cluster.noded.pid("a", "scheduler_TP1"))
        code, out = await run_once(cluster)
        assert code == 1, out
        assert f"kill what is left of {endpoint.launch}, write its fault notice, claim and start a launch" in out


async def test_once_without_store_exits_3(tmp_path: Path) -> None:
    argv = [str(BIN / "infctl-noded"), "--once", "--endpoints", "127.0.0.1:9", "--state-dir", str(tmp_path / "s")]
    process = await asyncio.to_thread(subprocess.run, argv, capture_output=True, text=True, timeout=90)
    assert (process.returncode, process.stdout) == (3, "")
