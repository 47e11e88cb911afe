"""The installed units under a real systemd: start, reload, watchdog, hardening, bad configuration and stop."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from infctl.ports.store import Delete
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, FaultNotice, GroupSpec, Health, PoolSpec
from tests.support.clusters.noded import model, until
from tests.support.fakes.hub import hub_serving
from tests.support.network.net import free_ports
from tests.support.processes.real_systemd import PROJECT, RealSystemd
from tests.support.store.etcd import BINARIES, live_etcd, store_on

pytestmark = [pytest.mark.root, pytest.mark.timeout(240)]

NODED = "infctl-noded.service"
GATEWAY = "infctl-gateway.service"
NODE_YAML = "/etc/infctl/node.yaml"
GATEWAY_YAML = "/etc/infctl/gateway.yaml"


def write_config(systemd: RealSystemd, path: str, endpoint: str, **more: str) -> None:
    kind = "NodeConfig" if path == NODE_YAML else "GatewayConfig"
    settings = {"apiVersion": "infctl/v1", "kind": kind, "endpoints": f'["{endpoint}"]', **more}
    systemd.write(path, "".join(f"{key}: {value}\n" for key, value in settings.items()))


def drop_in(systemd: RealSystemd, unit: str, *lines: str) -> None:
    systemd.write(f"/etc/systemd/system/{unit}.d/own.conf", "\n".join(("[Service]", *lines, "")))
    systemd.run("systemctl", "daemon-reload")


@pytest.fixture(scope="module", autouse=True)
def installed(systemd: RealSystemd) -> None:
    """Both units as `install` writes them."""
    systemd.run("infctl-noded", "install")
    systemd.run("infctl-noded", "install", "--gateway", "--force")
    systemd.run("systemd-sysusers")
    systemd.run("systemctl", "daemon-reload")


@pytest.fixture(autouse=True)
def stopped(systemd: RealSystemd, installed: None) -> Iterator[None]:
    """Whatever a test left of them."""
    yield
    for unit in (NODED, GATEWAY):
        systemd.run("systemctl", "stop", unit)
        systemd.run("systemctl", "kill", "--kill-whom=all", "--signal=KILL", unit, check=False)
        systemd.run("systemctl", "reset-failed", unit, check=False)
        systemd.run("rm", "-rf", f"/etc/systemd/system/{unit}.d", "/etc/infctl")


async def test_the_daemon_starts_notifies_reloads_and_stops(systemd: RealSystemd, tmp_path: Path) -> None:
    async with live_etcd(BINARIES[0], tmp_path) as etcd:
        write_config(systemd, NODE_YAML, etcd.endpoint)
        systemd.run("systemctl", "start", NODED)  # returns when it has sent READY=1
        properties = systemd.show(NODED)
        assert (properties["ActiveState"], properties["SubState"], properties["StatusText"]) == (
            "active",
            "running",
            "supervising",
        )
        systemd.until(NODED, lambda _: '"lease held"' in systemd.journal(NODED), "it has its lease")
        assert '"level": "debug"' not in systemd.journal(NODED)

        write_config(systemd, NODE_YAML, etcd.endpoint, logLevel="debug", node="other")
        systemd.run("systemctl", "reload", NODED)
        after = systemd.until(NODED, lambda s: s["StatusText"] != "supervising", "it says what needs a restart")
        assert after["StatusText"] == "supervising; needs a restart: node"
        assert (after["ActiveState"], after["MainPID"]) == ("active", properties["MainPID"])

        systemd.run("systemctl", "stop", NODED)
        stopped = systemd.show(NODED)
        assert (stopped["ActiveState"], stopped["Result"], stopped["ExecMainStatus"]) == ("inactive", "success", "0")


async def test_the_daemon_sees_processes_kernel_log_and_cgroups(systemd: RealSystemd, tmp_path: Path) -> None:
    """The hardening is what it is for: what NVML, Xids and supervision need is there, the rest is not."""
    probe = "; ".join(
        [
            "import os, json",
            "from infctl.adapters.pidfd import pidfd_open",
            "access = {}",
            "access['kmsg'] = os.close(os.open('/dev/kmsg', os.O_RDONLY | os.O_NONBLOCK)) is None",
            "access['init'] = os.path.exists('/proc/1/maps') and bool(open('/proc/1/maps').read(10))",
            "access['pidfd'] = os.close(pidfd_open(1)) is None",
            "access['shm'] = os.close(os.open('/dev/shm/x', os.O_CREAT | os.O_WRONLY)) is None",
            "access['cgroup'] = os.access('/sys/fs/cgroup/cgroup.procs', os.W_OK)",
            "access['etc'] = os.access('/etc', os.W_OK)",
            "access['home'] = os.access('/root', os.W_OK)",
            "access['devices'] = len(os.listdir('/dev')) > 10",
            "open('/var/lib/infctl/node/access', 'w').write(json.dumps(access, sort_keys=True))",
        ]
    )
    drop_in(systemd, NODED, "Type=oneshot", "ExecStart=", f'ExecStart={sys.executable} -c "{probe}"', "Restart=no")
    systemd.run("systemctl", "start", NODED)
    expected = {"cgroup": True, "devices": True, "etc": False, "home": False, "init": True, "kmsg": True}
    expected |= {"pidfd": True, "shm": True}
    assert json.loads(systemd.read("/var/lib/infctl/node/access")) == expected


async def test_watchdog_restarts_blocked_daemon(systemd: RealSystemd, tmp_path: Path) -> None:
    async with live_etcd(BINARIES[0], tmp_path) as etcd:
        write_config(systemd, NODE_YAML, etcd.endpoint)
        launcher = f"{sys.executable} {PROJECT}/tests/support/fakes/stuck_noded.py --config {NODE_YAML}"
        drop_in(systemd, NODED, "WatchdogSec=4", "RestartSec=100ms", "ExecStart=", f"ExecStart={launcher}")
        systemd.run("systemctl", "start", NODED)
        first = systemd.show(NODED)
        systemd.run("sleep", "6")  # a healthy one is left alone for longer than the watchdog waits
        assert systemd.show(NODED)["MainPID"] == first["MainPID"]

        systemd.run("kill", "-USR2", first["MainPID"])
        restarted = systemd.until(
            NODED,
            lambda s: s["NRestarts"] == "1" and s["ActiveState"] == "active" and s["MainPID"] != first["MainPID"],
            "it runs again",
        )
        assert restarted["StatusText"] == "supervising"
        journal = systemd.journal(NODED)
        assert "Watchdog timeout (limit 4s)!" in journal
        assert "in block_the_loop" in journal  # where it stood


async def test_a_wrong_configuration_does_not_loop(systemd: RealSystemd) -> None:
    for unit, path in ((NODED, NODE_YAML), (GATEWAY, GATEWAY_YAML)):
        systemd.write(path, 'endpoints: ["127.0.0.1:1"]\nstatedir: /x\n')
        assert systemd.run("systemctl", "start", unit, check=False).returncode != 0
        systemd.run("sleep", "3")  # longer than RestartSec
        properties = systemd.show(unit)
        assert (properties["ActiveState"], properties["ExecMainStatus"], properties["NRestarts"]) == (
            "failed",
            "2",
            "0",
        )
        assert f"{path}:2: statedir: unknown key (did you mean stateDir?)" in systemd.journal(unit)


async def test_daemon_stop_leaves_engines_running(systemd: RealSystemd, tmp_path: Path) -> None:
    """An engine that has no unit of its own is a process of the daemon's cgroup."""
    async with live_etcd(BINARIES[0], tmp_path) as etcd:
        write_config(systemd, NODE_YAML, etcd.endpoint)
        systemd.run("systemctl", "start", NODED)
        main = systemd.show(NODED)["MainPID"]
        group = systemd.show(NODED)["ControlGroup"]
        enter = f"echo $$ >/sys/fs/cgroup{group}/cgroup.procs && exec setsid sleep 600"
        engine = f"sh -c '{enter}' </dev/null >/dev/null 2>&1 & echo $!"
        pid = systemd.run("sh", "-c", engine).stdout.strip()
        systemd.until(NODED, lambda _: len(systemd.pids(NODED)) == 2, "it is in the cgroup of the daemon")

        systemd.run("systemctl", "stop", NODED)
        assert systemd.show(NODED)["ActiveState"] == "inactive"
        assert systemd.run("kill", "-0", pid, check=False).returncode == 0
        assert systemd.run("kill", "-0", main, check=False).returncode != 0

        systemd.run("systemctl", "start", NODED)
        assert systemd.show(NODED)["ActiveState"] == "active"
        assert systemd.run("kill", "-0", pid, check=False).returncode == 0
        systemd.run("kill", "-KILL", pid)


async def test_a_group_is_supervised_from_within_the_unit(systemd: RealSystemd, tmp_path: Path) -> None:
    """The hardening allows a download, a launch, a restart of the unit that no engine notices, and a fault notice."""
    async with live_etcd(BINARIES[0], tmp_path) as etcd, store_on(etcd.endpoint) as store, hub_serving("a/b") as hub:
        hub.push(model(tmp_path / "model"), {})
        drop_in(systemd, NODED, f"Environment=HF_ENDPOINT={hub.url}")
        write_config(systemd, NODE_YAML, etcd.endpoint, node="n1")
        systemd.run("systemctl", "start", NODED)
        keys = Keys("default")
        spec = GroupSpec(
            name="a",
            pool="p",
            node="n1",
            engine="sim",
            model_path=hub.repo,
            tp=2,
            max_running=4,
            max_queued=4,
            engine_args=["--sim-load-seconds", "0.1"],
            env={"PYTHONPATH": f"{PROJECT}:{PROJECT}/daemon"},
            health=Health(warmup=False),
        )
        await store.put(keys.pool_spec("p"), encode(PoolSpec(name="p", model="tiny")))
        await store.put(keys.group_spec("a"), encode(spec))

        async def endpoint() -> EndpointRecord | None:
            kv = await store.get(keys.endpoint("a"))
            return decode(EndpointRecord, kv.value) if kv else None

        launch = (await until(endpoint, 40, f"an endpoint\n{systemd.journal(NODED)[-3000:]}")).launch
        ranks = systemd.run("pgrep", "-f", "sim::scheduler_TP").stdout.split()
        systemd.run("systemctl", "stop", NODED)
        systemd.run("systemctl", "start", NODED)
        adopted = f'"launch": "{launch}"'
        systemd.until(
            NODED,
            lambda _: any("launch.adopted" in line and adopted in line for line in systemd.journal(NODED).splitlines()),
            "the next daemon takes the launch over",
        )
        assert systemd.run("pgrep", "-f", "sim::scheduler_TP").stdout.split() == ranks
        systemd.run("kill", "-KILL", ranks[1])

        async def notice() -> FaultNotice | None:
            kv = await store.get(keys.fault("a", launch))
            return decode(FaultNotice, kv.value) if kv else None

        assert (await until(notice, 20, "a fault notice")).reason == "process-exited"
        await store.txn([], [Delete(keys.group_spec("a"))])

        async def is_gone() -> bool:
            return systemd.run("pgrep", "-f", "engine.sim|sim::", check=False).returncode == 1

        await until(is_gone, 20, "no process of the group is left")


async def test_killed_daemon_restarts_and_keeps_folders(systemd: RealSystemd, tmp_path: Path) -> None:
    async with live_etcd(BINARIES[0], tmp_path) as etcd:
        write_config(systemd, NODE_YAML, etcd.endpoint)
        systemd.run("systemctl", "start", NODED)
        main = systemd.show(NODED)["MainPID"]
        systemd.write("/run/infctl/node/keys/a.yaml", "kept\n")
        systemd.run("kill", "-KILL", main)
        systemd.until(NODED, lambda s: s["ActiveState"] == "active" and s["MainPID"] not in (main, "0"), "it is back")
        systemd.run("systemctl", "stop", NODED)
        assert systemd.read("/run/infctl/node/keys/a.yaml") == "kept\n"


@pytest.mark.parametrize("workers", ["1", "2"])
async def test_client_port_outlives_a_killed_gateway(systemd: RealSystemd, tmp_path: Path, workers: str) -> None:
    (port,) = free_ports(1)

    def get_health() -> int:
        return httpx.get(f"http://127.0.0.1:{port}/health", timeout=60, trust_env=False).status_code

    def kill() -> None:
        before = systemd.show(GATEWAY)["MainPID"]
        systemd.run("systemctl", "kill", "--kill-whom=all", "--signal=KILL", GATEWAY)
        systemd.until(GATEWAY, lambda state: state["MainPID"] != before, "it is dead")

    async with live_etcd(BINARIES[0], tmp_path) as etcd:
        ports = {"listen": f'"127.0.0.1:{port}"', "admin": '"127.0.0.1:0"'}
        write_config(systemd, GATEWAY_YAML, etcd.endpoint, **ports, workers=workers)
        systemd.run("systemctl", "start", GATEWAY)
        kill()
        assert get_health() == 200
        systemd.until(GATEWAY, lambda state: state["ActiveState"] == "active", "it has started")
        systemd.run("systemctl", "restart", GATEWAY)
        kill()
        assert get_health() == 200
        systemd.until(GATEWAY, lambda state: state["ActiveState"] == "active", "it has started")

        write_config(systemd, GATEWAY_YAML, etcd.endpoint, **ports, unknown="1")
        kill()
        with pytest.raises((httpx.ReadError, httpx.ConnectError)):
            get_health()


async def test_gateway_starts_without_etcd(systemd: RealSystemd, tmp_path: Path) -> None:
    async with live_etcd(BINARIES[0], tmp_path) as etcd:
        etcd.freeze()
        write_config(systemd, GATEWAY_YAML, etcd.endpoint, listen='"127.0.0.1:0"', admin='"127.0.0.1:0"')
        systemd.run("systemctl", "start", GATEWAY)
        properties = systemd.show(GATEWAY)
        assert (properties["ActiveState"], properties["StatusText"]) == ("active", "waiting for etcd")
        etcd.thaw()
        systemd.until(GATEWAY, lambda s: s["StatusText"] == "routing table loaded", "it reads its table")
        user = systemd.run("stat", "-c", "%U", f"/proc/{properties['MainPID']}").stdout.strip()
        assert user == "infctl-gateway"
        systemd.run("systemctl", "stop", GATEWAY)
        assert systemd.show(GATEWAY)["Result"] == "success"
