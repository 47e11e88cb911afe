"""Cache-aware routing on simulated engines, with their KV events passing through a real daemon to two gateways."""

import asyncio
import itertools
import json
import random
import sys

import pytest
import pytest_asyncio

from infctl.domain.routing.cache.prefix import block_hashes
from tests.faults.gateway.cache_decisions import complete, metric, read_feed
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
        await wait_for_feeds(cluster, 3)
        yield cluster


async def wait_for_feeds(cluster, count):
    async def followed():
        return {await metric(admin, "kv_feeds") for admin in (cluster.admin, cluster.other_admin)} == {count}

    await until(followed, 30, f"both gateways follow {count} feeds", every=0.1)


def new_prompt(tokens=640):
    return random.Random(next(_seeds)).choices(range(300, 900), k=tokens)


async def wait_for_events(cluster, group, sender, follower):
    """Wait until the gateway `follower` has the group's events so far: it then knows a prompt that was sent last."""
    marker = new_prompt()
    await complete(cluster, marker, sender, group=group)
    for attempt, tokens in enumerate(range(128, 640, 64)):  # each is longer than what it has sent itself
        await asyncio.sleep(0.2 * 2**attempt)
        if (await complete(cluster, marker[: tokens + 1], follower, group=group))[1].cached == tokens:
            return
    raise AssertionError("the events did not arrive")


async def test_later_turns_follow_their_cache(cluster):
    prompt = new_prompt()
    before = await scrape(cluster.admin)
    await complete(cluster, prompt, group="c")
    seen, choice = await complete(cluster, prompt + new_prompt(60))
    assert (choice.group, choice.by, choice.cached, seen.cached) == ("c", "cache", 640, 640)
    growth = (await scrape(cluster.admin)).since(before)
    counted = [growth[(f"infctl_gateway_{name}_tokens_total",)] for name in ("prompt", "predicted_cached", "cached")]
    assert counted == [1340, 640, 640]
    explained = " ".join((await cluster.cli("explain", f"stream/{seen.stream}"))[1].split())
    assert "group/c had the shortest expected time" in explained and "640 of 700 tokens expected" in explained

    async def shows_hit_ratio():
        status = json.loads((await cluster.cli("top", "groups", "-o", "json"))[1])["items"][2]["status"]
        return status["cacheHitRatio"] and status["cacheHitRatio"] == status["predictedCacheHitRatio"]

    await until(shows_hit_ratio, 30, "top shows the hit rate", every=1.0)


async def test_another_gateway_finds_the_prefix_through_kv_events(cluster):
    prompt = new_prompt()
    await complete(cluster, prompt, group="b")
    await wait_for_events(cluster, "b", cluster.url, cluster.other)
    seen, choice = await complete(cluster, prompt + new_prompt(60), cluster.other)
    assert (choice.group, seen.cached) == ("b", 640)


async def test_kv_feed_needs_the_launch_key(cluster):
    prompt = new_prompt()
    await complete(cluster, prompt, group="a")
    await wait_for_events(cluster, "a", cluster.url, cluster.other)
    _, reply = await read_feed(cluster, "a")
    assert set(block_hashes(prompt)) <= set(reply["snapshot"][0]["blocks"])
    assert (await read_feed(cluster, "a", "wrong"))[0] == 401
    assert (await read_feed(cluster, "a", query="?after=x"))[0] == 400
    assert (cluster.folder / "run" / "kv").stat().st_mode & 0o077 == 0


async def test_eviction_by_another_gateway_is_learnt(cluster):
    prompt = new_prompt()
    await complete(cluster, prompt, group="c")
    for _ in range(4):
        await complete(cluster, new_prompt(2048), cluster.other, group="c")
    await wait_for_events(cluster, "c", cluster.other, cluster.url)
    seen, choice = await complete(cluster, prompt)
    assert (choice.cached, choice.elsewhere) == (0, {}) and seen.cached < 64


async def test_a_session_has_one_group_at_every_gateway(cluster):
    async def group(session, url):
        return (await complete(cluster, "short", url, headers={"x-infctl-session": session}))[1].group

    first, second = [await asyncio.gather(*(group(s, url) for s in "stuvwx")) for url in (cluster.url, cluster.other)]
    assert first == second and len(set(first)) > 1
    assert (await watch(cluster.url, body(), headers={"x-infctl-session": "x" * 256})).status == 400


async def test_cache_routing_survives_a_daemon_restart(cluster):
    prompt = new_prompt()
    await complete(cluster, prompt, group="b")
    cluster.processes["noded"].kill()
    cluster.processes["noded"].wait()
    await wait_for_feeds(cluster, 0)
    seen, choice = await complete(cluster, prompt + new_prompt(60))
    assert (choice.group, seen.cached) == ("b", 640)
    cluster.start_daemon()
    await wait_for_feeds(cluster, 3)

    async def reported():  # the engine reconnects when it likes, and earlier events are lost
        await complete(cluster, new_prompt(128), group="b")
        return (await read_feed(cluster, "b"))[1]["snapshot"][0]["blocks"]

    await until(reported, 30, "the adopted engine's events arrive", every=0.2)


async def test_replay_follows_the_longest_prefix(cluster):
    prompt = new_prompt(1280)
    seen = Seen()
    await complete(cluster, prompt[:256], group="b")
    await complete(cluster, prompt[:1024], group="c")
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


def format_segfault(own_file, other_file):
    """As faulthandler prints it."""
    other = f'Thread 0x7f01 (most recent call first):\n  File "/sglang/srt/{other_file}", line 6 in run\n'
    own = f'Current thread 0x7f02 (most recent call first):\n  File "/sglang/srt/{own_file}", line 9 in step\n'
    return f"Fatal Python error: Segmentation fault\n\n{other}\n{own}\n{other}"


@pytest.mark.parametrize(
    ("group", "output", "has_events"),
    [
        ("d", '  File "/sglang/srt/mem_cache/cpp_utils/native_hash.py", line 44, in build', False),
        ("e", format_segfault("disaggregation/kv_events.py", "utils/watchdog.py"), False),
        ("f", format_segfault("managers/scheduler.py", "disaggregation/kv_events.py"), True),
    ],
    ids=["exception", "segfault in their code", "segfault beside their idle thread"],
)
async def test_engine_loses_its_kv_events_only_if_it_failed_in_them(cluster, group, output, has_events):
    python = cluster.folder / f"python-{group}"
    fail_once = f"mkdir {python}.failed && echo '{output}' && sleep 0.5 && exit 1"
    fail = f'case "$*" in *--kv-events-config*) {fail_once};; esac'
    python.write_text(f'#!/bin/sh\n{fail}\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    await cluster.apply_groups([group], tp=1, sim=SIM, python=str(python), restart={"firstDelaySeconds": 0.1})
    assert bool((await cluster.ready(group))[0].kv_feed) is has_events
    assert sum(fault.group == group for fault in await cluster.faults()) == 1
    assert (await complete(cluster, new_prompt(), group=group))[1].group == group
    warnings = [event for event in await cluster.events("launch.warning") if event.subject == f"group/{group}"]
    assert any("without KV events" in event.message for event in warnings) is not has_events
