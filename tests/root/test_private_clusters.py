"""Another user of the host reaches only the client port of a local cluster, and no logs or output of a manual one."""

import json
import os
import subprocess

import httpx
import psutil
import pytest

from tests.support.clients.readapi import address, ask
from tests.support.clusters.cluster import BIN, running
from tests.support.clusters.serve import Home, serving
from tests.support.needs import need
from tests.support.store.etcd import ETCDCTL

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
NOBODY = 65534


def run_as_stranger(script):
    return subprocess.run(["/bin/bash", "-c", script], user=NOBODY, cwd="/", capture_output=True, text=True, timeout=30)


def status_for_stranger(url):
    target = httpx.URL(url)
    request = f"printf 'GET {target.raw_path.decode()} HTTP/1.0\\r\\n\\r\\n' >&3"
    result = run_as_stranger(f"exec 3<>/dev/tcp/{target.host}/{target.port}; ({request}); head -1 <&3")
    return int(result.stdout.split()[1])


async def test_without_tokens_a_stranger_gets_no_logs_and_no_stream_ids(tmp_path):
    need("needs root" if os.geteuid() else "")
    async with running(tmp_path, ["a"], tp=1) as cluster:
        (endpoint,) = await cluster.ready("a")
        node = await address(cluster.store, cluster.keys)
        _, merged_admin = await cluster.spawn_gateway("gw2", "gw2", [str(BIN / "infctl-gateway"), "--workers", "2"])
        admins = (cluster.admin, merged_admin)
        log = f"{node}/v1/groups/a/launches/{endpoint.launch}/log"
        for url in (log, *(f"{admin}/v1/streams" for admin in admins)):
            assert status_for_stranger(url) == 403, url
            assert (await ask(url))[0] == 200, url
        assert status_for_stranger(f"{node}/v1/incidents/any/bundle") == 403
        for server in (node, *admins):
            assert status_for_stranger(f"{server}/metrics") == status_for_stranger(f"{server}/v1/status") == 200


def test_only_the_client_port_is_open(tmp_path):
    need("needs root" if os.geteuid() else "")
    home = Home(tmp_path)
    with serving(home, "--engine=sim") as started:
        endpoint = started.stderr.partition(" started at ")[2].split()[0]
        assert b"groups" in subprocess.check_output([ETCDCTL, "--endpoints", endpoint, "get", "--prefix", "/infctl"])
        assert "demo-0" in home.infctl("get", "groups", "--endpoints", endpoint)
        assert "denied" in run_as_stranger(f"stat {endpoint.removeprefix('unix:')}").stderr

        records = json.loads(next(tmp_path.rglob("processes.json")).read_text())
        records.append(json.loads(next(tmp_path.rglob("etcd.pid")).read_text()))
        sockets = [socket for record in records for socket in psutil.Process(record["pid"]).net_connections()]
        ports = {socket.laddr.port for socket in sockets if socket.status == psutil.CONN_LISTEN}
        assert len(ports) == 4, "client, admin, peer and node"
        for port in ports:
            url = f"http://127.0.0.1:{port}"
            assert status_for_stranger(f"{url}/health") == (200 if url == home.url else 403)
            assert httpx.get(f"{url}/health", trust_env=False).status_code != 403
