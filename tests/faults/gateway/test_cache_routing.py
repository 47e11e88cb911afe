"""Cache-aware routing on simulated engines, with their KV events passing through a real daemon to two gateways."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import sys

import aiohttp
import pytest
import pytest_asyncio

from infctl.domain.routing.prefix import block_hashes
from infctl.store.records import Secret
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

SIM = ("--sim-decode-seconds", "0.02", "--max-total-tokens", "8000", "--sim-prefill-rate", "50000")
_seeds = itertools.count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with running(tmp_path_factory.mktemp("kv"), ("a", "b", "c"), tp=1, sim=SIM, stops_groups=False) as cluster:
        cluster.other, cluster.other_admin = await cluster.spawn_gateway("gw2", "gw2")
        await feeds(cluster, 3)
        yield cluster


async def metric(admin, name, *labels):
    return (await scrape(admin))[f"infctl_gateway_{name}", *labels]


async def feeds(cluster, count):
    async def followed():
        return {await metric(admin, "kv_feeds") for admin in (cluster.admin, cluster.other_admin)} == {count}

    await until(followed, 30, f"both gateways follow {count} feeds", every=0.1)


def fresh(tokens=640):
    return random.Random(next(_seeds)).choices(range(300, 900), k=tokens)


async def ask(cluster, prompt, url="", **more):
    """Return what the client saw, and the routing decision in the stream's record."""
    seen = await watch(url or cluster.url, body(prompt, 2), **more)
    assert seen.finish == "length", seen.error

    async def recorded():
        record = await cluster.stream(seen.stream)
        return record and record.finish_reason and record.routing

    return seen, await until(recorded, 30, "the stream's record")


async def caught_up(cluster, group, sender, follower):
    """Wait until the gateway `follower` has the group's events so far: it then knows a prompt that was sent last."""
    marker = fresh()
    await ask(cluster, marker, sender, group=group)
    for attempt, tokens in enumerate(range(128, 640, 64)):  # each is longer than what it has sent itself
        await asyncio.sleep(0.2 * 2**attempt)
        if (await ask(cluster, marker[: tokens + 1], follower, group=group))[1].cached == tokens:
            return
    raise AssertionError("the events did not arrive")


async def feed(cluster, group, key=None, query=""):
    endpoint = await cluster.endpoint(group)
    secret = await cluster.one(cluster.keys.secret(group), Secret)
    url = f"{endpoint.read_api}/v1/groups/{group}/launches/{endpoint.launch}/kv{query}"
    async with (
        aiohttp.ClientSession() as http,
        http.get(url, headers={"authorization": f"Bearer {key or secret.api_key}"}) as answer,
    ):
        return answer.status, await answer.json()


async def test_later_turns_stay_with_their_group_and_operators_see_why(cluster):
    prompt = fresh()
    before = await scrape(cluster.admin)
    await ask(cluster, prompt, group="c")
    seen, choice = await ask(cluster, prompt + fresh(60))
    assert (choice.group, choice.by, choice.cached, seen.cached) == ("c", "cache", 640, 640)
    grown = (await scrape(cluster.admin)).since(before)
    counted = [grown[(f"infctl_gateway_{name}_tokens_total",)] for name in ("prompt", "predicted_cached", "cached")]
    assert counted == [1340, 640, 640]
    explained = " ".join((await cluster.cli("explain", f"stream/{seen.stream}"))[1].split())
    assert "group/c had the shortest expected time" in explained and "640 of 700 tokens expected" in explained

    async def shown():
        status = json.loads((await cluster.cli("top", "groups", "-o", "json"))[1])["items"][2]["status"]
        return status["cacheHitRatio"] and status["cacheHitRatio"] == status["predictedCacheHitRatio"]

    await until(shown, 30, "top shows the hit rate", every=1.0)


async def test_another_gateway_finds_the_prefix_through_kv_events(cluster):
    prompt = fresh()
    await ask(cluster, prompt, group="b")
    await caught_up(cluster, "b", cluster.url, cluster.other)
    seen, choice = await ask(cluster, prompt + fresh(60), cluster.other)
    assert (choice.group, seen.cached) == ("b", 640)


async def test_the_daemon_serves_hashes_only_for_the_key_of_the_launch(cluster):
    prompt = fresh()
    await ask(cluster, prompt, group="a")
    await caught_up(cluster, "a", cluster.url, cluster.other)
    _, reply = await feed(cluster, "a")
    assert set(block_hashes(prompt)) <= set(reply["snapshot"][0]["blocks"])
    assert (await feed(cluster, "a", "wrong"))[0] == 401
    assert (await feed(cluster, "a", query="?after=x"))[0] == 400
    assert (cluster.folder / "run" / "kv").stat().st_mode & 0o077 == 0


async def test_a_gateway_learns_that_the_traffic_of_another_evicted_its_prefix(cluster):
    prompt = fresh()
    await ask(cluster, prompt, group="c")
    for _ in range(4):
        await ask(cluster, fresh(2048), cluster.other, group="c")
    await caught_up(cluster, "c", cluster.other, cluster.url)
    seen, choice = await ask(cluster, prompt)
    assert (choice.cached, choice.elsewhere) == (0, {}) and seen.cached < 64


async def test_a_session_has_one_group_at_every_gateway(cluster):
    async def group(session, url):
        return (await ask(cluster, "short", url, headers={"x-infctl-session": session}))[1].group

    first, second = [await asyncio.gather(*(group(s, url) for s in "stuvwx")) for url in (cluster.url, cluster.other)]
    assert first == second and len(set(first)) > 1
    assert (await watch(cluster.url, body(), headers={"x-infctl-session": "x" * 256})).status == 400


async def test_routing_goes_on_by_history_without_the_daemon_and_the_next_one_resumes_the_feed(cluster):
    prompt = fresh()
    await ask(cluster, prompt, group="b")
    cluster.processes["noded"].kill()
    cluster.processes["noded"].wait()
    await feeds(cluster, 0)
    seen, choice = await ask(cluster, prompt + fresh(60))
    assert (choice.group, seen.cached) == ("b", 640)
    cluster.start_daemon()
    await feeds(cluster, 3)

    async def reported():  # the engine reconnects when it likes, and earlier events are lost
        await ask(cluster, fresh(128), group="b")
        return (await feed(cluster, "b"))[1]["snapshot"][0]["blocks"]

    await until(reported, 30, "the adopted engine's events arrive", every=0.2)


async def test_a_replay_goes_to_the_survivor_with_the_longest_prefix_as_planned(cluster):
    prompt = fresh(1280)
    seen = Seen()
    await ask(cluster, prompt[:256], group="b")
    await ask(cluster, prompt[:1024], group="c")
    victim = (await cluster.tree("a"))[0]
    streaming = asyncio.create_task(watch(cluster.url, body(prompt, 6000), seen, group="a"))
    await until(lambda: seen.ids, 30, "the first token")

    async def planned():
        return json.loads((await cluster.cli("plan", "--lose", "group/a", "-o", "json"))[1])["items"][0]["status"][
            "shares"
        ]

    assert [share["group"] for share in await until(planned, 30, "the plan has the stream", every=0.5)] == ["c"]
    victim.kill()

    async def moved():
        record = await cluster.stream(seen.stream)
        return record and record.group != "a" and record.routing

    choice = await until(moved, 30, "the replay")
    streaming.cancel()
    await asyncio.wait([streaming])
    assert (choice.group, choice.cached) == ("c", 1024)


async def test_an_engine_that_fails_in_its_code_for_events_is_started_without_them(cluster):
    python = cluster.folder / "python"
    frame = 'File "/sglang/srt/mem_cache/cpp_utils/native_hash.py", line 44'
    fail = f"case \"$*\" in *--kv-events-config*) echo '{frame}'; sleep 0.5; exit 1;; esac"
    python.write_text(f'#!/bin/sh\n{fail}\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    await cluster.apply_groups(["d"], tp=1, sim=SIM, python=str(python), restart={"firstDelaySeconds": 0.1})
    assert not (await cluster.ready("d"))[0].kv_feed
    assert (await ask(cluster, fresh(), group="d"))[1].group == "d"
    assert any("without KV events" in event.message for event in await cluster.events("launch.warning"))
