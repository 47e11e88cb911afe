"""CPU replicas get cores of their own, whatever the order in which they start and are replaced."""

import os
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from infctl.domain.engine.cores import AUTO, BIND
from infctl.store.records.cluster import GroupSpec, PoolSpec, RoleSpec
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.launch.prepare import core_binding

TEMPLATE = GroupSpec(name="", pool="p", node="n", model_path="/m", max_running=1, max_queued=1, env={BIND: AUTO})
POOL = PoolSpec(name="p", model="m", roles={"unified": RoleSpec(replicas=2, template=TEMPLATE)})


@pytest.fixture
def node(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(4, 12)))
    return SimpleNamespace(cluster=ClusterSnapshot(), cores={})


def start(node, name, template_hash="old", **fields):
    spec = replace(TEMPLATE, name=name, template_hash=template_hash, **fields)
    node.cluster.specs[name] = (spec, 1)
    return core_binding(node, spec, POOL)


def test_the_first_replica_leaves_cores_for_the_second(node):
    assert start(node, "p-0", tp=2) == {BIND: "4,5|6,7", "OMP_NUM_THREADS": "2"}
    assert start(node, "p-1", tp=2)[BIND] == "8,9|10,11"
    assert start(node, "p-0", tp=2)[BIND] == "4,5|6,7"


@pytest.mark.parametrize("first_to_go", ["p-0", "p-1"])
def test_replicas_do_not_share_cores_after_a_rollout(node, first_to_go):
    before = {start(node, name)[BIND] for name in ("p-0", "p-1")}
    surge = start(node, "p-2", "new")[BIND]
    del node.cluster.specs[first_to_go]
    assert {surge, start(node, first_to_go, "new")[BIND]} == before == {"4,5,6,7", "8,9,10,11"}


def test_what_the_spec_sets_is_kept(node):
    assert start(node, "p-0", env={BIND: "0"}) == {}
    assert start(node, "p-1", env={BIND: AUTO, "OMP_NUM_THREADS": "1"}) == {BIND: "4,5,6,7"}
