"""Streams survive killed and frozen processes, as verified by the client."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import time
from collections.abc import AsyncIterator
from itertools import pairwise

import aiohttp
import psutil
import pytest
import pytest_asyncio

from infctl.store.records.cluster import EndpointRecord
from infctl.store.stamp import ms_of
from infctl_daemon.gateway.metrics import GATEWAY
from infctl_daemon.node.metrics import NODE
from infctl_daemon.runtime.exposition import EXPOSITION_METRICS
from infctl_daemon.runtime.process_metrics import PROCESS
from tests.support.clients.readapi import address
from tests.support.clients.stream_client import PATIENCE, Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

FAST = ("--sim-decode-seconds", "0.02")
TOKENS = 300  # six seconds: a stream is still in its middle when a machine that stood still gets to hurting it
MAX_GAP_SECONDS = (
    10.0  # seconds of silence, with room for a busy machine; a client that nobody helps would wait for minutes
)
FAST_RESTART = {"restart": {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000}}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    # its queue takes a hundred at once, however late an engine begins with them
    async with running(tmp_path_factory.mktemp("cluster"), sim=FAST, maxQueued=200, **FAST_RESTART) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared: Cluster) -> AsyncIterator[Cluster]:
    """The shared cluster, with both groups ready again whatever the test before did."""
    await shared.healthy("a", "b")
    yield shared


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def expected(shared: Cluster) -> Seen:
    """What every stream of this prompt must be, from a group that nothing happens to."""
    return await watch(shared.url, body(tokens=TOKENS), group="b")


async def start(
    cluster: Cluster, tokens: int, at: int, group: str = "a", **more: object
) -> tuple[Seen, asyncio.Task[Seen]]:
    """A stream on `group` that has put out at least `at` tokens."""
    seen = Seen()
    task = asyncio.create_task(watch(cluster.url, body(tokens=tokens, **more), seen, group=group))
    await until(lambda: len(seen.ids) >= at or task.done(), 20, f"{at} tokens")
    return seen, task


def assert_whole(seen: Seen, expected: Seen) -> None:
    assert seen.error is None
    assert seen.broken == []
    assert seen.ids == expected.ids
    assert seen.text == expected.text
    assert seen.finish == expected.finish
    assert seen.usage == expected.usage, "usage counts the prompt once and every token once"
    assert seen.done and len(seen.response_ids) == 1


async def test_failover_metrics_and_logs_hold_no_prompt(cluster: Cluster) -> None:
    prompt = "Sesame opens the mountain"
    node = await address(cluster.store, cluster.keys)
    before = await cluster.endpoint("a")
    gateway_then = await scrape(cluster.admin)
    node_then = await scrape(node)
    rank = await cluster.rank("a", 1)
    assert before
    seen, task = await start(cluster, TOKENS, at=30, prompt=prompt)
    rank.kill()
    await task
    assert seen.done and not seen.broken
    await cluster.ready("a", above=before.generation)

    async def counted() -> bool:
        """Both count a moment after what they count can be seen."""
        streams = (await scrape(cluster.admin)).since(gateway_then)
        restarts = (await scrape(node)).since(node_then)
        return bool(
            streams.get(("infctl_gateway_ended_streams_total", "completed"))
            and restarts.get(("infctl_node_restart_seconds_count",))
        )

    await until(counted, 30, "the end of the stream and the restart are counted")
    gateway_now = await scrape(cluster.admin)
    node_now = await scrape(node)
    assert {
        metric.name for metrics in (GATEWAY, PROCESS, EXPOSITION_METRICS) for metric in metrics
    } <= gateway_now.families
    assert {metric.name for metrics in (NODE, PROCESS, EXPOSITION_METRICS) for metric in metrics} <= node_now.families
    growth = gateway_now.since(gateway_then)
    moved = {key[1:]: grown for key, grown in growth.items() if key[0] == "infctl_gateway_migrations_total"}
    ((kind, outcome),) = moved
    # the second one where the notice comes later than the next worker's first word
    assert kind in ("process", "data-path") and outcome == "resumed"
    gap = growth["infctl_gateway_client_gap_seconds_sum", kind]
    assert 0.02 <= gap <= seen.times[-1] - seen.times[0], "a part of what the client waited"
    assert growth["infctl_gateway_client_gap_seconds_count", kind] == 1
    assert growth["infctl_gateway_recomputed_tokens_total",] == seen.recomputed
    assert growth["infctl_gateway_received_tokens_total",] >= TOKENS
    assert growth["infctl_gateway_ended_streams_total", "completed"] == 1
    assert growth["infctl_gateway_seen_faults_total", "process-exited"] == 1
    assert gateway_now["infctl_gateway_sequence_gaps_total",] == 0
    assert ("infctl_gateway_group_streams", "tiny", "a") in gateway_now
    growth = node_now.since(node_then)
    assert growth["infctl_node_failed_processes_total", "process-exited"] == 1
    assert node_now["infctl_node_group_phase", "tiny", "a", "ready"] == 1
    for timed in ("fault_notice", "kill", "restart"):
        assert growth[f"infctl_node_{timed}_seconds_count",] == 1, timed

    logs = cluster.log("gateway")
    lines = [json.loads(line) for line in logs.splitlines() if seen.stream in line]
    lost, resumed = (line for line in lines if line["event"] in ("stream.migrating", "stream.resumed"))
    for line, group in ((lost, "a"), (resumed, "b")):
        assert line["request_id"] == line["stream"] == seen.stream
        assert (line["term"], line["attempt"], line["gateway_id"]) == (1, 2, "gw1")
        assert (line["pool"], line["group"]) == ("tiny", group) and line["launch"].startswith(f"{group}-")
        assert line["generation"] >= 1 and line["model_revision"] and 30 <= line["position"] <= TOKENS
        assert line["failure_reason"] and line["recovery_action"] == "replay"
    assert lost["launch"] == before.launch and resumed["fault"] in ("process-exited", "connection-cut")
    assert ("fault_id" in resumed) == (resumed["fault"] == "process-exited"), "the notice's, once it is there"
    assert resumed["gap_ms"] == pytest.approx(gap * 1000.0, abs=1)
    for content in (prompt, json.dumps(seen.text[:20])[1:-1]):
        assert content not in logs and content not in cluster.log("noded")


@pytest.mark.long
async def test_a_killed_main_process_does_not_end_its_stream(cluster: Cluster, expected: Seen) -> None:
    await watch(cluster.url, body(tokens=1), group="a")
    main = (await cluster.tree("a"))[0]
    seen, task = await start(cluster, TOKENS, at=30)
    main.kill()
    await task
    assert_whole(seen, expected)
    assert seen.cached == seen.usage["prompt_tokens"] - 1, "what the first worker had cached, not the second"


@pytest.mark.simulated
async def test_stream_leaves_a_frozen_rank(cluster: Cluster, expected: Seen) -> None:
    rank = await cluster.rank("a", 1)
    seen, task = await start(cluster, TOKENS, at=40)
    stopped_at = time.monotonic()
    rank.suspend()
    try:
        await task
    finally:
        with contextlib.suppress(Exception):
            rank.resume()
    assert_whole(seen, expected)
    assert seen.gap_over(stopped_at) < MAX_GAP_SECONDS


@pytest.mark.simulated
async def test_suspect_group_gets_no_new_requests(cluster: Cluster) -> None:
    """Nothing runs on it, so no gateway can have noticed: its daemon says so in the endpoint."""
    (before,) = await cluster.ready("a")
    rank = await cluster.rank("a", 1)
    rank.suspend()
    try:
        await until(lambda: is_suspect_or_gone(cluster, before), 10, "its daemon doubts it")
        await cluster.gateway_caught_up()
        served = await asyncio.gather(*(watch(cluster.url, body(tokens=5)) for _ in range(6)))
    finally:
        with contextlib.suppress(Exception):
            rank.resume()
    for seen in served:
        record = await until(lambda name=seen.stream: read_completed_record(cluster, name), 20, "the record of the end")
        assert record.launch != before.launch and record.migrations == 0
    await cluster.ready("a")


async def is_suspect_or_gone(cluster: Cluster, before: EndpointRecord) -> bool:
    """Or ended already: the doubt lasts for a few seconds, in which a busy machine may not look."""
    endpoint = await cluster.endpoint(before.group)
    return endpoint is None or endpoint.launch != before.launch or endpoint.state == "suspect"


@pytest.mark.long
async def test_a_frozen_group_does_not_hold_its_stream(cluster: Cluster, expected: Seen) -> None:
    """Every process stopped: the heartbeat does not answer at all."""
    tree = await cluster.tree("a")
    seen, task = await start(cluster, TOKENS, at=40)
    stopped_at = time.monotonic()
    for process in tree:
        process.suspend()
    try:
        await task
    finally:
        for process in tree:
            with contextlib.suppress(Exception):
                process.resume()
    assert_whole(seen, expected)
    assert seen.gap_over(stopped_at) < MAX_GAP_SECONDS


@pytest.mark.simulated
async def test_a_frozen_detokenizer_does_not_hold_its_stream(cluster: Cluster, expected: Seen) -> None:
    """Its scheduler goes on, and so does its heartbeat; only nothing comes out."""
    (frozen,) = [p for p in await cluster.tree("a") if "detokenizer" in " ".join(p.cmdline())]
    seen, task = await start(cluster, TOKENS, at=40)
    frozen.suspend()
    try:
        await task
    finally:
        frozen.kill()  # a new launch for the tests that follow
    assert_whole(seen, expected)
    assert max(b - a for a, b in pairwise(seen.times)) > 1.0, "nobody was called mute before his time"


@pytest.mark.simulated
async def test_eof_moves_the_stream_without_a_notice(cluster: Cluster, expected: Seen) -> None:
    """The daemon is frozen too: only the broken connection tells."""
    tree = await cluster.tree("a")
    seen, task = await start(cluster, TOKENS, at=30)
    os.kill(cluster.processes["noded"].pid, signal.SIGSTOP)
    try:
        killed_at = time.monotonic()
        for process in tree:
            with contextlib.suppress(psutil.NoSuchProcess):  # the children die with the main process
                process.kill()
        moves = await until(lambda: list_migration_reasons(cluster, seen.stream), 20, "why it moved is told")
        assert moves[0].startswith(("eof", "reset", "refused")), "no look at a clock was needed"
        # and new requests are not sent into the dark
        fresh = await watch(cluster.url, body(tokens=5))
        assert fresh.error is None and len(fresh.ids) == 5
    finally:
        os.kill(cluster.processes["noded"].pid, signal.SIGCONT)
    await task
    assert_whole(seen, expected)
    assert seen.gap_over(killed_at) < MAX_GAP_SECONDS


async def list_migration_reasons(cluster: Cluster, stream: str) -> list[str]:
    """Why the stream left its workers."""
    events = await cluster.events("stream.migrating")
    return [event.message for event in events if event.subject == f"stream/{stream}"]


@pytest.mark.simulated
async def test_a_rank_dies_while_etcd_is_frozen_and_streams_move(cluster: Cluster, expected: Seen) -> None:
    rank = await cluster.rank("a", 1)
    before = await cluster.endpoint("a")
    assert before
    seen, task = await start(cluster, TOKENS, at=30)
    cluster.etcd.freeze()
    try:
        killed_at = time.monotonic()
        tokens_before = len(seen.ids)
        rank.kill()
        await until(lambda: len(seen.ids) >= tokens_before + 50 or task.done(), 20, "it goes on")
    finally:
        cluster.etcd.thaw()
    await task
    assert_whole(seen, expected)
    assert seen.gap_over(killed_at) < MAX_GAP_SECONDS
    await cluster.ready("a", above=before.generation)


@pytest.mark.simulated
async def test_a_stream_alone_on_its_pool_waits_for_the_new_launch(cluster: Cluster, expected: Seen) -> None:
    rank = await cluster.rank("a", 0)
    tree_b = await cluster.tree("b")
    for process in tree_b:
        process.suspend()
    try:
        seen, task = await start(cluster, TOKENS, at=30)
        rank.kill()
        await task
        assert_whole(seen, expected)
    finally:
        for process in tree_b:
            with contextlib.suppress(Exception):
                process.resume()


@pytest.mark.simulated
async def test_after_the_notice_no_request_goes_to_the_old_launch(cluster: Cluster) -> None:
    before = await cluster.endpoint("a")
    assert before
    stop = asyncio.Event()
    outcomes: list[Seen] = []

    async def traffic() -> None:
        while not stop.is_set():
            outcomes.append(await watch(cluster.url, body(tokens=3)))

    clients = [asyncio.create_task(traffic()) for _ in range(4)]
    await until(lambda: len(outcomes) >= 12, 20, "both groups have had work")
    (await cluster.rank("a", 1)).kill()

    def logged() -> list[str]:
        return [line for line in cluster.log("gateway").splitlines() if "fault.seen" in line and before.launch in line]

    lines = await until(logged, 20, "the gateway has seen the fault notice")
    served = len(outcomes)
    await until(lambda: len(outcomes) >= served + 24, 20, "more requests are served")
    stop.set()
    await asyncio.gather(*clients)
    (notice,) = [f for f in await cluster.faults() if f.launch == before.launch]
    launches = await cluster.get(cluster.admin + "/v1/launches")
    last = launches[before.launch]["last_dispatch_at_ms"]  # type: ignore[index]
    assert last > 0, "the old launch had work before"
    notice_seen_ms = ms_of(json.loads(lines[0])["logged_at"])
    assert last <= notice_seen_ms < notice.at_ms + 20_000.0, "it got a request after the gateway had heard of its end"
    assert [s for s in outcomes if s.error or len(s.ids) != 3] == []


async def test_a_hundred_streams_outlive_their_group(cluster: Cluster, expected: Seen) -> None:
    rank = await cluster.rank("a", 1)
    streams = [Seen() for _ in range(100)]
    tasks = [asyncio.create_task(watch(cluster.url, body(tokens=TOKENS), s, group="a")) for s in streams]
    await until(lambda: all(len(s.ids) >= 15 or s.error for s in streams), 60, "every stream runs")
    assert [s.error for s in streams if s.error] == []
    rank.kill()
    await asyncio.gather(*tasks)
    for stream in streams:
        assert_whole(stream, expected)
    assert len({s.stream for s in streams}) == 100


@pytest.mark.simulated
async def test_unreplayable_stream_ends_not_recoverable(cluster: Cluster) -> None:
    seen, task = await start(cluster, 2000, at=20, watermark={"enabled": True})
    assert seen.headers["x-infctl-recovery"] == "none; reason=watermark"
    (await cluster.rank("a", 1)).kill()
    await task
    assert seen.error is not None
    assert seen.error["type"] == "not_recoverable" and seen.error["retryable"] is True
    assert not seen.done and seen.broken == []


async def test_a_client_that_leaves_ends_the_work_on_the_engine(cluster: Cluster) -> None:
    for wanted in (0, 10):  # before the first token, and after some
        for first in range(10, 20):  # once more, with a new prompt, where the token came before anybody looked
            request = body(prompt=[first, *range(20, 50)] * 300 if wanted == 0 else "go", tokens=4000)
            seen = Seen()
            task = asyncio.create_task(watch(cluster.url, request, seen, group="a"))
            await until(lambda s=seen, w=wanted: s.status == 200 and len(s.ids) >= w, 10, "the stream runs")
            has_tokens = bool(seen.ids)
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            if has_tokens == bool(wanted):
                break
        assert has_tokens == bool(wanted), "the client leaves before the first token"
        await until(lambda: is_idle(cluster, "a"), 20, "the engine is idle again, long before its end")
        await until(lambda s=seen: has_state(cluster, s.stream, "CANCELLED"), 20, "the record says CANCELLED")


async def is_idle(cluster: Cluster, group: str) -> bool:
    endpoint = await cluster.endpoint(group)
    assert endpoint
    key = await cluster.store.get(cluster.keys.secret(group))
    assert key
    headers = {"authorization": "Bearer " + json.loads(key.value)["api_key"]}
    async with aiohttp.ClientSession() as http, http.get(endpoint.url + "/v1/loads", headers=headers) as answer:
        loads = (await answer.json())["loads"]
    return sum(load["num_running_reqs"] + load["num_waiting_reqs"] for load in loads) == 0


async def has_state(cluster: Cluster, stream: str, state: str) -> bool:
    record = await cluster.stream(stream)
    return record is not None and record.state == state


async def test_slow_reader_causes_no_quarantine(cluster: Cluster) -> None:
    """The client reads nothing for longer than the stall time while megabytes wait for it."""
    host, port = cluster.url.removeprefix("http://").split(":")
    loop = asyncio.get_running_loop()
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.setblocking(False)
        await loop.sock_connect(sock, (host, int(port)))
        sampling = {"max_new_tokens": 400, "temperature": 0, "ignore_eos": True}
        payload = json.dumps({"input_ids": [5, 6, 7], "stream": True, "sampling_params": sampling}).encode()
        head = f"POST /generate HTTP/1.1\r\nhost: x\r\nx-infctl-group: a\r\ncontent-length: {len(payload)}\r\n\r\n"
        await loop.sock_sendall(sock, head.encode() + payload)
        await asyncio.sleep(9.0)  # 400 tokens at 20 ms are out by now; nothing was read
        status = await cluster.get(cluster.admin + "/v1/status")
        assert status["quarantined"] == {}
        data = b""
        async with asyncio.timeout(PATIENCE):
            while not data.endswith(b"0\r\n\r\n"):
                chunk = await loop.sock_recv(sock, 1 << 16)
                assert chunk, "the stream was cut"
                data += chunk
    assert b"data: [DONE]" in data
    positions = [int(line[4:].split(b"-")[0]) for line in data.split(b"\n") if line.startswith(b"id: ")]
    assert positions == sorted(set(positions)) and positions[-1] == 400


async def read_completed_record(cluster: Cluster, stream: str) -> object:
    record = await cluster.stream(stream)
    return record if record is not None and record.state == "COMPLETED" else None


@pytest.mark.parametrize("kind", ["noded", "gateway"])
async def test_start_without_etcd_logs_and_retries(tmp_path, kind: str) -> None:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        port = sock.getsockname()[1]
    arguments: dict[str, list[str]] = {
        "noded": ["--node", "n1", "--state-dir", str(tmp_path / "s"), "--run-dir", str(tmp_path / "r")],
        "gateway": ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"],
    }
    process = await asyncio.create_subprocess_exec(
        str(BIN / f"infctl-{kind}"), "--endpoints", f"127.0.0.1:{port}", *arguments[kind],
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    output = ""
    try:
        assert process.stdout
        async with asyncio.timeout(PATIENCE):
            while "unavailable" not in output.lower():
                line = await process.stdout.readline()
                assert line, f"it ended: {output}"
                output += line.decode()
        await asyncio.sleep(1.0)
        assert process.returncode is None
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        async with asyncio.timeout(PATIENCE):
            await process.communicate()


async def test_port_in_use_exits_with_a_hint(cluster: Cluster) -> None:
    process = await asyncio.create_subprocess_exec(
        str(BIN / "infctl-gateway"), "--endpoints", cluster.etcd.endpoint,
        "--listen", cluster.url.removeprefix("http://"), "--admin", "127.0.0.1:0",
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    async with asyncio.timeout(PATIENCE):
        _, err = await process.communicate()
    assert process.returncode == 6, "a conflict: under systemd it is tried again"
    assert b"in use" in err and b"hint:" in err
