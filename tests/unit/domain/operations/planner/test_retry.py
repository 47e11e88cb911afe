"""A failed rollout is tried again by itself, where that stops no serving group."""

import pytest

from infctl.domain.operations.planner.actions import Create, Drain
from infctl.domain.operations.planner.cluster import Load
from tests.support.fakes.model_cluster import ModelCluster, node, role


def after_failed_start(gpus: int = 3, **policy) -> ModelCluster:
    """The only host cannot start v2, while v1 goes on serving there."""
    cluster = ModelCluster(node("a", gpus))
    cluster.apply("v1", role(2))
    cluster.run(60).bad_hosts = {"a"}
    cluster.apply("v2", role(2), **policy)
    while cluster.run(5).status.state == "progressing":
        assert cluster.now < 600
    return cluster


def test_rollout_completes_once_its_cause_is_gone():
    cluster = after_failed_start()
    cluster.bad_hosts = set()
    assert cluster.run(600).status.state == "reverted"
    assert "after 15 min" in cluster.status.hint
    assert (cluster.run(600).versions(), cluster.status.state, cluster.fewest_ready) == ({"v2": 2}, "complete", 2)


def test_lasting_failure_is_tried_ever_less_often():
    cluster = after_failed_start().run(6000)
    assert (len(cluster.did(Create)), cluster.status.retry_after, cluster.fewest_ready) == (3, 3600, 2)


@pytest.mark.parametrize(("gpus", "max_surge", "paused"), [(2, 1, False), (3, 0, False), (3, 1, True)])
def test_no_retry_without_room_or_in_a_pause(gpus, max_surge, paused):
    cluster = after_failed_start(gpus, max_surge=max_surge)
    cluster.bad_hosts = set()
    cluster.run(300).control(paused=paused)
    cluster.log = []
    assert (cluster.run(2000).did(Create, Drain), cluster.status.state) == ([], "reverted")


def test_halted_rollout_continues_when_its_group_has_started():
    cluster = after_failed_start(auto_revert=False).run(100)
    assert "exited with code 1" in cluster.status.message
    cluster.bad_hosts = set()
    cluster.set_group("chat-2", phase="loading", message="downloading")
    assert cluster.run(5).status.message.endswith("waiting for group/chat-2: downloading")
    assert "exited" not in cluster.status.message
    assert (cluster.run(200).versions(), cluster.status.state) == ({"v2": 2}, "complete")


def test_template_that_failed_requests_waits_for_hours():
    cluster = ModelCluster(node("a", 3))
    cluster.apply("v1", role(2))
    cluster.run(60).load = lambda group: Load(attempts=100, failures=50 * (group.template_hash == "v2"))
    cluster.apply("v2", role(2))
    cluster.run(300).load = lambda group: Load()
    assert cluster.run(3.9 * 3600).status.state == "reverted"
    assert cluster.run(900).versions() == {"v2": 2}
