"""A rollout waits for its image, and avoids daemons that cannot run one."""

from dataclasses import replace

import pytest

from infctl.domain.operations.planner.actions import Drain
from tests.support.fakes.model_cluster import ModelCluster, Template, node, role


@pytest.mark.parametrize(("is_pulling", "state"), [(True, "progressing"), (False, "reverted")])
def test_missing_image_drains_nothing(is_pulling, state):
    cluster = ModelCluster(node("a", 2))
    cluster.apply("v1", role(2))
    cluster.run(20)
    cluster.apply("v2", role(2), progress_deadline=100)
    cluster.pools["chat"] = replace(cluster.pools["chat"], open_pulls={"a": "why"}, is_pulling=is_pulling)
    cluster.run(300)
    assert not cluster.did(Drain)
    assert cluster.status.state == state and "waiting for the image on node/a: why" in cluster.status.message


@pytest.mark.parametrize("replicas", [1, 2])
def test_no_surge_stays_on_hosts_with_the_image(replicas):
    cluster = ModelCluster(node("b", 2))
    cluster.apply("v1", role(replicas), min_ready=0)
    cluster.run(20)
    cluster.nodes["a"] = node("a", 2)
    cluster.apply("v2", replace(role(replicas), template=Template(image="engine")), min_ready=0, max_surge=0)
    cluster.run()
    assert cluster.versions() == {"v2": replicas}
    assert not cluster.on("a")
