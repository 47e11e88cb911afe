"""The real SGLang lowers its limit of running requests to half of its KV tokens, on each data-parallel rank."""

import pytest

from infctl.client.local.plan import Engine, Layout, profile
from tests.faults.sglang.real_groups import START_S
from tests.support.clusters.cluster import running
from tests.support.engines.real_engine import SGLANG_MODEL, fast_start, need_sglang

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(1200)]


async def test_endpoint_has_lowered_max_running(tmp_path):
    need_sglang()
    sglang = profile(Engine.SGLANG, Layout(tmp_path))
    spec = {"engine": "sglang", "python": sglang.python, "modelPath": str(SGLANG_MODEL)}
    spec |= {"env": sglang.env | fast_start(), "health": {"warmup": False}, "dataParallel": 2, "maxRunning": 512}
    arguments = [*sglang.args, "--max-total-tokens", "300"]
    async with running(tmp_path, ("a",), tp=1, sim=arguments, patience=START_S, **spec) as cluster:
        assert (await cluster.endpoint("a")).max_running == 2 * 150
