"""Process and connection faults on the real SGLang, with one daemon and two groups of two ranks.

Each test injects a fault into the group that serves a stream, and compares the client's tokens with an uninterrupted
run on the other group. Prefill and decode round differently, so a replay may flip a near tie on some processors. In
that case the client must have received what the other group generates from the same prefix.
"""

import asyncio
import contextlib
import json
import os
import signal
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

import aiohttp
import msgspec
import pytest
import pytest_asyncio

from infctl.adapters.free_port import free_engine_port
from infctl.client.local.plan import Engine, Layout, profile
from infctl.domain.causes import is_external, is_unexplained
from infctl.ports.store import Compare, Put
from infctl.store.codec import decode, encode
from infctl.store.records.cluster import EndpointRecord, FaultNotice, Secret, StreamRecord
from infctl_daemon.proc import exit_records
from infctl_daemon.proc.kill import STUCK_AFTER
from tests.faults.sglang.real_groups import START_S, engine_of, generation
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.engines.real_engine import fast_start, need_sglang
from tests.support.inputs.stateful_requests import ENGINE_ARGS, KINDS, THINKING_ARGS, THINKING_KINDS, interrupted
from tests.support.network.listeners import open_to_other_hosts
from tests.support.network.proxy import Proxy, proxy_to
from tests.support.processes.freezer import Freezer, a_freezer, freezers
from tests.support.processes.leftovers import Footprint

pytestmark = [
    pytest.mark.faults,
    pytest.mark.sglang,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(1200),
]

IN_CLUSTER = ("--address", "127.0.0.2")  # stands for an address that other hosts reach
TOKENS = 72
FAULT_AT_TOKEN = 24
MAX_GAP_S = 20.0  # on a busy machine; the engine itself notices a lost rank after half a minute, or never
SWEPT_S = 10.0  # from the fault: the processes of a launch hold 3 GB


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("sglang")
    need_sglang()
    engine = profile(Engine.SGLANG, Layout(folder))
    spec = {
        "engine": "sglang",
        "python": engine.python,
        "modelPath": engine.model_path,
        "maxRunning": 32,
        "maxQueued": engine.max_queued,
        "env": engine.env | fast_start(),
        "health": {"warmup": False},  # test_real_model.py covers warm-up and torch.compile
        "drain": {"handOverSeconds": 0.1},  # while the stream still runs, on a fast machine as well
    }
    a = free_engine_port()
    b = free_engine_port()
    args = (*engine.args, *ENGINE_ARGS, *THINKING_ARGS)
    ports = {"a": a, "b": b}
    async with running(folder, sim=args, patience=START_S, ports=ports, daemon=IN_CLUSTER, **spec) as started:
        yield started


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared: Cluster) -> Cluster:
    """Both groups serve: the one that the case before has hurt, too."""
    await shared.healthy("a", "b", timeout=START_S)
    return shared


async def uninterrupted(cluster: Cluster, group: str, prompt: str, first: Sequence[int] = ()) -> list[int]:
    """What the prompt, and the `first` tokens after it, lead to there. Near-ties depend on what is cached, so nothing
    is, before and after."""
    async with await engine_of(cluster, group) as http:

        async def flushed() -> bool:
            async with http.post("/flush_cache", headers=await cluster.admin_headers(group)) as answer:
                return answer.status == 200

        await until(flushed, 20, "the cache is empty", every=0.5)
        async with http.post("/tokenize", json={"prompt": prompt}) as answer:
            tokens: list[int] = (await answer.json())["tokens"]
        async with http.post("/generate", json=generation([*tokens, *first], TOKENS - len(first))) as answer:
            ids: list[int] = [*first, *(await answer.json())["output_ids"]]
        await until(flushed, 20, "the cache is empty again", every=0.5)
    assert len(ids) == TOKENS
    return ids


@contextlib.asynccontextmanager
async def stream_through_fault(
    cluster: Cluster, group: str, other: str, prompt: str, *, planned: bool = False
) -> AsyncIterator[tuple[Footprint, Seen]]:
    """A stream that runs on `group` while the block does it harm, and goes on exactly where it was, on `other`.

    A `planned` move spends no migration, and the stream may have ended before it is asked for.
    """
    expected = await uninterrupted(cluster, other, prompt)
    before = cluster.footprint(group)
    response = Seen()
    sent_at = time.monotonic()
    task = asyncio.create_task(watch(cluster.url, body(prompt, tokens=TOKENS), response, group=group, timeout=180.0))
    try:
        await until(lambda: len(response.ids) >= FAULT_AT_TOKEN or task.done(), 60, f"{FAULT_AT_TOKEN} tokens")
        yield before, response
        await task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert (response.done, response.error, response.broken) == (True, None, [])

    async def recorded() -> StreamRecord | None:
        record = await cluster.stream(response.stream)
        return record if record is not None and record.state == "COMPLETED" else None

    record = await until(recorded, 20, "the record of its end")
    assert record.migrations == (0 if planned else 1)

    async def explained() -> dict | None:
        _, out, _ = await cluster.cli("explain", f"stream/{response.stream}", "-o", "json")
        request = json.loads(out)["items"][0]["status"]["request"]
        return request if request and request["outcome"] == "completed" else None

    request = await until(explained, 30, "the history has its end", every=0.5)
    assert request["outputTokens"] == TOKENS and (planned or request["times"]["recoverySeconds"])
    # on a busy machine, the client and the gateway each wait for a core
    assert sum(request["times"].values()) == pytest.approx(response.times[-1] - sent_at, rel=0.05, abs=1.5)
    moved = record.attempt > 1
    assert record.group == (other if moved else group)
    if moved and response.ids != expected:
        base = record.replayed_tokens
        assert base >= FAULT_AT_TOKEN
        expected = await uninterrupted(cluster, other, prompt, expected[:base])
    assert response.ids == expected


async def wait_for_notice(cluster: Cluster, footprint: Footprint, seconds: float) -> FaultNotice:
    async def look() -> list[FaultNotice]:
        return [notice for notice in await cluster.faults() if notice.launch == footprint.launch]

    return (await until(look, seconds, f"the notice of {footprint.launch}"))[0]


async def test_new_replicas_draw_different_samples(cluster: Cluster) -> None:
    """It comes first: later, even engines with the same seed are at different places in their random streams."""
    request = body(tokens=12, temperature=2.0)
    first, second = [await watch(cluster.url, request, group=group) for group in ("a", "b")]
    assert len(first.ids) == len(second.ids) == 12
    assert first.ids != second.ids


async def test_other_hosts_reach_only_the_http_port(cluster: Cluster) -> None:
    (endpoint,) = await cluster.ready("a")
    assert open_to_other_hosts(await cluster.tree("a")) == {endpoint.url.removeprefix("http://")}


async def test_seed_does_not_depend_on_the_batch(cluster: Cluster) -> None:
    greedy = {"temperature": 0, "max_new_tokens": 12, "ignore_eos": True}
    seeded = greedy | {"temperature": 2.0, "sampling_seed": 7}
    outputs = []
    async with await engine_of(cluster, "a") as http:
        for batch in ([seeded], [seeded, greedy]):
            request = {"input_ids": [[70, 71, 72]] * len(batch), "sampling_params": batch}
            async with http.post("/generate", json=request) as response:
                outputs.append((await response.json())[0]["output_ids"])
    assert outputs[0] == outputs[1]


async def test_every_kind_of_stateful_request_survives_a_killed_scheduler(cluster: Cluster) -> None:
    async with interrupted(cluster, "b", KINDS | THINKING_KINDS, lambda tokens: [(tokens // 2,)]):
        (await cluster.rank("b", 0)).kill()


async def test_one_rank_of_the_real_engine_is_killed(cluster: Cluster) -> None:
    rank = await cluster.rank("a", 1)
    async with stream_through_fault(cluster, "a", "b", "One rank is killed and the stream") as (before, response):
        moment = time.monotonic()
        at_ms = time.time() * 1000
        rank.kill()
        notice = await wait_for_notice(cluster, before, 3.0)
        assert is_external(notice.reason, notice.precedence)
        assert notice.reason == "process-exited" and notice.at_ms - at_ms < 1000.0 * MAX_GAP_S
        await cluster.nothing_left(before, SWEPT_S)
    assert response.gap_over(moment) < MAX_GAP_S


@pytest.mark.long
@pytest.mark.parametrize("fault", ["exception", "segmentation fault"])
async def test_a_crash_of_the_real_engine_is_no_kill(cluster: Cluster, fault: str) -> None:
    before = cluster.footprint("a")
    if fault == "exception":  # a request that the gateway would refuse
        endpoint = await cluster.read_record(cluster.keys.endpoint("a"), EndpointRecord)
        secret = await cluster.read_record(cluster.keys.secret("a"), Secret)
        request = {"text": "", "sampling_params": {"max_new_tokens": 1}}
        async with aiohttp.ClientSession(headers={"authorization": f"Bearer {secret.api_key}"}) as http:
            with contextlib.suppress(aiohttp.ClientError):
                response = await http.post(f"{endpoint.url}/generate", json=request)
                assert response.status != 400, await response.text()
    else:
        (await cluster.rank("a", 1)).send_signal(signal.SIGSEGV)
    notice = await wait_for_notice(cluster, before, 30.0)
    assert is_unexplained(notice.reason, notice.precedence), notice
    await cluster.healthy("a", timeout=START_S)
    assert (await cluster.endpoint("a")).kv_feed, "the crash was not in SGLang's code for KV events"


@pytest.mark.long
async def test_sigterm_to_the_real_engine_is_a_kill(cluster: Cluster) -> None:
    before = cluster.footprint("a")
    (await cluster.tree("a"))[0].terminate()
    notice = await wait_for_notice(cluster, before, 60.0)
    assert is_external(notice.reason, notice.precedence), notice


@pytest.mark.long
async def test_a_rank_of_the_real_engine_exits_with_code_0(cluster: Cluster) -> None:
    """SGLang itself takes no notice of such an end (0.5.23): its streams would hang."""
    rank = await cluster.rank("b", 1)
    async with stream_through_fault(cluster, "b", "a", "A rank leaves in good order and the stream") as (
        before,
        response,
    ):
        moment = time.monotonic()
        at_ms = time.time() * 1000
        rank.send_signal(signal.SIGUSR2)
        notice = await wait_for_notice(cluster, before, 5.0)
        assert notice.reason == "process-exited" and notice.at_ms - at_ms < 1000.0 * MAX_GAP_S
        assert "scheduler_TP1" in notice.evidence
        # the first sign of an end is told, and code 0 can be read only once the process is a zombie
        without_code = notice.evidence.endswith(f"(pid {rank.pid}) ended")
        assert without_code or "exit code 0, unexpectedly" in notice.evidence
        await cluster.nothing_left(before, SWEPT_S)
    assert response.gap_over(moment) < MAX_GAP_S


@pytest.mark.long
async def test_the_main_process_of_the_real_engine_is_killed(cluster: Cluster) -> None:
    main = (await cluster.tree("a"))[0]
    async with stream_through_fault(cluster, "a", "b", "The main process is killed and the stream") as (
        before,
        response,
    ):
        moment = time.monotonic()
        at_ms = time.time() * 1000
        main.kill()
        notice = await wait_for_notice(cluster, before, 3.0)
        assert is_external(notice.reason, notice.precedence)
        assert notice.reason == "process-exited" and notice.at_ms - at_ms < 1000.0 * MAX_GAP_S
        await cluster.nothing_left(before, SWEPT_S)
    assert response.gap_over(moment) < MAX_GAP_S


async def test_one_rank_of_the_real_engine_is_frozen(cluster: Cluster) -> None:
    rank = await cluster.rank("b", 1)
    async with stream_through_fault(cluster, "b", "a", "One rank stands still and every client") as (before, response):
        moment = time.monotonic()
        rank.send_signal(signal.SIGSTOP)
        notice = await wait_for_notice(cluster, before, 330.0)  # as long as its start took, within the hang deadline
        assert notice.reason == "hang"
        await cluster.nothing_left(before, SWEPT_S)
    assert response.gap_over(moment) < MAX_GAP_S


@contextlib.asynccontextmanager
async def proxied(cluster: Cluster, group: str) -> AsyncIterator[Proxy]:
    """Put a proxy's URL into the group's endpoint, and again whenever its daemon publishes a change of health."""
    key = cluster.keys.endpoint(group)
    engine_url = (await cluster.endpoint(group)).url

    async def set_url(url: str) -> None:
        while kv := await cluster.store.get(key):
            record = decode(EndpointRecord, kv.value)
            if record.url == url:
                return
            value = encode(msgspec.structs.replace(record, url=url))
            await cluster.store.txn([Compare.unchanged(key, kv.mod_revision)], [Put(key, value, lease=kv.lease)])

    async def keep_url(url: str) -> None:
        while True:
            await set_url(url)
            await asyncio.sleep(0.05)

    try:
        async with proxy_to(engine_url.removeprefix("http://")) as proxy, asyncio.TaskGroup() as tasks:
            task = tasks.create_task(keep_url(f"http://{proxy.endpoint}"))
            yield proxy
            task.cancel()
    finally:
        await set_url(engine_url)


@pytest.mark.long
async def test_the_connection_to_the_real_engine_is_cut(cluster: Cluster) -> None:
    """Nothing of the engine breaks: its stream goes on at the other group, and its launch serves on.

    The prompt is the first case's: that one is replayed exactly, and neither launch has seen it.
    """
    launch = (await cluster.status("b")).launch
    async with proxied(cluster, "b") as proxy:
        async with stream_through_fault(cluster, "b", "a", "One rank is killed and the stream") as (_, response):
            moment = time.monotonic()
            proxy.cut()
        assert response.gap_over(moment) < MAX_GAP_S
    await cluster.ready("b", timeout=60)

    async def idle() -> bool:
        async with await engine_of(cluster, "b") as http, http.get("/v1/loads") as answer:
            return not any(load["num_running_reqs"] for load in (await answer.json())["loads"])

    await until(idle, 20, "the engine has ended what nobody waits for", every=0.5)
    assert (await cluster.status("b")).launch == launch


@pytest.fixture
def freezer() -> Iterator[Freezer | None]:
    """What puts a process into state D, where the machine has it and lets us."""
    top = freezers() if os.geteuid() == 0 else None
    if top is None:
        yield None
    else:
        with a_freezer(top) as started:
            yield started


@pytest.mark.long
async def test_a_real_engine_that_will_not_die(cluster: Cluster, freezer: Freezer | None) -> None:
    """It waits without limit for a request that came past the gateways, SIGTERM or not; then a rank outlives SIGKILL.

    Where nothing puts processes into state D, the second half is left out.
    """
    rank = await cluster.rank("a", 1)
    async with (
        stream_through_fault(cluster, "a", "b", "The group will not die and the stream", planned=True) as (
            before,
            _seen,
        ),
        await engine_of(cluster, "a") as http,
    ):
        past = asyncio.create_task(http.post("/generate", json=generation([7, 8, 9], 3900)))
        draining = asyncio.create_task(cluster.cli("drain", "group/a", "--yes", "--deadline", "14s", timeout=120))
        try:
            await until(lambda: "SIGTERM" in engine_log(cluster, before), 30, "the engine heard SIGTERM")
            assert rank.pid in before.living, "the two signals are apart"
            if freezer is not None:
                freezer.hold(rank.pid)
                await until(lambda: stuck(cluster), 14 + STUCK_AFTER + 10, "it is said to be stuck")
                status = await cluster.status("a")
                assert f"scheduler_TP1 (pid {rank.pid}) in state D in " in status.message
                assert before.living == {rank.pid} and not draining.done()
                freezer.let_go()
            await cluster.nothing_left(before, 14 + SWEPT_S)
        finally:
            past.cancel()
            await asyncio.gather(past, return_exceptions=True)
        code, out, err = await draining
        assert code == 0 and out.startswith("group/a drained"), out + err
    last = next(e for e in exit_records.read(cluster.folder / "node", "a") if e.launch == before.launch)
    assert (last.reason, last.signal) == ("drained", signal.SIGKILL)


def engine_log(cluster: Cluster, footprint: Footprint) -> str:
    return Path(exit_records.log_path(cluster.folder / "node", footprint.launch)).read_text(errors="replace")


async def stuck(cluster: Cluster) -> bool:
    return (await cluster.status("a")).reason == "stuck"
