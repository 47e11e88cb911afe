"""A promotion does not carry over to a template that is applied while its rollout still runs."""

from tests.support.fakes.model_cluster import ModelCluster, node, role


def test_superseding_rollout_awaits_its_own_promotion():
    cluster = ModelCluster(node("a", 8))
    cluster.apply("v1", role(4))
    cluster.run(20)
    cluster.apply("v2", role(4), canary=1, auto_promote=False)
    cluster.run(100)
    cluster.control(promoted="v2")
    cluster.run(10)
    assert cluster.status.promoted
    assert cluster.status.state == "progressing"

    cluster.apply("v3", role(4), canary=1, auto_promote=False)
    cluster.run(300)
    assert cluster.status.state == "awaiting-promotion"
    assert cluster.versions()["v3"] == 1
