"""An upgrade replaces the package on every host long before the last daemon restarts."""

import json
import shutil

import pytest

from tests.compat.release import TODAY, running
from tests.support.clients.stream_client import PATIENCE, until

pytestmark = pytest.mark.faults


async def test_controller_starts_after_install(tmp_path):
    next_version = tmp_path / "next"
    for folder in ("infctl", "daemon"):
        shutil.copytree(TODAY / folder, next_version / folder)
    for module in (next_version / "daemon/infctl_daemon/controller").glob("*.py"):
        module.write_text("from infctl.store.records.cluster import AddedInNextVersion\n")

    async with running(tmp_path, TODAY) as cluster:
        await cluster.start_node()
        cluster.install(next_version)
        template = {"engine": "sim", "modelPath": str(tmp_path / "model"), "maxRunning": 8, "maxQueued": 8}
        spec = {"model": "tiny", "replicas": 1, "template": template, "placement": {"useGpus": False}}
        document = {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": "tiny"}, "spec": spec}
        (tmp_path / "pool.yaml").write_text(json.dumps(document))
        code, output = await cluster.cli("apply", "-f", tmp_path / "pool.yaml")
        assert code == 0, output
        await until(lambda: cluster.record("endpoints/tiny-0"), PATIENCE, "the replica serves", every=0.1)
