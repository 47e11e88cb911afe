"""Another user of the host reaches only the client port of a local cluster."""

import json
import os
import subprocess

import httpx
import psutil
import pytest

from tests.support.clusters.serve import Home, serving
from tests.support.needs import need
from tests.support.store.etcd import ETCDCTL

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
NOBODY = 65534


def run_as_stranger(script):
    return subprocess.run(["/bin/bash", "-c", script], user=NOBODY, cwd="/", capture_output=True, text=True, timeout=30)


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
            request = f"exec 3<>/dev/tcp/127.0.0.1/{port}; (printf 'GET /health HTTP/1.0\\r\\n\\r\\n' >&3); head -1 <&3"
            assert run_as_stranger(request).stdout.split()[1] == ("200" if url == home.url else "403")
            assert httpx.get(f"{url}/health", trust_env=False).status_code != 403
