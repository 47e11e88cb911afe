"""The endpoint has the running engine's limit of requests, where that is lower than the spec's."""

from pathlib import Path

import pytest

from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated]


async def test_lowered_max_running_survives_adoption(tmp_path: Path) -> None:
    async with running(tmp_path, ("a",), tp=1, sim=["--max-total-tokens", "200"], maxRunning=256) as cluster:
        (first,) = await cluster.ready("a")
        assert first.max_running == 100
        cluster.processes["noded"].kill()
        cluster.processes["noded"].wait()
        cluster.start_daemon()

        async def republished():
            endpoint = await cluster.endpoint("a")
            return endpoint if endpoint and endpoint.published_at != first.published_at else None

        adopted = await until(republished, 60, "the next daemon publishes the endpoint")
        assert (adopted.launch, adopted.max_running) == (first.launch, 100)
