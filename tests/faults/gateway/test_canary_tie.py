"""Two groups that load side by side and answer differently both serve, until a third decides."""

import pytest

from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import running
from tests.support.doctor import wait_for_finding

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]

FLAGS = {"a": ("--sim-load-seconds=5", "--sim-fault=wrong_token"), "b": ("--sim-load-seconds=15",)}


async def test_wrong_first_group_does_not_keep_the_right_one_out(tmp_path):
    async with running(tmp_path, tp=1, own=FLAGS) as cluster:
        wrong, right = [(await watch(cluster.url, body(tokens=8), group=group)).ids for group in "ab"]
        assert len(right) == 8 and right != wrong
        await wait_for_finding(cluster, "group/a and group/b serve, but give different canary answers")

        (await cluster.rank("b", 0)).kill()
        await until(cluster.faults, 30, "it has ended")
        await cluster.healthy("a", "b")
        assert (await watch(cluster.url, body(tokens=8), group="b")).ids == right, "its next launch is tied too"

        async def is_outvoted():
            return [fault for fault in await cluster.faults() if (fault.group, fault.reason) == ("a", "canary-failed")]

        await cluster.apply_groups(["c"], tp=1, sim=())
        await until(is_outvoted, 90, "the third group has decided")
        assert [(await watch(cluster.url, body(tokens=8))).ids for _ in range(4)] == [right] * 4


async def test_doctor_warns_of_tied_prefill_groups(tmp_path):
    async with running(tmp_path, groups=()) as cluster:
        for group, flags in FLAGS.items():
            await cluster.apply_groups([group], tp=1, sim=flags, role="prefill")
        await cluster.ready("a", "b", timeout=90)
        await wait_for_finding(cluster, "group/a and group/b serve, but give different canary answers")
