"""A real Prometheus with the shipped configuration finds the hosts through real daemons, and tells when they are down.

The hosts have loopback addresses, and the ports of `infctl cluster`. The waits of the rules are shortened.
"""

import contextlib
import re
import secrets
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest

from infctl.ports.store import Delete
from infctl.store.codec import encode
from infctl.store.records.access import CONTROL, WORKER, HostReport, Identity
from tests.support.clients.readapi import address, ask
from tests.support.clusters.noded import Noded, node_cluster, until
from tests.support.monitoring.promtool import find_program, promtool
from tests.support.network.certs import Authority
from tests.support.network.net import free_ports

pytestmark = [pytest.mark.faults, pytest.mark.long, pytest.mark.timeout(300)]

SHIPPED = Path(__file__).parents[3] / "configs" / "prometheus"
TOKEN = "a-token-for-viewers"


def configure(folder: Path, controls: list[str], ca: Path) -> None:
    (folder / "infctl").mkdir(parents=True)
    shutil.copy(ca, folder / "infctl")
    (folder / "infctl/viewer.token").write_text(TOKEN)
    for rules in SHIPPED.glob("*.yaml"):
        text = re.sub(r"for: \d+m", "for: 2s", rules.read_text()).replace("interval: 15s", "interval: 1s")
        # gateways do not run here, so the daemons stand in for them
        (folder / "infctl" / rules.name).write_text(text.replace('(up{job="infctl-gateway"})', "(up)"))
    text = (SHIPPED / "cluster.yml").read_text().replace("15s", "1s").replace("{url:", "{refresh_interval: 1s, url:")
    (folder / "prometheus.yml").write_text(re.sub(r"CONTROL_(\d)", lambda match: controls[int(match[1]) - 1], text))
    code, output = promtool("check", "config", folder / "prometheus.yml")
    assert code == 0, output


@contextlib.contextmanager
def prometheus(folder: Path) -> Iterator[str]:
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    argv = [find_program("prometheus"), "--config.file=prometheus.yml", f"--web.listen-address={listen}"]
    with open(folder / "log", "ab") as log:
        process = subprocess.Popen([*argv, f"--storage.tsdb.path=data-{listen[10:]}"], cwd=folder, stderr=log)
    try:
        yield f"http://{listen}"
    finally:
        process.kill()
        process.wait(10)


async def expect(url: str, query: str, label: str, wanted: list[str]) -> None:
    async def has_them() -> bool:
        with contextlib.suppress(aiohttp.ClientError):
            status, body = await ask(f"{url}/api/v1/query", params={"query": query})
            return status == 200 and sorted(row["metric"][label] for row in body["data"]["result"]) == sorted(wanted)
        return False

    await until(has_them, 60, f"{query} gives {wanted}")


async def test_prometheus_follows_the_hosts_and_raises_the_alerts(tmp_path: Path) -> None:
    network = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}"
    hosts = {name: f"{network}.{number}" for number, name in enumerate("abc", 1)}
    a, b, c = (f"{host}:8070" for host in hosts.values())
    authority = Authority(tmp_path / "ca")
    tokens = tmp_path / "tokens"
    tokens.touch(0o600)
    tokens.write_text(f"viewer {TOKEN}\n")
    folder = tmp_path / "prometheus"
    configure(folder, [hosts["a"], hosts["b"], hosts["b"]], authority.folder / "ca.pem")
    nodes_up = 'up{job="infctl-node",cluster="default"} == 1'
    host_down = 'ALERTS{alertname="InfctlHostDown",alertstate="firing"}'
    cluster_down = 'ALERTS{alertname="InfctlClusterDown",alertstate="firing"}'
    async with node_cluster(tmp_path, start=False) as cluster, contextlib.AsyncExitStack() as stack:
        daemons = {}
        for name, host in hosts.items():
            report = HostReport(snapshot_at=0.0 if name == "b" else 4e9, snapshot_seconds=3600.0)
            identity = Identity(
                name=name, kind=WORKER if name == "c" else CONTROL, digest="d", address=host, report=report
            )
            await cluster.store.put(cluster.keys.identities + identity.subject, encode(identity))
        for name, host in hosts.items():
            daemon = daemons[name] = Noded(tmp_path / name, cluster.etcd.endpoint, name)
            cert = authority.issue(name, host=f"IP:{host}")
            cert.with_suffix(".key").chmod(0o600)
            tls = {"cert": str(cert), "key": str(cert.with_suffix(".key"))}
            daemon.read_api = {"listen": f"{host}:8070", "tokenFile": str(tokens), "tls": tls}
            stack.push_async_callback(daemon.close)
            daemon.start()
            await address(cluster.store, cluster.keys, name)

        with prometheus(folder) as url:
            await expect(url, nodes_up, "instance", [a, b, c])
            await expect(url, 'up{job="infctl-gateway"}', "instance", [f"{hosts[name]}:8081" for name in "ab"])
            await expect(url, 'ALERTS{alertname="InfctlBackupOld",alertstate="firing"}', "instance", [b])
            for name in "ac":
                daemons[name].signal(signal.SIGKILL)
            await expect(url, host_down, "instance", [a, c])
            await cluster.store.txn([], [Delete(f"{cluster.keys.identities}node/a")])
            await expect(url, host_down, "instance", [c])

        with prometheus(folder) as url:  # it has forgotten the worker, and the first control host is gone
            await expect(url, host_down, "instance", [c])
            await expect(url, cluster_down, "cluster", [])
        daemons["b"].signal(signal.SIGKILL)
        with prometheus(folder) as url:
            await expect(url, cluster_down, "cluster", ["default"])
