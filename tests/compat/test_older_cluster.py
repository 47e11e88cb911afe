"""A cluster that skips a release is told to go through the last one, and nothing of it is harmed."""

import asyncio
from types import SimpleNamespace

import pytest

from infctl.client.hosts import preflight
from infctl.client.hosts.upgrade import upgrade
from infctl.domain.errors import ConfigError
from infctl_daemon.node.install import check_cluster
from tests.compat.release import LAST_RELEASE, RELEASES, REQUEST, TODAY, running
from tests.support.clients.stream_client import PATIENCE, watch

pytestmark = pytest.mark.faults
OLDER = RELEASES[-2]
PROBLEM = f"cannot run beside gateway/gw1 ({OLDER.version}), node/n1 ({OLDER.version})"
STEP = f"upgrade the whole cluster to {LAST_RELEASE.version} first"


async def assert_refused(cluster, name, module, *argv):
    cluster.spawn(name, module, *argv)
    code = await asyncio.to_thread(cluster.processes[name].wait, PATIENCE)
    log = (cluster.folder / f"{name}.log").read_text()
    assert code == 2 and PROBLEM in log and STEP in log, log


async def test_refused_while_it_runs_and_started_once_it_has_stopped(tmp_path, monkeypatch):
    if not OLDER.export(tmp_path / "release"):
        pytest.skip(f"git history does not have {OLDER.commit}")
    async with running(tmp_path, tmp_path / "release") as cluster:
        (tmp_path / "node.yaml").write_text("apiVersion: infctl/v1\nkind: NodeConfig\n")  # with the default lease
        await asyncio.gather(cluster.start_node(), cluster.start_gateway(), cluster.apply("a"))
        launch = await cluster.launch("a")
        cluster.install(TODAY)

        code, report = await cluster.cli("doctor", "-o", "json")
        assert code != 0 and PROBLEM in report and STEP in report, report

        node = ["--node=n2", f"--state-dir={tmp_path}/n2", f"--run-dir={tmp_path}/run2", "--read-api=127.0.0.1:0"]
        successor = ["--name=gw1", f"--state-dir={tmp_path}/gateway", "--replace", "--admin=127.0.0.1:0"]
        successor.append(f"--listen={cluster.urls['gateway'].removeprefix('http://')}")
        await assert_refused(cluster, "new-node", "infctl_daemon.node.main", *node)
        await assert_refused(cluster, "successor", "infctl_daemon.gateway.main", *successor)

        # `install` and `cluster upgrade` need root, so they are called below their check of the user.
        endpoint = cluster.env["INFCTL_ENDPOINTS"]
        config = tmp_path / "installed.yaml"
        config.write_text(f"apiVersion: infctl/v1\nkind: NodeConfig\nendpoints: ['{endpoint}']\n")
        with pytest.raises(ConfigError, match="node/n1"):
            await asyncio.to_thread(check_cluster, False, config)
        monkeypatch.setattr(preflight, "tls_files", lambda role: None)
        members = SimpleNamespace(name="default", endpoints=[endpoint])
        host = SimpleNamespace(unfinished="", is_control=True, cluster=members)
        with pytest.raises(ConfigError, match="node/n1"):
            await upgrade(host, print, dry_run=True, force=False)

        assert await cluster.record("nodes/n2/lease") is None
        assert await cluster.launch("a") == launch
        assert len((await watch(cluster.urls["gateway"], REQUEST | {"max_tokens": 5})).ids) == 5

        # Their records outlast them by a lease.
        await cluster.stop("gateway", kill=True)
        await cluster.stop("node", kill=True)
        await asyncio.gather(cluster.start_node(), cluster.start_gateway())
        await cluster.launch("a")
        assert len((await watch(cluster.urls["gateway"], REQUEST | {"max_tokens": 5})).ids) == 5
