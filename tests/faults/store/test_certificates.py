"""The daemon and the gateway use an etcd with client certificates and roles, and reload renewed certificates."""

import asyncio
import subprocess
from pathlib import Path

import pytest

from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import BIN
from tests.support.clusters.secured_etcd import secured
from tests.support.network.certs import HAVE_OPENSSL
from tests.support.store.etcd import BINARIES

pytestmark = [
    pytest.mark.faults,
    pytest.mark.skipif(not BINARIES, reason="no etcd on this machine"),
    pytest.mark.skipif(not HAVE_OPENSSL, reason="no openssl to make certificates with"),
]


async def test_expired_certificate_is_logged_and_reloaded(tmp_path: Path) -> None:
    async with secured(tmp_path) as (cluster, renewed, operator):
        renewed.install("expired")
        cluster.start_daemon()
        await cluster.start_gateway()
        processes = dict(cluster.processes)
        for name in ("noded", "gateway"):
            await until(
                lambda name=name: "Config.cert expired at 2020-01-02" in cluster.log(name), 30, f"{name} says why"
            )
        cluster.env |= operator
        await cluster.apply_groups(("a",), tp=2, sim=())
        renewed.remove()
        await until(lambda: "cannot read a TLS file" in cluster.log("noded"), 30, "the daemon says what is missing")
        written = [kv.key for kv in (await cluster.store.range(cluster.keys.nodes)).kvs]
        assert written == [cluster.keys.node_notification("n1")], "only by the CLI"
        renewed.install()
        await cluster.ready("a")
        seen = await watch(cluster.url, body(tokens=8))
        assert (len(seen.ids), seen.broken, seen.done) == (8, [], True)
        assert [name for name in processes if "StorePermissionDenied" in cluster.log(name)] == []
        assert {name: p.poll() for name, p in processes.items()} == {"noded": None, "gateway": None}
        assert cluster.processes == processes


async def test_missing_tls_file_fails_the_start(tmp_path: Path) -> None:
    async with secured(tmp_path) as (cluster, renewed, _):
        for program, kind in (("infctl-noded", "NodeConfig"), ("infctl-gateway", "GatewayConfig")):
            config = renewed.folder / f"{kind}.yaml"
            command = [str(BIN / program), "--config", str(config), "--state-dir", str(tmp_path / "state")]
            process = await asyncio.to_thread(
                subprocess.run, command, env=cluster.env, capture_output=True, text=True, timeout=60
            )
            assert process.returncode == 2
            assert f"TLS for etcd (etcdTls in {config}): {renewed.folder}/{kind}.cert: No such file" in process.stderr
