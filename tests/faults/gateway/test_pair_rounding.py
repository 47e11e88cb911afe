"""The pair canary accepts a decode worker that rounds otherwise than its prefill worker, but no damaged one."""

import pytest

from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]


async def test_pair_canary_tells_rounding_from_damage(tmp_path):
    async with running(tmp_path, groups=()) as cluster:

        def is_logged(*words):
            return any(all(word in line for word in words) for line in cluster.log("gateway").splitlines())

        await cluster.apply_groups(["p"], tp=1, role="prefill", sim=())
        for group, mode in (("rounds", "rounding"), ("damaged", "decode")):
            await cluster.apply_groups([group], tp=1, role="decode", sim=("--sim-fault", f"wrong_token:mode={mode}"))
        await until(lambda: is_logged("pair.failed", "damaged-", "known answer"), 90, "the damaged pair fails")
        await until(lambda: is_logged("pair.passed", "rounds-"), 60, "the other pair passes")
        assert not is_logged("pair.passed", "damaged-")
