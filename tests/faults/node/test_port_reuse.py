"""A host has only a few dozen engine ports, so those of deleted groups must come back."""

import psutil

from tests.support.clusters.cluster import running


async def test_deleted_group_gives_up_its_port(tmp_path):
    async with running(tmp_path, ["a", "b"], tp=1) as cluster:
        code, out, err = await cluster.cli("delete", "group/a", "--force", "--confirm", "a")
        assert code == 0, out + err
        await cluster.apply_groups(["c"], tp=1, sim=())
        used = {endpoint.url.rpartition(":")[2] for endpoint in await cluster.ready("b", "c")}
        sockets = psutil.Process(cluster.processes["noded"].pid).net_connections("unix")
        assert {sock.laddr.rpartition(":")[2] for sock in sockets if "infctl/engine" in sock.laddr} == used
