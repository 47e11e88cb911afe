"""Rollouts and scaling delete groups and reuse their names for as long as a daemon runs."""

import pytest

from tests.support.clients.readapi import address
from tests.support.clusters.noded import node_cluster, until
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]


async def test_deleted_group_leaves_no_series_or_restarts(tmp_path):
    async with node_cluster(tmp_path) as cluster:
        await cluster.apply(cluster.spec())
        first = await cluster.ready()
        api = await address(cluster.store, cluster.keys)

        async def has_no_series():
            return not any(name.startswith("infctl_node_group_") for name, *_ in await scrape(api))

        assert not await has_no_series()
        await cluster.delete("a")
        await until(has_no_series, why="the group's series disappear")

        await cluster.apply(cluster.spec())
        await cluster.ready(not_launch=first.launch)
        assert (await scrape(api))["infctl_node_group_restarts_total", "p", "a"] == 0
