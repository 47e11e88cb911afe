"""Everything runs on IPv6: etcd's clients, a group that spans hosts, a prefill/decode pair, the gateway and the CLI."""

import asyncio
import socket
from types import SimpleNamespace

import pytest

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster
from tests.support.network.proxy import Proxy
from tests.support.store.etcd import BINARIES, live_etcd


def has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


pytestmark = [pytest.mark.faults, pytest.mark.skipif(not has_ipv6(), reason="no IPv6 loopback on this machine")]


async def test_a_stream_moves_from_a_multi_host_group_to_a_pair(tmp_path):
    async with live_etcd(BINARIES[0], tmp_path / "etcd") as etcd:
        await (proxy := Proxy(etcd.endpoint, "::1")).heal()
        cluster = Cluster(tmp_path, SimpleNamespace(endpoints=[proxy.endpoint]), False)
        cluster.host = "[::1]"
        cluster.gateway_flags = ["--peer", "[::1]:0"]
        cluster.daemon_flags = ["--address", "::1", "--read-api", "[::1]:0"]
        try:
            cluster.start_daemon()
            second = ["--node", "n2", "--state-dir", str(tmp_path / "n2"), "--run-dir", str(tmp_path / "run2")]
            cluster.spawn("n2", [str(BIN / "infctl-noded"), *second, "--stop-groups-on-exit", *cluster.daemon_flags])
            await cluster.start_gateway()
            await cluster.apply_groups(["a"], tp=2, sim=(), hosts=[{"node": "n1"}, {"node": "n2"}])
            (first,) = await cluster.ready("a")
            assert first.url.startswith("http://[::1]:") and cluster.url.startswith("http://[::1]:")
            for role in ("prefill", "decode"):
                await cluster.apply_groups([role], tp=1, sim=(), role=role)
            await cluster.ready("prefill", "decode")
            code, out, err = await cluster.cli("logs", "group/a")
            assert code == 0 and "all ranks have joined" in out, err

            rank = await cluster.rank("a", 0)
            output = Seen()
            task = asyncio.create_task(watch(cluster.url, body(tokens=100), output, group="a"))
            await until(lambda: output.ids, 30, "the stream runs")
            rank.kill()
            finished = await task
            assert (len(finished.ids), finished.broken, finished.done) == (100, [], True)
        finally:
            await cluster.close()
            await proxy.close()
