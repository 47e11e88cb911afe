"""A costly legacy revision is computed while an older daemon runs on any node, even one that is not watched."""

from types import SimpleNamespace

import pytest

from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec, NodeLease, PoolSpec
from infctl_daemon.engine import identity
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.launch import prepare
from tests.support.store.memory_store import MemoryStore


@pytest.mark.parametrize("older", [False, True])
async def test_an_older_daemon_on_an_unrelated_node(tmp_path, monkeypatch, older):
    monkeypatch.setattr(identity, "LEGACY_CHEAP_UP_TO", 0)
    monkeypatch.setattr(prepare, "engine_env", lambda context, spec: {})
    write_model(tmp_path)
    (tmp_path / "model.safetensors").write_bytes(b"weights")
    store = MemoryStore()
    keys = Keys()
    lease = NodeLease(node="n2", boot_id="", incarnation="", content_revisions=not older)
    await store.put(keys.node_lease("n2"), encode(lease))
    context = SimpleNamespace(
        store=store, keys=keys, cluster=ClusterSnapshot(), state_dir=tmp_path, containers=SimpleNamespace(user=None)
    )
    spec = GroupSpec(name="a", pool="p", node="n1", model_path=str(tmp_path), max_running=1, max_queued=1)
    launch = SimpleNamespace(plan=None, pool=PoolSpec(name="p", model="m"), spec=spec)
    model = await prepare._identify(context, launch, spec)
    assert (model.legacy != model.content) is older
