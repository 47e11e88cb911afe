"""`budgets.disruptions: 0` allows no drain."""

from pathlib import Path

import pytest

from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated]


async def test_zero_budget_blocks_drain_until_raised(tmp_path: Path) -> None:
    async with running(tmp_path, ("a",), tp=1, pool={"budgets": {"disruptions": 0}}) as cluster:
        drain = ("drain", "group/a", "--yes", "--allow-below-min")
        code, out, err = await cluster.cli(*drain, "--deadline", "3s")
        assert code == 6 and "allows no disruption" in err and "higher spec.budgets.disruptions" in err, out + err
        assert (await cluster.endpoint("a")).state == "ready"

        await cluster.apply_groups((), tp=1, sim=(), pool={"budgets": {"disruptions": 1}})
        code, out, err = await cluster.cli(*drain)
        assert code == 0 and await cluster.endpoint("a") is None, out + err
