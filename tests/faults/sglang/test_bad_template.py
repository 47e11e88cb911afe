"""A template with which the real SGLang starts and passes its canary, but cannot serve a chat."""

import pytest

from infctl.client.local.plan import Engine, Layout, profile
from tests.support.clients.steady_load import Operator
from tests.support.clients.stream_client import body, watch
from tests.support.clusters.templated import templated
from tests.support.engines.real_engine import SGLANG_MODEL, fast_start, need_sglang

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(1800)]


async def test_broken_chat_template_is_reverted(tmp_path):
    need_sglang()
    sglang = profile(Engine.SGLANG, Layout(tmp_path))
    broken = tmp_path / "broken.jinja"
    broken.write_text("{{ 'far too long ' * 3000 }}{{ messages[0].content }}")
    async with templated(tmp_path, nodes=1) as cluster:
        operator = Operator(cluster)
        # one engine at a time, as on a host without a free GPU
        operator.spec |= {"replicas": 1, "minReady": 0, "rollout": {"maxSurge": 0}}
        operator.template |= {"engine": "sglang", "python": sglang.python, "modelPath": str(SGLANG_MODEL)}
        operator.template["env"] = sglang.env | fast_start()
        operator.template["engineArgs"] = [*sglang.args, "--max-total-tokens", "2000"]
        await operator.roll_out()
        operator.template["engineArgs"] += ["--chat-template", str(broken)]
        assert "the new groups fail 100% of their requests" in await operator.roll_out(code=1)
        await cluster.settled("reverted", timeout=600)
        assert len((await watch(cluster.url, body(tokens=3), timeout=120)).ids) == 3
