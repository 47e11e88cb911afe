"""Poison is found, and innocent requests that share its crash are served, whatever happens while they wait."""

import asyncio
import contextlib
import signal

import psutil
import pytest

from infctl.domain.routing.blame.poison import UNPROVEN_REFUSAL_SECONDS
from tests.faults.gateway.poison_requests import (
    BAD_REQUEST,
    FAST_RESTART,
    POISON,
    SIM,
    SLOW_PREFILL,
    WAITING_POOL,
    send_with_retries,
    wait_for_crashes,
)
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.one_replica import post
from tests.support.network.net import free_ports

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]


async def make_suspects(cluster, requests):
    """Crash the engine during their prefills, unless the last one does."""
    answers = asyncio.gather(*(watch(cluster.url, request) for request in requests))
    if POISON not in requests[-1]["prompt"]:
        await asyncio.sleep(0.3)
        (await cluster.rank("a", 0)).send_signal(signal.SIGSEGV)
    assert all("not sent again" in seen.error["message"] for seen in await answers)
    await cluster.healthy("a")


async def send_in_order(url, requests):
    clients = []
    for request in requests:
        clients.append(asyncio.create_task(send_with_retries(url, request)))
        await asyncio.sleep(0.05)
    return asyncio.gather(*clients)


async def test_suspects_start_apart_after_a_kill_in_their_wait(tmp_path):
    """The load takes longer than a suspect waits for others."""
    sim = (*SLOW_PREFILL, "--sim-load-seconds=40")
    async with running(tmp_path, ("a",), tp=1, sim=sim, pool=WAITING_POOL) as cluster:
        requests = [body([20] * 600, 10), body([21] * 600, 10), body([22] * 600 + [POISON], 10)]
        await make_suspects(cluster, requests)
        await asyncio.sleep(2)
        outcomes = await send_in_order(cluster.url, requests)
        (await cluster.rank("a", 0)).kill()
        assert await outcomes == [None, None, "poison"]


async def test_suspects_start_apart_if_the_slots_fill_in_their_wait(tmp_path):
    async with running(tmp_path, ("a",), tp=1, sim=SLOW_PREFILL, pool=WAITING_POOL, maxRunning=4) as cluster:
        requests = [body([20] * 600, 900), body([21] * 600, 10), body([22] * 600 + [POISON], 10)]
        await make_suspects(cluster, requests)
        outcomes = await send_in_order(cluster.url, requests)
        others = await send_in_order(cluster.url, [body([40 + number], 900) for number in range(3)])
        assert await outcomes == [None, None, "poison"]
        assert await others == [None] * 3


async def test_suspects_of_an_earlier_crash_do_not_bring_the_starts_closer(tmp_path):
    sim = (*SLOW_PREFILL, "--sim-load-seconds=10")
    async with running(tmp_path, ("a",), tp=1, sim=sim, pool=WAITING_POOL) as cluster:
        other_url, _ = await cluster.spawn_gateway("gw2", "gw2")
        await make_suspects(cluster, [body([30 + number] * 300, 5) for number in range(12)])  # none is sent again
        await asyncio.sleep(5)
        innocent = send_with_retries(other_url, body([20] * 900, 20))
        guilty = send_with_retries(cluster.url, body([21] * 900 + [POISON]))
        assert await asyncio.gather(innocent, guilty) == [None, "poison"]


async def test_suspect_whose_client_leaves_holds_up_no_other(tmp_path):
    sim = ("--sim-prefill-rate=100", "--chunked-prefill-size=100")
    async with running(tmp_path, ("a",), tp=1, sim=sim, pool=WAITING_POOL) as cluster:
        requests = body([20] * 2000, 5), body([21] * 100, 5)
        await make_suspects(cluster, requests)
        ahead, behind = (asyncio.create_task(watch(cluster.url, request)) for request in requests)
        await asyncio.sleep(3)
        assert not behind.done()
        ahead.cancel()
        assert (await asyncio.wait_for(behind, 5)).error is None


async def test_crash_that_gets_two_suspects_refused_counts_against_no_other_request(tmp_path):
    """The second suspect stops waiting for the first, so both are in the crash."""
    sim = ("--sim-prefill-rate=50", "--sim-keep-no-prefix", "--chunked-prefill-size=20")
    async with running(tmp_path, ("a",), tp=1, sim=sim, pool=WAITING_POOL) as cluster:
        requests = [body([20] * 2500, 5), body([21] * 2500, 5)]
        await make_suspects(cluster, requests)
        outcomes = await send_in_order(cluster.url, requests)
        await asyncio.sleep(34)
        newcomer = asyncio.create_task(watch(cluster.url, body([30] * 100, 5)))
        await asyncio.sleep(0.3)
        (await cluster.rank("a", 0)).send_signal(signal.SIGSEGV)
        assert await outcomes == ["unavailable"] * 2
        assert (await newcomer).error is None


@pytest.mark.timeout(900)
async def test_request_that_decodes_after_its_refusal_is_cleared_although_its_client_leaves(tmp_path):
    async with running(tmp_path, ("a",), tp=1, sim=SLOW_PREFILL, pool=WAITING_POOL) as cluster:
        request, *others = (body([20 + number] * 600, 200) for number in range(10))
        await make_suspects(cluster, [request, *others])
        await asyncio.sleep(3)
        second_try = asyncio.create_task(watch(cluster.url, request))
        await asyncio.sleep(0.3)
        (await cluster.rank("a", 0)).send_signal(signal.SIGSEGV)
        assert "is refused" in (await second_try).error["message"]
        await asyncio.sleep(UNPROVEN_REFUSAL_SECONDS + 10)
        seen = Seen()
        third_try = asyncio.create_task(watch(cluster.url, request, seen))
        await until(lambda: len(seen.ids) > 20, 30, "it decodes")
        third_try.cancel()
        await asyncio.sleep(3)
        await make_suspects(cluster, [request])
        assert (await watch(cluster.url, request)).error is None


async def test_crash_does_not_end_a_stream_that_left_long_before(tmp_path):
    (port,) = free_ports(1)
    async with running(tmp_path, tp=1, sim=SLOW_PREFILL, own={"a": ("--sim-admin-port", str(port))}) as cluster:
        seen = Seen()
        stream = asyncio.create_task(watch(cluster.url, body([20] * 600, 600), seen, group="a"))
        await asyncio.sleep(0.5)
        await post(f"http://127.0.0.1:{port}", "/fault", {"kind": "wire", "do": "cut"})
        await until(lambda: len(seen.ids) > 300, 30, "it decodes")
        assert (await cluster.stream(seen.stream)).group == "b"
        assert (await watch(cluster.url, BAD_REQUEST, group="a")).error
        assert (await stream).error is None


async def test_running_copy_of_a_refused_request_is_not_moved(tmp_path):
    sim = (*SIM, "--sim-poison-after=100")
    async with running(tmp_path, tuple("abcd"), tp=1, sim=sim, **FAST_RESTART) as cluster:
        request = body([5, POISON, 6], 1000)
        for _ in range(2):
            await watch(cluster.url, request)
            await cluster.healthy(*"abcd")
        fourth_crash = asyncio.create_task(watch(cluster.url, request))
        await asyncio.sleep(2.5)
        await asyncio.gather(fourth_crash, watch(cluster.url, request))
        assert len(await cluster.faults()) == 5


async def test_second_poison_of_a_crash_spares_the_last_group_after_the_first_is_refused(tmp_path):
    async with running(tmp_path, tp=1, sim=(*SIM, "--sim-load-seconds=10"), pool=WAITING_POOL) as cluster:
        clients = (send_with_retries(cluster.url, body([5, POISON, last]), "a") for last in (6, 7))
        assert await asyncio.gather(*clients) == ["poison"] * 2
        assert [fault.group for fault in await cluster.faults()] == ["a"] * 3


@pytest.mark.parametrize(("leaves_after", "deadline"), [(0.3, 60), (3, 60), (5, 1)])
async def test_request_is_blamed_although_it_ends_while_the_engine_dies(tmp_path, leaves_after, deadline):
    """SGLang prints stacks for seconds after a segfault. Meanwhile the client leaves, or its deadline passes."""
    async with running(tmp_path, ("a",), tp=1, sim=SLOW_PREFILL, pool=WAITING_POOL) as cluster:
        request = body([20] * 300, 5)
        for crashes in (1, 2):
            rank = await cluster.rank("a", 0)
            client = asyncio.create_task(watch(cluster.url, request, headers={"x-infctl-deadline": str(deadline)}))
            await asyncio.sleep(0.2)
            rank.suspend()
            await asyncio.sleep(leaves_after)
            client.cancel()
            await asyncio.sleep(6 - leaves_after)
            rank.send_signal(signal.SIGSEGV)
            with contextlib.suppress(psutil.NoSuchProcess):
                rank.resume()
            await wait_for_crashes(cluster, crashes)
            await cluster.healthy("a")
        assert (await watch(cluster.url, request)).error["type"] == "poison"


async def test_request_that_the_engine_has_dropped_is_not_blamed_for_its_crash(tmp_path):
    """A suspect would be kept from the last group."""
    sim = (*SLOW_PREFILL, "--chunked-prefill-size=50", "--sim-load-seconds=50")
    async with running(tmp_path, tp=1, sim=sim) as cluster:
        request = body([20] * 1000, 5)
        client = asyncio.create_task(watch(cluster.url, request, group="a"))
        await asyncio.sleep(0.2)
        client.cancel()
        await asyncio.sleep(2)
        assert (await watch(cluster.url, BAD_REQUEST, group="a")).error
        assert (await watch(cluster.url, request)).error is None


async def test_four_requests_in_a_hang_are_not_taken_for_a_burst(tmp_path):
    sim = ("--sim-prefill-rate=20", "--chunked-prefill-size=-1")
    health = {"hangSeconds": 14, "warmup": False}
    async with running(tmp_path, ("a",), tp=1, sim=sim, health=health, **FAST_RESTART) as cluster:
        requests = [body([5 + number] * 2000) for number in range(4)]
        for hangs, sent in enumerate((requests, requests[:1]), start=1):
            await asyncio.gather(*(watch(cluster.url, request) for request in sent))
            await wait_for_crashes(cluster, hangs)
            await cluster.healthy("a")
        error = (await watch(cluster.url, requests[0])).error
        assert error["type"] == "poison" and "is refused" in error["message"]


@pytest.mark.parametrize("others", [0, 1])
async def test_refusal_excuses_a_stream_of_both_crashes_if_nothing_else_was_starting(tmp_path, others):
    """Otherwise the stream may be the poison one, and its replay would cost a third engine."""
    async with running(tmp_path, ("a",), tp=1, sim=SLOW_PREFILL, pool=WAITING_POOL) as cluster:
        seen = Seen()
        decoding = asyncio.create_task(watch(cluster.url, body(tokens=1000), seen))
        for tokens, count in ((20, 1 + others), (100, 1)):
            await until(lambda tokens=tokens: len(seen.ids) >= tokens, 60, "it decodes")
            starting = asyncio.gather(*(watch(cluster.url, body([20 + index] * 600, 5)) for index in range(count)))
            await asyncio.sleep(0.3)
            (await cluster.rank("a", 0)).send_signal(signal.SIGSEGV)
            await starting
        assert "is refused" in starting.result()[0].error["message"]
        await decoding
        if others:
            assert seen.error["retryable"]
        else:
            assert (seen.error, len(seen.ids)) == (None, 1000)
