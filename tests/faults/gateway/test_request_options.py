"""The recovery, priority and deadline options of a request, on real processes."""

from collections.abc import AsyncIterator

import aiohttp
import pytest

from tests.support.clients.stream_client import body
from tests.support.clusters.cluster import Cluster, running

pytestmark = [pytest.mark.faults]


@pytest.fixture
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with running(
        tmp_path_factory.mktemp("wishes"), ("a",), tp=1, sim=("--sim-decode-seconds", "0.005")
    ) as cluster:
        await cluster.ready("a")
        yield cluster


async def test_recovery_priority_and_deadline_options(cluster: Cluster) -> None:
    async with aiohttp.ClientSession() as http:

        async def post(headers: dict[str, str], **more: object) -> tuple[int, dict[str, object]]:
            request = body(tokens=400, **more) | {"stream": False}
            async with http.post(f"{cluster.url}/v1/completions", json=request, headers=headers) as answer:
                return answer.status, (await answer.json()).get("error", {})

        for headers, field in ({"x-infctl-recovery": "require"}, {}), ({}, {"recovery": "require"}):
            status, error = await post(headers, watermark={"enabled": True}, **field)
            assert status == 400 and error["code"] == "recovery_impossible" and "watermark" in str(error)
        status, error = await post({"x-infctl-priority": "highest"})
        assert status == 400 and error["param"] == "x-infctl-priority"

        status, error = await post({"x-infctl-deadline": "0.2"})
        assert status == 504 and error["type"] == "deadline"

        status, _ = await post({"x-infctl-recovery": "require"})
        assert status == 200
