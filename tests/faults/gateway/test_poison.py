"""A request that crashes engines costs few of them and is then refused, while the others complete."""

import asyncio
import contextlib
import itertools
import signal
from pathlib import Path

import psutil
import pytest

from infctl.store.codec import decode
from infctl.store.records.poison import PoisonRecord
from tests.faults.gateway.poison_requests import (
    BAD_REQUEST,
    FAST_RESTART,
    POISON,
    SIM,
    send_with_retries,
    wait_for_crashes,
)
from tests.simulation.system import clocks
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.one_replica import post
from tests.support.doctor import wait_for_finding, wait_until_clean

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]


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
        first_try = await watch(cluster.url, BAD_REQUEST, timeout=200)
        assert first_try.error["retryable"] and len(await cluster.faults()) == 1
        await cluster.healthy("a", "b")
        await until(routes, 30, "the group is back")
        guilty = await watch(other, BAD_REQUEST, timeout=200)
        await asyncio.gather(*innocent)
        faults = await cluster.faults()
        await cluster.healthy("a", "b")
        for url in urls:
            assert (await watch(url, BAD_REQUEST)).error["type"] == "poison"
        assert len(await cluster.faults()) == len(faults), "it crashes nothing once it is known"
    assert guilty.error and guilty.error["type"] == "poison" and guilty.error["retryable"] is False
    assert len(faults) == 2 and faults[0].group == faults[1].group, "the other group was spared"
    for stream in streams:
        assert stream.error is None and stream.broken == [] and stream.done
        assert stream.ids == expected.ids


async def list_refused(cluster):
    listing = await cluster.store.range(cluster.keys.poison_requests)
    return [record for kv in listing.kvs if (record := decode(PoisonRecord, kv.value)).is_proven]


@pytest.mark.simulated
async def test_impatient_client_cannot_keep_a_default_pool_down(tmp_path):
    """It gives up sooner than an engine restarts, and sends the request again to the other gateway."""
    async with running(tmp_path, tp=1, sim=SIM) as cluster:
        other, _ = await cluster.spawn_gateway("gw2", "gw2")

        async def resend():
            attempt = asyncio.create_task(watch(cluster.url, BAD_REQUEST, timeout=200))
            await wait_for_crashes(cluster, 1)
            await asyncio.sleep(1)  # half of the shortest restart delay
            attempt.cancel()
            retry = await watch(other, BAD_REQUEST)
            assert (retry.status, retry.error["retryable"]) == (503, True)
            assert "does not go to the last ready group" in retry.error["message"]
            while (await watch(other, BAD_REQUEST, timeout=200)).error["type"] != "poison":  # noqa: ASYNC110
                await asyncio.sleep(0.2)

        client = asyncio.create_task(resend())
        await wait_for_crashes(cluster, 1)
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
        assert len(await cluster.faults()) == 2

        code, _, errors = await cluster.cli("delete", f"verdict/{refused.digest}", "--yes")
        assert code == 0, errors
        cleared = asyncio.create_task(watch(cluster.url, BAD_REQUEST))
        await wait_for_crashes(cluster, 3)
        cleared.cancel()


@pytest.mark.simulated
async def test_poison_that_is_sent_once_costs_a_busy_pool_one_engine(tmp_path):
    """As without infctl."""
    groups = "a", "b", "c"
    async with running(tmp_path, groups, tp=1, sim=SIM) as cluster:
        streams = {group: Seen() for group in groups}
        requests = (watch(cluster.url, body(tokens=80), seen, group=group) for group, seen in streams.items())
        innocent = asyncio.gather(*requests)
        await until(lambda: all(len(seen.ids) >= 5 for seen in streams.values()), 30, "every group is busy")
        guilty = await watch(cluster.url, BAD_REQUEST, timeout=200)
        assert (guilty.error["type"], guilty.error["retryable"]) == ("unavailable", True)
        assert "was not sent again" in guilty.error["message"]
        assert [seen.error for seen in await innocent] == [None] * 3
        await cluster.healthy(*groups)
        assert len(await cluster.faults()) == 1


@pytest.mark.simulated
@pytest.mark.parametrize("choices", [1, 4])
async def test_poison_that_is_sent_once_costs_an_idle_pool_one_engine(tmp_path, choices):
    async with running(tmp_path, ("a", "b", "c"), tp=1, sim=SIM) as cluster:
        await post(cluster.url, "/v1/completions", {"model": "tiny", "prompt": [5, POISON, 6], "n": choices})
        assert (await watch(cluster.url, body(tokens=4))).error is None
        assert len(await cluster.faults()) == 1


@pytest.mark.simulated
async def test_only_replica_outlasts_three_poison_requests(tmp_path):
    """Their six crashes are more than the restart budget allows. Each try costs one, as it would without infctl."""
    restart = {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.2, "retryFailed": False}
    async with running(tmp_path, ("a",), tp=1, sim=SIM, restart=restart) as cluster:
        for number in range(3):
            for expected, crashes in (("unavailable", 1), ("poison", 2), ("poison", 2)):
                assert (await watch(cluster.url, body(prompt=[5, POISON, 6 + number]))).error["type"] == expected
                await cluster.healthy("a")
                assert len(await cluster.faults()) == 2 * number + crashes
        assert (await watch(cluster.url, body(tokens=4))).error is None
        assert (await cluster.get(cluster.admin + "/v1/status"))["counters"]["poison"] == 3
        await wait_for_finding(cluster, "poison", may_be_over=True)
        await wait_until_clean(cluster)


@pytest.mark.simulated
async def test_suspect_is_not_sent_to_the_last_group_while_etcd_is_down(tmp_path):
    async with running(tmp_path, tp=1, sim=SIM) as cluster:
        first_try = asyncio.create_task(watch(cluster.url, BAD_REQUEST))
        await until(lambda: "stream.suspected" in cluster.log("gateway"), 60, "a crash")
        first_try.cancel()
        await cluster.healthy("a", "b")
        cluster.etcd.freeze()
        await until(lambda: "watch.interrupted" in cluster.log("gateway"), 60, "the gateway misses etcd")
        for _ in range(2):
            assert (await watch(cluster.url, BAD_REQUEST, timeout=200)).error["type"] == "poison"
            assert (await watch(cluster.url, body(tokens=10))).error is None
        cluster.etcd.thaw()


@pytest.mark.simulated
@pytest.mark.parametrize(("after_tokens", "crashes"), [(0, 1), (50, 2)])
async def test_new_poison_ends_no_more_engines_while_etcd_hangs(tmp_path, after_tokens, crashes):
    sim = (*SIM, f"--sim-poison-after={after_tokens}")
    async with running(tmp_path, tuple("abcd"), tp=1, sim=sim) as cluster:
        cluster.etcd.freeze()
        error = (await watch(cluster.url, body([5, POISON, 6], 500), timeout=200)).error
        assert (await watch(cluster.url, body(tokens=10))).error is None
        cluster.etcd.thaw()
        assert error["retryable"] and "was not sent again" in error["message"]
        await cluster.healthy(*"abcd")
        assert len(await cluster.faults()) == crashes


@pytest.mark.simulated
async def test_kill_while_etcd_hangs_is_not_blamed_on_a_prefill(tmp_path):
    async with running(tmp_path, tp=1, sim=("--sim-prefill-rate=10",)) as cluster:
        rank = await cluster.rank("a", 0)
        cluster.etcd.freeze()
        request = asyncio.create_task(watch(cluster.url, body([20] * 30, 10), group="a"))
        await asyncio.sleep(1)
        rank.kill()
        seen = await request
        cluster.etcd.thaw()
        assert seen.error is None and len(seen.ids) == 10
        assert "fault.seen" in cluster.log("gateway") and "stream.suspected" not in cluster.log("gateway")


@pytest.mark.simulated
@pytest.mark.parametrize("seconds", [-3600, 3600])
async def test_refusal_holds_at_a_gateway_whose_clock_is_wrong(tmp_path, seconds):
    async with running(tmp_path, ("a", "b", "c"), tp=1, sim=SIM) as cluster:
        other, _ = await cluster.spawn_gateway("gw2", "gw2")
        clocks.offsets["gw1"] = seconds
        assert await send_with_retries(cluster.url, BAD_REQUEST) == "poison"
        await cluster.healthy("a", "b", "c")
        for offset in (seconds, 0):
            clocks.offsets["gw1"] = offset
            for url in (other, cluster.url):
                assert (await watch(url, BAD_REQUEST)).error["type"] == "poison"
        assert len(await cluster.faults()) == 2


@pytest.mark.simulated
async def test_request_that_crashes_engines_late_in_its_answer_is_bounded(tmp_path):
    async with running(tmp_path, ("a", "b", "c"), tp=1, sim=(*SIM, "--sim-poison-after", "100")) as cluster:
        request = body(prompt=[5, POISON, 6], tokens=1000)
        for error_type, crashes in (("unavailable", 2), ("unavailable", 3), ("poison", 4), ("poison", 4)):
            assert (await watch(cluster.url, request, timeout=200)).error["type"] == error_type
            await cluster.healthy("a", "b", "c")
            assert len(await cluster.faults()) == crashes


@pytest.mark.simulated
@pytest.mark.parametrize("number", [signal.SIGSEGV, signal.SIGKILL])
async def test_crash_counts_against_a_stream_that_left_while_the_engine_was_dying(tmp_path, number):
    """SGLang prints stacks for seconds after a segfault."""
    async with running(tmp_path, ("a", "b", "c"), tp=1, sim=("--sim-decode-seconds=0.05",)) as cluster:
        seen = Seen()
        streaming = asyncio.create_task(watch(cluster.url, body(tokens=600), seen))
        for tokens in (20, 200):
            await until(lambda tokens=tokens: len(seen.ids) >= tokens, 30, "it decodes")
            rank = await cluster.rank((await cluster.stream(seen.stream)).group, 0)
            rank.suspend()
            await until(lambda tokens=tokens: len(seen.ids) >= tokens + 20, 30, "it has left")
            rank.send_signal(number)
            with contextlib.suppress(psutil.NoSuchProcess):
                rank.resume()
        await streaming
        if number == signal.SIGSEGV:
            assert seen.error["retryable"] and "was not sent again" in seen.error["message"]
        else:
            assert seen.error is None and len(seen.ids) == 600


@pytest.mark.simulated
async def test_choices_that_crash_engines_late_cost_no_more_than_one_does(tmp_path):
    async with running(tmp_path, tuple("abcd"), tp=1, sim=(*SIM, "--sim-poison-after=50")) as cluster:
        await post(cluster.url, "/v1/completions", body([5, POISON, 6], 500, n=3))
        await cluster.healthy(*"abcd")
        assert len(await cluster.faults()) == 2


@pytest.mark.simulated
async def test_retry_of_a_stream_that_two_crashes_have_ended_is_served_by_the_last_group(tmp_path):
    async with running(tmp_path, ("a", "b", "c"), tp=1, sim=(*SIM, "--sim-load-seconds=30")) as cluster:
        request = body(tokens=200)
        seen = Seen()
        stream = asyncio.create_task(watch(cluster.url, request, seen, group="a"))
        for tokens in (20, 100):
            await until(lambda tokens=tokens: len(seen.ids) >= tokens, 30, "it decodes")
            record = await cluster.stream(seen.stream)
            (await cluster.rank(record.group, 0)).send_signal(signal.SIGSEGV)
        assert (await stream).error["retryable"]
        assert (await watch(cluster.url, request)).error is None


@pytest.mark.simulated
async def test_innocent_requests_of_a_crash_are_served(tmp_path):
    """All of them are in their prefill beside the poison request."""
    async with running(tmp_path, tp=1, sim=(*SIM, "--sim-prefill-rate", "500")) as cluster:
        requests = [body(prompt=[20 + number] * 300, tokens=20) for number in range(5)]
        innocent = asyncio.gather(*(send_with_retries(cluster.url, request, "a") for request in requests))
        assert await send_with_retries(cluster.url, BAD_REQUEST, "a") == "poison"
        assert await innocent == [None] * 5
        assert [notice.group for notice in await cluster.faults()] == ["a", "a"]


@pytest.mark.simulated
@pytest.mark.parametrize("groups", ["a", "ab", "abc"])
async def test_suspects_of_two_gateways_do_not_start_together(tmp_path, groups):
    """Their clients retry at the same moment. In one more crash together, both would be refused."""
    sim = (*SIM, "--sim-prefill-rate=500", "--sim-load-seconds=10")
    async with running(tmp_path, tuple(groups), tp=1, sim=sim, pool={"launchWaitSeconds": 200}) as cluster:
        other_url, _ = await cluster.spawn_gateway("gw2", "gw2")
        await asyncio.sleep(5)
        innocent = send_with_retries(other_url, body(prompt=[20] * 300, tokens=20), "a")
        guilty = send_with_retries(cluster.url, body(prompt=[21] * 300 + [POISON]), "a")
        assert await asyncio.gather(innocent, guilty) == [None, "poison"]
        assert "stream.suspected" in cluster.log("gw2") and len(await cluster.faults()) == 2


@pytest.mark.simulated
@pytest.mark.parametrize(("count", "tokens", "first_id"), [(3, 900, 40), (6, 300, 20)])
async def test_more_suspects_of_two_gateways_start_apart(tmp_path, count, tokens, first_id):
    """The prompts decide their order. One that is cleared must not move the others' starts together."""
    sim = (*SIM, "--sim-prefill-rate=500", "--sim-load-seconds=10")
    async with running(tmp_path, ("a",), tp=1, sim=sim, pool={"launchWaitSeconds": 200}) as cluster:
        urls = cluster.url, (await cluster.spawn_gateway("gw2", "gw2"))[0]
        await asyncio.sleep(5)
        prompts = [[first_id + number] * tokens for number in range(count)]
        prompts[-1].append(POISON)
        clients = (send_with_retries(urls[number % 2], body(prompt, 20), "a") for number, prompt in enumerate(prompts))
        assert await asyncio.gather(*clients) == [None] * (count - 1) + ["poison"]


@pytest.mark.simulated
@pytest.mark.parametrize("count", [6, pytest.param(10, marks=pytest.mark.long)])
async def test_requests_that_start_in_a_crash_are_left_to_their_clients(tmp_path, count):
    """A replay would end a second engine if one is poison. The second gateway has a single one of them."""
    async with running(tmp_path, tuple("abc"), tp=1, sim=("--sim-prefill-rate=500",)) as cluster:
        urls = [(await cluster.spawn_gateway("gw2", "gw2"))[0], *[cluster.url] * (count - 1)]
        await asyncio.sleep(5)
        requests = [(url, body([20 + number] * 300, 10)) for number, url in enumerate(urls)]
        answers = asyncio.gather(*(watch(*request, group="a") for request in requests))
        await asyncio.sleep(0.3)
        (await cluster.rank("a", 0)).send_signal(signal.SIGSEGV)
        assert all("was not sent again" in seen.error["message"] for seen in await answers)
        retries = await asyncio.gather(*(watch(*request) for request in requests))
        assert [len(seen.ids) for seen in retries] == [10] * count


@pytest.mark.simulated
async def test_suspects_start_apart_after_a_long_wait_for_slots(tmp_path):
    async with running(tmp_path, ("a",), tp=1, sim=(*SIM, "--sim-prefill-rate=500"), maxRunning=4) as cluster:
        requests = [body([20] * 300, 10), body([21] * 300, 10), body([22] * 300 + [POISON], 10)]
        await asyncio.gather(*(watch(cluster.url, request) for request in requests))
        await cluster.healthy("a")
        others = asyncio.gather(*(watch(cluster.url, body([40 + number], 900)) for number in range(4)))
        await asyncio.sleep(2)
        outcomes = await asyncio.gather(*(send_with_retries(cluster.url, request) for request in requests))
        assert outcomes == [None, None, "poison"]
        await others


@pytest.mark.simulated
async def test_suspects_start_apart_while_their_long_prefills_make_the_group_suspect(tmp_path):
    sim = (*SIM, "--sim-prefill-rate=50", "--sim-keep-no-prefix", "--chunked-prefill-size=-1")
    async with running(tmp_path, ("a",), tp=1, sim=sim, pool={"launchWaitSeconds": 200}) as cluster:
        requests = [*(body([20 + number] * 400, 5) for number in range(3)), body([30] * 100 + [POISON], 5)]
        await asyncio.gather(*(watch(cluster.url, request) for request in requests))
        await cluster.healthy("a")
        outcomes = await asyncio.gather(*(send_with_retries(cluster.url, request) for request in requests))
        assert outcomes == [None, None, None, "poison"]


@pytest.mark.simulated
async def test_late_poison_is_bounded_if_it_is_sent_again_at_once_to_another_gateway(tmp_path):
    sim = (*SIM, "--sim-poison-after=50", "--sim-load-seconds=20")
    async with running(tmp_path, tuple("abc"), tp=1, sim=sim) as cluster:
        urls = itertools.cycle([cluster.url, (await cluster.spawn_gateway("gw2", "gw2"))[0]])
        await asyncio.sleep(5)
        for _ in range(3):
            await watch(next(urls), body([5, POISON, 6], 500))
        assert await send_with_retries(next(urls), body([5, POISON, 6], 500)) == "poison"
        assert len(await cluster.faults()) == 4


@pytest.mark.simulated
async def test_suspect_that_has_decoded_is_cleared_although_its_client_leaves(tmp_path):
    async with running(tmp_path, tp=1, sim=(*SIM, "--sim-prefill-rate=100", "--sim-load-seconds=10")) as cluster:
        request = body([20] * 100, 200)
        first_try = asyncio.create_task(watch(cluster.url, request, group="a"))
        await asyncio.sleep(0.3)
        (await cluster.rank("a", 0)).send_signal(signal.SIGSEGV)
        assert (await first_try).error["retryable"]
        await cluster.healthy("a", "b")
        seen = Seen()
        second_try = asyncio.create_task(watch(cluster.url, request, seen))
        await until(lambda: len(seen.ids) > 20, 30, "it decodes")
        second_try.cancel()
        (await cluster.rank("a", 0)).kill()
        await asyncio.sleep(1)
        assert (await watch(cluster.url, request)).error is None


@pytest.mark.simulated
async def test_batch_with_a_poison_prompt_costs_one_engine(tmp_path):
    async with running(tmp_path, tuple("abc"), tp=1, sim=(*SIM, "--sim-prefill-rate=500")) as cluster:
        prompts = [[5, POISON, 6], *([20 + number] * 300 for number in range(26))]
        await post(cluster.url, "/v1/completions", {"model": "tiny", "prompt": prompts})
        await asyncio.sleep(30)
        assert len(await cluster.faults()) == 1


@pytest.mark.simulated
async def test_crash_in_the_first_decode_step_is_not_replayed(tmp_path):
    async with running(tmp_path, tuple("abc"), tp=1, sim=("--sim-decode-seconds=0.5",)) as cluster:
        seen = Seen()
        stream = asyncio.create_task(watch(cluster.url, body(tokens=20), seen, group="a"))
        await until(lambda: seen.ids, 30, "the first token")
        (await cluster.rank("a", 0)).send_signal(signal.SIGSEGV)
        assert "was not sent again" in (await stream).error["message"]


@pytest.mark.simulated
async def test_suspect_that_finishes_leaves_no_record(tmp_path):
    async with running(tmp_path, tp=1, sim=("--sim-prefill-rate", "100")) as cluster:
        client = asyncio.create_task(send_with_retries(cluster.url, body(prompt=[5] * 100, tokens=20), "a"))
        await asyncio.sleep(0.5)
        (await cluster.rank("a", 0)).send_signal(signal.SIGSEGV)
        assert await client is None
        assert "stream.suspected" in cluster.log("gateway")
        await asyncio.sleep(1)
        assert not (await cluster.store.range(cluster.keys.poison_requests)).kvs


@pytest.mark.simulated
async def test_embedding_request_is_served_when_it_is_sent_again(tmp_path):
    async with running(tmp_path, tp=1, sim=("--is-embedding", "--sim-prefill-rate", "100")) as cluster:
        request = {"model": "tiny", "input": [5] * 100}
        answer = asyncio.create_task(post(cluster.url, "/v1/embeddings", request, {"x-infctl-group": "a"}))
        await asyncio.sleep(0.5)
        (await cluster.rank("a", 0)).send_signal(signal.SIGSEGV)
        assert (await answer).status_code == 503
        assert "stream.suspected" in cluster.log("gateway")
        await cluster.healthy("a", "b")
        assert (await post(cluster.url, "/v1/embeddings", request)).status_code == 200


@pytest.mark.simulated
async def test_request_that_hangs_engines_is_refused_the_second_time(tmp_path):
    sim = ("--sim-prefill-rate", "20", "--chunked-prefill-size", "-1")
    health = {"hangSeconds": 14, "warmup": False}
    async with running(tmp_path, ("a",), tp=1, sim=sim, health=health, **FAST_RESTART) as cluster:
        request = body(prompt=[5] * 2000)
        for hangs, error_type in ((1, "unavailable"), (2, "poison")):
            assert (await watch(cluster.url, request)).error["type"] == error_type
            await wait_for_crashes(cluster, hangs)
            await cluster.healthy("a")
        assert "is refused until" in (await watch(cluster.url, request)).error["message"]
        assert (await cluster.get(cluster.admin + "/v1/status"))["counters"]["poison"] == 1


@pytest.mark.simulated
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSEGV])
async def test_only_a_crash_is_blamed_on_a_request_while_the_daemon_was_down(tmp_path, number):
    async with running(tmp_path, ("a", "b"), tp=1, sim=(*SIM, "--sim-prefill-rate=10")) as cluster:
        rank = await cluster.rank("a", 0)
        starting = asyncio.create_task(watch(cluster.url, body(prompt=[5] * 50), group="a", timeout=200))
        await asyncio.sleep(1)
        cluster.processes["noded"].kill()
        rank.send_signal(number)
        await asyncio.sleep(1)
        cluster.start_daemon()
        assert ((await starting).error is None) == (number == signal.SIGKILL)
        (fault,) = await cluster.faults()
        assert "while the daemon was down" in fault.evidence
        assert ("stream.suspected" in cluster.log("gateway")) == (number == signal.SIGSEGV)


@pytest.mark.simulated
async def test_every_report_counts_the_request_that_crashed_the_only_engine(tmp_path: Path) -> None:
    async with running(tmp_path, ("a",), tp=1, sim=SIM, pool={"launchWaitSeconds": 200}) as cluster:
        assert (await watch(cluster.url, BAD_REQUEST)).error["type"] == "unavailable"
        await asyncio.sleep(3)
        (fault,) = await cluster.faults()
        _, description, _ = await cluster.cli("describe", "group/a")
        assert "exit code 1: RuntimeError at attention_rank.py:" in description and "poisonous" not in description
        _, explanation, _ = await cluster.cli("explain", f"fault/{fault.fault_id}")
        assert "1 affected, 0 resumed, 1 failed" in explanation
        assert "0 of 1 streams resumed, 1 failed" in explanation
        _, objectives, _ = await cluster.cli("slo")
        assert " 1 stream " in next(line for line in objectives.splitlines() if line.startswith("recoveryGoodput"))
