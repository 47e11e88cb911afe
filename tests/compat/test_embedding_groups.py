"""A release that knows no embeddings sends no generation to an embedding engine, which it would kill."""

import sys

import httpx
import pytest

from tests.compat.release import releases_before
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running


@pytest.mark.long
@pytest.mark.parametrize("release", releases_before("0.3.0"), ids=lambda release: release.version)
async def test_release_leaves_embedding_engine_alone(release, tmp_path):
    code = tmp_path / "release"
    if not release.export(code):
        pytest.skip("needs the git history")
    python = ["env", f"PYTHONPATH={code}:{code}/daemon", sys.executable, "-P", "-m"]
    async with running(tmp_path, ["a"], tp=1, sim=["--is-embedding"]) as cluster:
        url, admin = await cluster.spawn_gateway("old", "gw2", [*python, "infctl_daemon.gateway.main"])
        launch = (await cluster.endpoint("a")).launch

        async def knows_launch():
            return launch in str(await cluster.get(f"{admin}/v1/status"))

        await until(knows_launch, 60, "the old gateway has the endpoint")
        async with httpx.AsyncClient(trust_env=False, timeout=60) as http:
            for headers in ({}, {"x-infctl-group": "a"}):
                response = await http.post(f"{url}/generate", json={"model": "tiny", "text": "Hi"}, headers=headers)
                assert response.status_code == 503, response.text
        assert not await cluster.faults()

        cluster.processes["noded"].kill()
        cluster.processes["noded"].wait()
        flags = ["--node", "n1", "--state-dir", str(tmp_path / "node"), "--run-dir", str(tmp_path / "run")]
        flags += ["--read-api", "127.0.0.1:0", "--stop-groups-on-exit"]
        cluster.spawn("noded", [*python, "infctl_daemon.node.main", *flags])
        faults = await until(cluster.faults, 60, "the old daemon ends the launch")
        assert [fault.reason for fault in faults if fault.launch == launch] == ["daemon-restarted"]
