"""Rollouts, scaling and drains under steady load. `Operator.load` fails on any error, cut stream or wrong token."""

from collections import Counter
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.clients.steady_load import POOL, PROMPTS, Operator
from tests.support.clusters.templated import templated

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(900)]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def operator(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Operator]:
    async with templated(tmp_path_factory.mktemp("pool"), nodes=2) as cluster:
        yield await Operator(cluster).start()


@pytest.mark.long
@pytest.mark.simulated
async def test_a_rollout_of_arguments(operator: Operator) -> None:
    before = await operator.launches()
    async with operator.load():
        operator.template["engineArgs"] = ["--max-total-tokens", "123456"]
        await operator.roll_out()
    after = await operator.endpoints()
    assert len(after) == 2 and not before & await operator.launches()
    for group in after:
        assert "123456" in (await operator.cluster.tree(group))[0].cmdline()


async def test_a_rollout_of_weights(operator: Operator) -> None:
    old = operator.outputs[operator.template["modelPath"]]
    async with operator.load() as load:
        operator.template["modelPath"] = operator.weights("second")
        await operator.roll_out()
    new = operator.outputs[operator.template["modelPath"]]
    assert all(old[prompt] != new[prompt] for prompt in PROMPTS)
    for outputs in (old, new):
        assert any(response.ids == outputs[prompt] for prompt, _, response in load.results), "both served long streams"


@pytest.mark.simulated
async def test_a_broken_template_reverts_by_itself(operator: Operator) -> None:
    before = await operator.launches()
    good = operator.template["engineArgs"]
    async with operator.load():
        operator.template["engineArgs"] = ["--max-total-tokens", "plenty"]
        output = await operator.roll_out(code=1)
        await operator.cluster.settled("reverted")
    assert "plenty" in output and await operator.launches() == before
    operator.template["engineArgs"] = good
    await operator.roll_out()
    assert await operator.launches() == before


@pytest.mark.simulated
async def test_scaling_from_two_to_six_and_back(operator: Operator) -> None:
    async with operator.load():
        await operator.infctl("scale", POOL, "--replicas", "6", "--yes")
        six = await operator.endpoints()
        assert Counter(endpoint.node for endpoint in six.values()) == {"n1": 3, "n2": 3}
        await operator.infctl("scale", POOL, "--replicas", "2", "--yes")
        assert len(await operator.cluster.groups()) == 2
        assert await operator.launches() < {endpoint.launch for endpoint in six.values()}


@pytest.mark.simulated
async def test_a_node_drain(operator: Operator) -> None:
    node = next(iter((await operator.endpoints()).values())).node
    async with operator.load():
        await operator.infctl("drain", f"node/{node}", "--yes")
        serving = await operator.endpoints()
        assert len(serving) == 2 and node not in {endpoint.node for endpoint in serving.values()}, (
            "the replacement came first"
        )
        await operator.cluster.settled()
        await operator.infctl("undrain", f"node/{node}")
    assert len(await operator.cluster.settled()) == 2
