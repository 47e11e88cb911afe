"""`systemctl restart`, an upgrade and `systemctl stop` of the installed gateway unit, under load."""

import asyncio
import shutil
from pathlib import Path

import openai
import pytest

from infctl import __version__
from infctl.adapters.free_port import free_ports
from infctl.store.records.gateways import GatewayRecord
from tests.support.clients.openai_load import LIMITS, LongStream, engines, steady_load
from tests.support.clients.stream_client import until
from tests.support.processes.real_systemd import PROJECT, RealSystemd

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]

UNIT = "infctl-gateway.service"
CONFIG = "/etc/infctl/gateway.yaml"


def install(systemd: RealSystemd, config: str) -> Path:
    """Install the unit, to run from a copy of the code. Return the file that holds its version."""
    shutil.copytree(PROJECT / "infctl", systemd.shared / "infctl", dirs_exist_ok=True)
    systemd.write(CONFIG, config)
    systemd.run("infctl-noded", "install", "--gateway", "--force")
    drop_in = f"[Service]\nEnvironment=PYTHONPATH=/srv/shared:{PROJECT}/daemon\n"
    systemd.write(f"/etc/systemd/system/{UNIT}.d/zz-own.conf", drop_in)
    systemd.run("systemctl", "daemon-reload")
    return systemd.shared / "infctl" / "__init__.py"


async def test_restarts_cut_no_stream_and_a_stop_leaves_nothing(systemd: RealSystemd, tmp_path: Path) -> None:
    async def systemctl(verb: str) -> int:
        return (await asyncio.to_thread(systemd.run, "systemctl", verb, UNIT, check=False, timeout=120)).returncode

    async def is_registered(version: str) -> bool:
        record = await cluster.read_record(cluster.keys.gateway("edge"), GatewayRecord)
        if not isinstance(record, GatewayRecord) or record.version != version:
            return False
        return bool((await cluster.get(f"{record.stats['admin']}/v1/status"))["routable"])

    async with engines(tmp_path) as workers:
        cluster = workers.cluster
        port, admin = free_ports(2)
        url = f"http://127.0.0.1:{port}"
        expected = await LongStream(cluster.url).task
        config = f"name: edge\nendpoints: [{cluster.etcd.endpoint}]\nstopGraceSeconds: 0.5\n"
        config += f"listen: 127.0.0.1:{port}\nadmin: 127.0.0.1:{admin}\n{LIMITS}"
        version = await asyncio.to_thread(install, systemd, config)
        assert await systemctl("start") == 0
        await until(lambda: is_registered(__version__), 60, "the gateway serves", every=0.1)
        await workers.hold()

        async with steady_load(url) as load:
            streams = [await LongStream(url).started()]
            assert await systemctl("restart") == 0
            await load.serves_more()

            streams.append(await LongStream(url).started())
            systemd.write(CONFIG, f"{config}misspelt: 1\n")
            assert await systemctl("restart") != 0
            await load.serves_more()

            systemd.write(CONFIG, config)
            version.write_text(version.read_text().replace(__version__, "99.0.0"))
            assert await systemctl("restart") == 0
            await until(lambda: is_registered("99.0.0"), 60, "the new code serves", every=0.1)
            await load.serves_more()

            assert len(systemd.pids(UNIT)) == 4, "the main process, the gateway and two old ones"
            await workers.hold(0)
            assert [await stream.task for stream in streams] == [expected] * 2
            await until(lambda: len(systemd.pids(UNIT)) == 2, 60, "the old processes exit", every=0.2)
            await load.serves_more()
        assert systemd.show(UNIT)["ActiveState"] == "active"

        await workers.hold()
        stream = await LongStream(url).started()
        assert await systemctl("restart") == 0
        assert await systemctl("stop") == 0
        with pytest.raises(openai.APIError, match="shutting down"):
            await stream.task
        find_processes = ("pgrep", "--uid", "infctl-gateway")
        await until(lambda: not systemd.run(*find_processes, check=False).stdout, 60, "no process is left", every=0.2)
        assert systemd.show(UNIT)["Result"] == "success"


@pytest.mark.long
async def test_watchdog_restarts_stopped_child(systemd: RealSystemd) -> None:
    port = free_ports(1)[0]
    systemd.write(CONFIG, f'endpoints: ["127.0.0.1:1"]\nlisten: 127.0.0.1:{port}\nadmin: 127.0.0.1:0\n')
    systemd.run("infctl-noded", "install", "--gateway", "--force")
    systemd.write(f"/etc/systemd/system/{UNIT}.d/zz-own.conf", "[Service]\nWatchdogSec=8\n")
    systemd.run("systemctl", "daemon-reload")
    systemd.run("systemctl", "start", UNIT)
    main = systemd.show(UNIT)["MainPID"]
    child = systemd.run("pgrep", "--parent", main).stdout.strip()
    systemd.run("kill", "-STOP", child)
    systemd.until(UNIT, lambda s: s["ActiveState"] == "active" and s["MainPID"] not in (main, "0"), "it runs again")
    assert "Watchdog timeout" in systemd.journal(UNIT) and len(systemd.pids(UNIT)) == 2
    systemd.run("systemctl", "stop", UNIT)


@pytest.mark.long
async def test_systemctl_kill_after_failed_restart(systemd: RealSystemd) -> None:
    systemd.write(CONFIG, 'endpoints: ["127.0.0.1:1"]\nlisten: 127.0.0.1:0\nadmin: 127.0.0.1:0\n')
    systemd.run("infctl-noded", "install", "--gateway", "--force")
    systemd.run("systemctl", "daemon-reload")
    systemd.run("systemctl", "start", UNIT)
    systemd.write(CONFIG, "misspelt: 1\n")
    assert systemd.run("systemctl", "restart", UNIT, check=False).returncode != 0
    find_processes = ("pgrep", "--uid", "infctl-gateway")
    assert len(systemd.run(*find_processes).stdout.split()) == 1
    systemd.run("systemctl", "kill", UNIT)
    await until(lambda: not systemd.run(*find_processes, check=False).stdout, 60, "no process is left", every=0.2)


@pytest.mark.long
async def test_workers_restart_and_stop_under_systemd(systemd: RealSystemd, tmp_path: Path) -> None:
    async with engines(tmp_path) as sims:
        port, admin = free_ports(2)
        url = f"http://127.0.0.1:{port}"
        config = f"name: edge\nworkers: 2\nendpoints: [{sims.cluster.etcd.endpoint}]\n"
        await asyncio.to_thread(
            install, systemd, f"{config}listen: 127.0.0.1:{port}\nadmin: 127.0.0.1:{admin}\n{LIMITS}"
        )

        async def is_ready() -> bool:
            return bool((await sims.cluster.get(f"{url}/ready"))["ready"])

        await asyncio.to_thread(systemd.run, "systemctl", "start", UNIT, timeout=120)
        await until(is_ready, 60, "the gateway serves")
        await sims.hold()
        async with steady_load(url) as load:
            stream = await LongStream(url).started()
            await asyncio.to_thread(systemd.run, "systemctl", "restart", UNIT, timeout=120)
            await load.serves_more()
            await sims.hold(0)
            await stream.task
        await asyncio.to_thread(systemd.run, "systemctl", "stop", UNIT, timeout=120)
        find_processes = ("pgrep", "--uid", "infctl-gateway")
        await until(lambda: not systemd.run(*find_processes, check=False).stdout, 60, "no process is left", every=0.2)
        assert systemd.show(UNIT)["Result"] == "success"
