"""The daemon's read-only API: launch history, engine logs, and whether a launch is serving."""

import asyncio
import os
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from infctl.store.codec import decode
from infctl.store.records.cluster import Secret
from tests.support.clients.readapi import address, ask, follow
from tests.support.clusters.lenient_timers import unless_simulated
from tests.support.clusters.noded import CALM, Cluster, node_cluster, until
from tests.support.network.net import free_ports

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with node_cluster(tmp_path, limits=unless_simulated(CALM)) as cluster:
        yield cluster


async def key_of(cluster: Cluster, launch: str) -> str:
    kv = await cluster.store.get(cluster.keys.secret("a"))
    assert kv is not None
    secret = decode(Secret, kv.value)
    assert secret.launch == launch
    return secret.api_key


async def list_launches(api: str) -> list[dict[str, Any]]:
    status, body = await ask(f"{api}/v1/groups/a/launches")
    assert status == 200
    records: list[dict[str, Any]] = body["launches"]
    return records


async def test_exit_record_and_log_of_killed_rank(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    api = await address(cluster.store, cluster.keys)
    assert first.read_api == api, "gateways learn of it from the endpoint"
    os.kill(cluster.noded.pid("a", "scheduler_TP1"), signal.SIGKILL)
    second = await cluster.ready(not_launch=first.launch)

    current, before = (await list_launches(api))[:2]
    assert (current["launch"], current["state"], current["ended_at"]) == (second.launch, "running", "")
    assert (before["launch"], before["state"], before["reason"]) == (first.launch, "ended", "process-exited")
    assert (before["process"], before["signal"], before["exit_code"]) == ("sim::scheduler_TP1", 9, None)
    assert before["started_at"] < before["ended_at"]
    assert before["generation"] == first.generation

    _, text = await ask(f"{api}/v1/groups/a/launches/{first.launch}/log")
    full_log = Path(before["log"]).read_text()
    assert "fired up and ready to roll" in text and text == "".join(full_log.splitlines(keepends=True)[-200:])
    _, last_two = await ask(f"{api}/v1/groups/a/launches/{first.launch}/log?lines=2")
    assert last_two == "".join(full_log.splitlines(keepends=True)[-2:])

    status, node = await ask(f"{api}/v1/status")
    assert (status, node["node"], node["lease"], node["listed"]) == (200, "n1", "held", True)
    (group,) = node["groups"]
    assert (group["group"], group["phase"], group["launch"]) == ("a", "ready", second.launch)
    assert (group["restarts"], group["generation"], group["pool"]) == (1, second.generation, "p")
    records = list((cluster.noded.folder / "state" / "ended" / "a").iterdir())
    assert [stat.S_IMODE(r.stat().st_mode) for r in records] == [0o600]
    assert await key_of(cluster, second.launch) not in records[0].read_text()


@pytest.mark.simulated
async def test_logs_previous_shows_killed_launch(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    os.kill(cluster.noded.pid("a", "scheduler_TP1"), signal.SIGKILL)
    second = await cluster.ready(not_launch=first.launch)

    async def logs(*arguments: str) -> tuple[int, str, str]:
        argv = [
            sys.executable,
            "-m",
            "infctl.cli.entry",
            "logs",
            "group/a",
            "--endpoints",
            cluster.etcd.endpoint,
            *arguments,
        ]
        process = await asyncio.create_subprocess_exec(*argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        out, err = await asyncio.wait_for(process.communicate(), 60)
        return process.returncode or 0, out.decode(), err.decode()

    code, out, err = await logs("--previous")
    log = cluster.noded.folder / "state" / "logs" / f"{first.launch}.log"
    assert (code, out) == (0, log.read_text())
    assert err.startswith(f"launch {first.launch}, generation {first.generation}, ended ")
    assert err.endswith(f": sim::scheduler_TP1: signal 9, process-exited; {log} on node/n1\n")
    code, _, err = await logs("-n", "0")
    assert (code, err.split(";")[0]) == (0, f"launch {second.launch}, generation {second.generation}, running")
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    code, out, err = await logs()
    assert (code, out) == (1, "") and "is not responding" in err, "its lease is still there, the daemon is not"


async def test_open_read_api_is_refused(tmp_path: Path) -> None:
    async with node_cluster(tmp_path, start=False) as cluster:
        cluster.noded.read_api = {"listen": "0.0.0.0:0"}
        cluster.noded.start()
        assert await cluster.noded.ended() == 2
        assert "ReadApiOpen" in cluster.noded.log.read_text()


@pytest.mark.simulated
async def test_planned_stop_and_failed_start_are_recorded(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    ready = await cluster.ready()
    await cluster.delete("a")
    await cluster.status(phase="idle")
    api = await address(cluster.store, cluster.keys)
    (planned,) = await list_launches(api)
    assert (planned["launch"], planned["state"], planned["reason"]) == (ready.launch, "ended", "deleted")
    assert (planned["exit_code"], planned["signal"], planned["process"]) == (0, None, "")

    await cluster.apply(cluster.spec(model_path="/nonexistent/model"))
    await cluster.status(reason="model-missing")

    async def read_failed_launch() -> dict[str, Any] | None:
        newest = (await list_launches(api))[0]
        return newest if newest["reason"] == "model-missing" else None

    failed = await until(read_failed_launch, 10.0, "the failed start is told")
    assert "/nonexistent/model does not exist" in failed["message"]
    assert (failed["exit_code"], failed["signal"]) == (None, None)
    status, text = await ask(f"{api}/v1/groups/a/launches/{failed['launch']}/log")
    assert (status, text) == (200, "")


@pytest.mark.simulated
async def test_log_follow_ends_with_launch(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    ready = await cluster.ready()
    api = await address(cluster.store, cluster.keys)
    lines: list[str] = []
    url = f"{api}/v1/groups/a/launches/{ready.launch}/log"
    reading = asyncio.create_task(follow(f"{url}?lines=1&follow=1", lines))
    log = cluster.noded.folder / "state" / "logs" / f"{ready.launch}.log"

    async def has_lines() -> bool:
        return bool(lines)

    await until(has_lines, 15, "the last line arrives")
    with open(log, "ab") as out:
        out.write(b"half a ")
        out.flush()
        await asyncio.sleep(0.6)
        out.write(b"line\nkey=k" + b"0123456789abcdef" * 3 + b".\n")

    async def has_new_line() -> bool:
        return "half a line\n" in lines

    await until(has_new_line, 15, "a new line arrives")
    assert not reading.done()
    os.kill(cluster.noded.pid("a", "main"), signal.SIGKILL)
    await cluster.fault(ready.launch)
    await asyncio.wait_for(reading, 45.0)
    full_log = log.read_text().splitlines(keepends=True)
    start = full_log.index("half a line\n") - 1
    wanted = [line.replace("k" + "0123456789abcdef" * 3, "***") for line in full_log[start:]]
    assert "key=***.\n" in lines and lines == wanted


@pytest.mark.simulated
async def test_serving_route_needs_launch_key(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    old_key = await key_of(cluster, first.launch)
    api = await address(cluster.store, cluster.keys)
    url = f"{api}/v1/groups/a/launches/{first.launch}/serving"
    status, body = await ask(url, old_key)
    assert status == 200
    assert (body["serving"], body["over"], body["generation"]) == (True, False, first.generation)
    assert (body["lease"], body["node"], body["launch"]) == ("held", "n1", first.launch)
    for wrong_key in ("", "k" + "0" * 48):
        status, body = await ask(url, wrong_key)
        assert (status, body["error"]["type"]) == (401, "unauthorized")

    os.kill(cluster.noded.pid("a", "main"), signal.SIGKILL)
    second = await cluster.ready(not_launch=first.launch)
    status, body = await ask(url, old_key)
    assert (status, body["serving"], body["over"]) == (200, False, True)
    assert (body["current_launch"], body["generation"]) == (second.launch, second.generation)
    status, _ = await ask(f"{api}/v1/groups/a/launches/{second.launch}/serving", old_key)
    assert status == 401, "the old key says nothing of the new launch"
    status, body = await ask(f"{api}/v1/groups/a/launches/a-zzzzzzzz/serving", old_key)
    assert (status, body["error"]["code"]) == (404, "not_found")


async def test_api_reports_adopted_launch(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    ready = await cluster.ready()
    key = await key_of(cluster, ready.launch)
    before = await address(cluster.store, cluster.keys)
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    cluster.noded.start()

    async def read_new_address() -> str:
        current = await address(cluster.store, cluster.keys)
        return current if current != before else ""

    api = await until(read_new_address, 20.0, "the lease key says where the new daemon answers")
    url = f"{api}/v1/groups/a/launches/{ready.launch}"

    async def is_serving() -> bool:
        status, body = await ask(f"{url}/serving", key)
        assert status != 200 or not body["over"], "it never calls over what it takes over"
        return status == 200 and body["serving"]

    await until(is_serving, 20.0, "it serves")
    endpoint = await cluster.ready()  # a lease that ended before the next daemon came has cost it a generation
    (record,) = await list_launches(api)
    assert (record["launch"], record["state"], record["generation"]) == (ready.launch, "running", endpoint.generation)
    assert record["started_at"] and "fired up" in (await ask(f"{url}/log"))[1]
    os.kill(cluster.noded.pid("a", "scheduler_TP1"), signal.SIGKILL)
    await cluster.ready(not_launch=ready.launch)
    ended = (await list_launches(api))[1]
    assert (ended["launch"], ended["process"], ended["signal"]) == (ready.launch, "sim::scheduler_TP1", 9)


@pytest.mark.simulated
async def test_uncertain_lease_is_reported_while_serving(tmp_path: Path) -> None:
    async with node_cluster(tmp_path) as cluster:
        await cluster.apply(cluster.spec())
        ready = await cluster.ready()
        key = await key_of(cluster, ready.launch)
        api = await address(cluster.store, cluster.keys)
        cluster.etcd.freeze()
        try:

            async def read_if_uncertain() -> dict[str, Any] | None:
                _, body = await ask(f"{api}/v1/groups/a/launches/{ready.launch}/serving", key)
                return body if body["lease"] == "uncertain" else None

            body = await until(read_if_uncertain, 10.0, "the lease is uncertain")
            assert body["serving"] is True and body["over"] is False
            assert (await ask(f"{api}/ready"))[0] == 200, "a store that goes away makes no daemon unready"
        finally:
            cluster.etcd.thaw()


@pytest.mark.simulated
async def test_health_and_ready_differ(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    async with node_cluster(tmp_path, start=False) as cluster:
        cluster.noded.read_api = {"listen": f"127.0.0.1:{port}"}
        cluster.etcd.freeze()
        cluster.noded.start()

        async def is_alive() -> bool:
            try:
                return await ask(f"http://127.0.0.1:{port}/health") == (200, {"status": "ok"})
            except aiohttp.ClientError:
                return False

        await until(is_alive, 15.0, "alive")
        status, body = await ask(f"http://127.0.0.1:{port}/ready")
        assert (status, body["status"]) == (503, "waiting")
        cluster.etcd.thaw()

        async def is_ready() -> bool:
            return (await ask(f"http://127.0.0.1:{port}/ready"))[0] == 200

        await until(is_ready, 15.0, "ready")


@pytest.mark.simulated
async def test_taken_api_port_does_not_stop_supervision(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    async with node_cluster(tmp_path, start=False) as cluster:
        with socket.create_server(("127.0.0.1", port)):
            cluster.noded.read_api = {"listen": f"127.0.0.1:{port}"}
            cluster.noded.start()
            await cluster.apply(cluster.spec(tp=1))
            ready = await cluster.ready()
            assert ready.read_api == ""
            assert "PortTaken" in cluster.noded.log.read_text()
        assert await address(cluster.store, cluster.keys) == f"http://127.0.0.1:{port}", "it is tried again"
        assert (await ask(f"http://127.0.0.1:{port}/v1/status"))[1]["groups"][0]["launch"] == ready.launch
