"""A request that crashes every engine is isolated and failed, while fifty others on two gateways complete."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

POISON = 79  # in no prompt of a launch's own checks, and in no innocent answer, which a replay makes a prompt
SIM = ("--sim-decode-seconds", "0.05", "--sim-poison-token", str(POISON))
FAST_RESTART = {"restart": {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.2, "attempts": 1000}}


async def test_poison_request_fails_alone(tmp_path: Path) -> None:
    async with running(tmp_path, tp=1, sim=SIM, **FAST_RESTART) as cluster:
        other, admin = await cluster.spawn_gateway("gw2", "gw2")
        urls = cluster.url, other

        async def routes() -> bool:
            statuses = [await cluster.get(admin_url + "/v1/status") for admin_url in (cluster.admin, admin)]
            return all(len(status["routable"]) == status["gateways"] == 2 for status in statuses)

        await until(routes, 30, "each gateway knows both groups and the other gateway")
        expected = await watch(cluster.url, body(tokens=80))
        assert POISON not in expected.ids
        streams = [Seen() for _ in range(50)]
        innocent = [
            asyncio.create_task(watch(urls[number % 2], body(tokens=80), stream, timeout=200))
            for number, stream in enumerate(streams)
        ]
        await until(lambda: all(len(s.ids) >= 5 for s in streams), 30, "every stream runs")
        guilty = await watch(cluster.url, body(prompt=[5, POISON, 6]), timeout=200)
        await asyncio.gather(*innocent)
        faults = await cluster.faults()
    assert guilty.error and guilty.error["type"] == "poison" and guilty.error["retryable"] is False
    assert len(faults) <= 4, "few engines had to end for it"
    for stream in streams:
        assert stream.error is None and stream.broken == [] and stream.done
        assert stream.ids == expected.ids
