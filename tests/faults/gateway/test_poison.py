"""A request that crashes every engine is found and then refused, while the others complete."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from infctl.store.codec import decode
from infctl.store.records.poison import PoisonRecord
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.doctor import wait_for_finding, wait_until_clean

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

POISON = 79  # in no prompt of a launch's own checks, and in no innocent answer, which a replay makes a prompt
SIM = ("--sim-decode-seconds", "0.05", "--sim-poison-token", str(POISON))
BAD_REQUEST = body(prompt=[5, POISON, 6])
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
        guilty = await watch(cluster.url, BAD_REQUEST, timeout=200)
        await asyncio.gather(*innocent)
        faults = await cluster.faults()
        await cluster.healthy("a", "b")
        for url in urls:
            assert (await watch(url, BAD_REQUEST)).error["type"] == "poison"
        assert len(await cluster.faults()) == len(faults), "it crashes nothing once it is known"
    assert guilty.error and guilty.error["type"] == "poison" and guilty.error["retryable"] is False
    assert len(faults) <= 4, "few engines had to end for it"
    for stream in streams:
        assert stream.error is None and stream.broken == [] and stream.done
        assert stream.ids == expected.ids


async def list_refused(cluster):
    listing = await cluster.store.range(cluster.keys.poison_requests)
    return [record for kv in listing.kvs if (record := decode(PoisonRecord, kv.value)).is_refused]


async def wait_for_crashes(cluster, count):
    async def has_crashed():
        return len(await cluster.faults()) >= count

    await until(has_crashed, 120, f"{count} crashes")


@pytest.mark.simulated
async def test_impatient_client_cannot_keep_a_default_pool_down(tmp_path):
    """It gives up sooner than an engine restarts, and sends the request again to the other gateway."""
    async with running(tmp_path, tp=1, sim=SIM) as cluster:
        other, _ = await cluster.spawn_gateway("gw2", "gw2")

        async def resend():
            for crashes, url in ((2, cluster.url), (3, other)):
                await cluster.healthy("a", "b")
                attempt = asyncio.create_task(watch(url, BAD_REQUEST, timeout=200))
                await wait_for_crashes(cluster, crashes)
                await asyncio.sleep(1)  # half of the shortest restart delay
                attempt.cancel()
            while (await watch(cluster.url, BAD_REQUEST, timeout=200)).error["type"] != "poison":  # noqa: ASYNC110
                await asyncio.sleep(0.2)

        client = asyncio.create_task(resend())
        await wait_for_crashes(cluster, 3)
        while not client.done():
            assert (await watch(cluster.url, body(tokens=4))).error is None, "the last ready group is spared"
        await client
        (refused,) = await until(lambda: list_refused(cluster), 30, "the verdict is stored")
        await wait_for_finding(cluster, "poison", may_be_over=True)
        await cluster.healthy("a", "b")
        newcomer, admin = await cluster.spawn_gateway("gw3", "gw3")

        async def routes():
            return (await cluster.get(admin + "/v1/status"))["routable"]

        await until(routes, 30, "the new gateway has a group")
        assert refused.digest in (await watch(newcomer, BAD_REQUEST)).error["message"]
        await wait_until_clean(cluster)
        assert len(await cluster.faults()) == 4

        code, _, errors = await cluster.cli("delete", f"verdict/{refused.digest}", "--yes")
        assert code == 0, errors
        cleared = asyncio.create_task(watch(cluster.url, BAD_REQUEST))
        await wait_for_crashes(cluster, 5)
        cleared.cancel()


@pytest.mark.simulated
async def test_only_replica_outlasts_two_poison_requests(tmp_path):
    """Their eight crashes are more than the restart budget allows. The second crashes it only once per try."""
    restart = {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.2, "retryFailed": False}
    async with running(tmp_path, ("a",), tp=1, sim=SIM, restart=restart) as cluster:
        assert (await watch(cluster.url, BAD_REQUEST, timeout=200)).error["type"] == "poison"
        await cluster.healthy("a")
        for crashes, expected in enumerate(("unavailable", "unavailable", "unavailable", "poison"), start=5):
            assert (await watch(cluster.url, body(prompt=[5, POISON, 7]), timeout=200)).error["type"] == expected
            await cluster.healthy("a")
            assert len(await cluster.faults()) == crashes
        assert (await watch(cluster.url, body(tokens=4))).error is None
        await wait_for_finding(cluster, "poison", may_be_over=True)
        await wait_until_clean(cluster)


@pytest.mark.simulated
async def test_suspect_waits_for_the_group_that_it_has_failed(tmp_path):
    """Its third crash uses up one group's restart budget. A fourth on the other would fail the whole pool."""
    restart = {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.2, "attempts": 1}
    async with running(tmp_path, tp=1, sim=SIM, restart=restart) as cluster:
        assert (await watch(cluster.url, BAD_REQUEST, timeout=200)).error["type"] == "poison"
        crashes = Counter(notice.group for notice in await cluster.faults())
        assert sorted(crashes.values()) == [1, 3]


@pytest.mark.simulated
async def test_suspect_is_not_tried_while_etcd_is_down(tmp_path):
    async with running(tmp_path, tp=1, sim=SIM) as cluster:
        first_try = asyncio.create_task(watch(cluster.url, BAD_REQUEST))
        await until(lambda: "stream.suspected" in cluster.log("gateway"), 60, "two crashes")
        first_try.cancel()
        await cluster.healthy("a", "b")
        cluster.etcd.freeze()
        await until(lambda: "watch.interrupted" in cluster.log("gateway"), 60, "the gateway misses etcd")
        second_try = asyncio.create_task(watch(cluster.url, BAD_REQUEST, timeout=200))
        for group in ("a", "b", "a"):
            seen = await watch(cluster.url, body(tokens=10), group=group)
            assert seen.done and seen.error is None
        cluster.etcd.thaw()
        assert (await second_try).error["type"] == "poison"


@pytest.mark.simulated
async def test_request_that_hangs_engines_is_refused_in_the_end(tmp_path):
    sim = ("--sim-prefill-rate", "20", "--chunked-prefill-size", "-1")
    health = {"hangSeconds": 14, "warmup": False}
    async with running(tmp_path, ("a",), tp=1, sim=sim, health=health, **FAST_RESTART) as cluster:
        request = body(prompt=[5] * 2000)
        for hangs in range(1, 5):
            assert (await watch(cluster.url, request)).error["type"] == "poison"
            await wait_for_crashes(cluster, hangs)
            await cluster.healthy("a")
        assert "is refused until" in (await watch(cluster.url, request)).error["message"]


@pytest.mark.simulated
async def test_stream_whose_engines_are_killed_is_not_poison(tmp_path):
    async with running(tmp_path, ("a",), tp=1, sim=("--sim-decode-seconds", "0.2"), **FAST_RESTART) as cluster:
        seen = Seen()
        stream = asyncio.create_task(watch(cluster.url, body(tokens=500), seen, timeout=200))
        for kills in range(1, 5):
            goal = len(seen.ids) + 3
            await until(lambda goal=goal: len(seen.ids) >= goal, 60, "the stream runs")
            (await cluster.rank("a", 0)).kill()
            await wait_for_crashes(cluster, kills)
        await stream
        assert (seen.error["type"], seen.error["retryable"]) == ("unavailable", True)
        assert await list_refused(cluster) == []
