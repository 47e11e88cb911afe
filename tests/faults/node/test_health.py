"""Health checks of a serving launch: what removes it from routing, what kills it, and what is not a fault."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from infctl.domain.group.health_events import Reason
from infctl.store.codec import decode
from infctl.store.records.cluster import Condition, EndpointRecord, GroupStatus, Restart
from infctl_daemon.engine.argv import MARK
from infctl_daemon.proc import procfs
from tests.faults.node.health_checks import FAST, ask, generation, health_steps, inject_fault
from tests.support.clusters.lenient_timers import unless_simulated
from tests.support.clusters.noded import Cluster, node_cluster, until
from tests.support.network.net import free_ports

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with node_cluster(tmp_path, start=False) as cluster:
        cluster.noded.limits |= unless_simulated({"loadsPollSeconds": 0.2})  # and the canary every three seconds
        cluster.noded.start()
        yield cluster


async def wait_for_endpoint(cluster: Cluster, state: str, seconds: float = 30.0) -> EndpointRecord:
    async def read_endpoint() -> EndpointRecord | None:
        endpoint = await cluster.endpoint()
        return endpoint if endpoint is not None and endpoint.state == state else None

    return await until(read_endpoint, seconds, f"endpoint is {state}")


async def wait_for_condition(cluster: Cluster, kind: str, status: str, seconds: float = 15.0) -> Condition:
    async def read_condition() -> Condition | None:
        kv = await cluster.store.get(cluster.keys.group_status("a"))
        conditions = decode(GroupStatus, kv.value).conditions if kv else []
        return next((c for c in conditions if (c.type, c.status) == (kind, status)), None)

    return await until(read_condition, seconds, f"condition {kind} is {status}")


async def test_wrong_answers_stop_routing_then_end_launch(
    cluster: Cluster,
) -> None:
    (admin,) = free_ports(1)
    await cluster.apply(cluster.spec(engine_args=[*FAST, "--sim-admin-port", str(admin)]))
    first = await cluster.ready()
    assert (await wait_for_condition(cluster, "AnswersRight", "True")).since

    await inject_fault(admin, kind="wrong_token", on=True)
    notice = await cluster.fault(first.launch, seconds=30.0)
    assert notice.reason == "canary-failed"
    assert "2 wrong answers while serving" in notice.evidence
    doubts = health_steps(cluster, "Doubt")
    assert Reason.WRONG in [e["reason"] for step in doubts for e in step["effects"] if e["type"] == "Doubt"]
    second = await cluster.ready(not_launch=first.launch)
    assert second.generation == first.generation + 1


@pytest.mark.simulated
async def test_silent_canaries_mark_suspect_without_kill(cluster: Cluster) -> None:
    """A frozen detokenizer: the scheduler moves on, and no answer comes out."""
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    alive = len(cluster.noded.known("a").processes)
    os.kill(cluster.noded.pid("a", "detokenizer"), signal.SIGSTOP)

    async def read_silent_status() -> GroupStatus | None:
        """A pause of a busy machine adds other doubts for a moment, and restarts the deadline."""
        status = await cluster.status(phase="ready", reason=Reason.CANARY_SILENT)
        reasons = {c.type: (c.status, c.reason) for c in status.conditions}
        wanted = {"Ready": ("False", Reason.CANARY_SILENT), "Live": ("True", Reason.ANSWERS)}
        return status if reasons.items() >= wanted.items() and status.kill_at else None

    assert (await until(read_silent_status, 120, "not ready, but live, and with a deadline")).launch == first.launch
    suspect = await wait_for_endpoint(cluster, "suspect")
    assert (suspect.launch, suspect.generation) == (first.launch, first.generation)
    await asyncio.sleep(4.0)
    assert len(cluster.noded.alive()) == alive
    assert await cluster.store.get(cluster.keys.fault("a", first.launch)) is None

    os.kill(cluster.noded.pid("a", "detokenizer"), signal.SIGCONT)
    recovered = await wait_for_endpoint(cluster, "ready")
    assert (recovered.launch, recovered.generation) == (first.launch, first.generation)
    await wait_for_condition(cluster, "Ready", "True")


async def test_frozen_rank_is_found_despite_health_200(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    stream = asyncio.ensure_future(ask(cluster, "/generate", generation(prompt=4, tokens=4000)))
    url = urlsplit(first.url)
    reader, writer = await asyncio.open_connection(url.hostname, url.port)
    with contextlib.closing(writer):
        writer.write(b"GET /health HTTP/1.0\r\n\r\n")
        # tokens come out after the call began: that is all it asks for when it answers, a second later
        assert (await ask(cluster, "/generate", generation(prompt=4, tokens=10)))[0] == 200
        os.kill(cluster.noded.pid("a", "scheduler_TP1"), signal.SIGSTOP)
        assert (await reader.read()).split()[1] == b"200"
    notice = await cluster.fault(first.launch)
    await asyncio.gather(stream, return_exceptions=True)  # it ends with the engine
    assert notice.reason == "hang"
    assert "no engine progress" in notice.evidence
    await cluster.ready(not_launch=first.launch)


async def test_shed_canaries_are_no_fault(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec(max_running=1, max_queued=1))
    first = await cluster.ready()
    streams: list[asyncio.Future[Any]] = []

    async def are_two_shed() -> bool:
        # the engine refuses one of two that arrive within the same step, or beside a canary
        streams[:] = [stream for stream in streams if not stream.done()]
        if len(streams) < 2:
            streams.append(asyncio.ensure_future(ask(cluster, "/generate", generation(4, 4000))))
        return len(health_steps(cluster, "CanaryShed")) >= 2

    await until(are_two_shed, 30.0, "two canaries were shed")
    doubts = [e.get("reason") for step in health_steps(cluster, "Doubt") for e in step["effects"]]
    assert Reason.CANARY_SILENT not in doubts and Reason.WRONG not in doubts
    assert (await wait_for_endpoint(cluster, "ready")).launch == first.launch
    for stream in streams:
        stream.cancel()
    await asyncio.gather(*streams, return_exceptions=True)


@pytest.mark.simulated
async def test_crash_loop_fails_until_spec_changes(cluster: Cluster) -> None:
    restart = Restart(first_delay=0.1, max_delay=0.2, attempts=2, load_deadline=30.0, canary_deadline=20.0)
    await cluster.apply(cluster.spec(restart=restart, max_running=3))
    first = None
    launch = ""
    for _ in range(1 + restart.attempts):
        launch = (await cluster.ready(not_launch=launch)).launch
        first = first or cluster.footprint()
        os.kill(cluster.noded.pid("a", "scheduler_TP0"), signal.SIGSEGV)
    assert first is not None
    failed = await cluster.status(phase="failed", seconds=60.0)
    assert failed.reason == "process-exited"
    assert "gave up after 3 failures within 600 s" in failed.message
    assert "infctl restart group/a" in failed.hint and "the next try" in failed.hint
    assert {c.type: c.status for c in failed.conditions} == {"Live": "False", "Ready": "False"}
    await asyncio.sleep(1.0)
    await cluster.nothing_left(first)
    assert await is_cleaned_up(cluster)

    await cluster.apply(cluster.spec(restart=restart))
    ready = await cluster.ready()
    assert ready.generation == failed.generation + 1
    assert (await cluster.status(phase="ready")).hint == ""


@pytest.mark.simulated
async def test_missing_model_is_given_up(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec(model_path="/nonexistent/model"))
    failed = await cluster.status(phase="failed", reason="model-missing", seconds=30.0)
    assert failed.generation == 3
    assert "that a restart does not fix" in failed.message
    assert "spec.modelPath" in failed.hint and "infctl restart group/a" in failed.hint
    assert await is_cleaned_up(cluster)


async def is_cleaned_up(cluster: Cluster) -> bool:
    """No launch of the group has a process, a key or a key file now."""
    keys = cluster.keys
    run = cluster.noded.folder / "run"
    kvs = [await cluster.store.get(key) for key in (keys.endpoint("a"), keys.secret("a"))]
    ranks = (await cluster.store.range(f"{keys.group('a')}ranks/")).kvs
    status = await cluster.status()
    return not (any(kvs) or ranks or list(run.glob("keys/*")) or procfs.find_by_env(MARK, status.launch))


@pytest.mark.simulated
async def test_unrequested_exit_0_is_a_crash(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    before = cluster.footprint()
    os.kill(cluster.noded.pid("a", "main"), signal.SIGTERM)  # as by a stranger: the engine leaves in good order
    notice = await cluster.fault(first.launch)
    assert notice.reason == "process-exited"
    await cluster.nothing_left(before)
    second = await cluster.ready(not_launch=first.launch)
    assert second.generation == first.generation + 1


async def test_rank_exit_0_ends_launch(cluster: Cluster) -> None:
    """The engine's own watchdog takes no notice of such an end."""
    (admin,) = free_ports(1)
    await cluster.apply(cluster.spec(engine_args=[*FAST, "--sim-admin-port", str(admin)]))
    first = await cluster.ready()
    before = cluster.footprint()
    exited_ms = time.time() * 1000
    await inject_fault(admin, kind="leave", rank="1")
    notice = await cluster.fault(first.launch, seconds=15.0)
    assert notice.reason == "process-exited" and notice.at_ms - exited_ms < 30_000
    assert "scheduler_TP1" in notice.evidence and "exit code 0, unexpectedly" in notice.evidence
    await cluster.nothing_left(before)
    second = await cluster.ready(not_launch=first.launch)
    assert second.generation == first.generation + 1
