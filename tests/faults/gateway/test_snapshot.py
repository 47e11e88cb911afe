"""A gateway that restarts while etcd is down serves from its snapshot, using only workers that pass a probe."""

import asyncio
import json
import os
import stat
import time
from pathlib import Path

import aiohttp
import psutil
import pytest

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

FAST = ("--sim-decode-seconds", "0.02")
LONG_TOKENS = 1000  # tokens, in 20 seconds: etcd may be as long in coming back
FAST_RESTART = {"restart": {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000}}


def snapshot_path(cluster: Cluster) -> Path:
    return cluster.folder / "gateway" / "gw1.snapshot.json"


async def wait_for_snapshot(cluster: Cluster, *launches: str) -> dict[str, object]:
    """The file, once it names all these launches and their keys."""

    def complete() -> dict[str, object] | None:
        if not snapshot_path(cluster).exists():
            return None
        snapshot = json.loads(snapshot_path(cluster).read_bytes())
        named = {e["launch"] for e in snapshot["endpoints"]}, {s["launch"] for s in snapshot["secrets"].values()}
        return snapshot if all(set(launches) <= names for names in named) else None

    snapshot: dict[str, object] = await until(complete, 10, "the snapshot is on disk")
    return snapshot


def kill_gateway(cluster: Cluster) -> None:
    process = cluster.processes["gateway"]
    process.kill()
    process.wait(10)


async def ready(cluster: Cluster) -> tuple[int, dict[str, object]]:
    async with aiohttp.ClientSession() as http, http.get(cluster.url + "/ready") as answer:
        return answer.status, await answer.json()


async def wait_until_ready(cluster: Cluster) -> dict[str, object]:
    async def good() -> dict[str, object] | None:
        status, readiness = await ready(cluster)
        return readiness if status == 200 else None

    readiness: dict[str, object] = await until(good, 10, "the gateway is ready")
    return readiness


@pytest.mark.simulated
@pytest.mark.parametrize("how", ["frozen", "stopped"])
async def test_start_without_etcd_serves_from_the_snapshot(tmp_path: Path, how: str) -> None:
    async with running(tmp_path, ("a", "b"), sim=FAST, **FAST_RESTART) as cluster:
        a, b = await cluster.ready("a", "b")
        await wait_for_snapshot(cluster, a.launch, b.launch)
        assert stat.S_IMODE(snapshot_path(cluster).stat().st_mode) == 0o600
        if how == "frozen":
            cluster.etcd.freeze()
        else:
            cluster.etcd.kill()
        try:
            kill_gateway(cluster)
            file = json.loads(snapshot_path(cluster).read_bytes())  # the last one that it wrote
            await kill_group(cluster, "b")  # its endpoint cannot be withdrawn, and stays in the file
            await cluster.start_gateway()
            readiness = await wait_until_ready(cluster)
            assert readiness["from_snapshot"] is True and readiness["store"] == "away"
            assert readiness["groups"] == ["a"], "who did not answer a probe gets nothing"
            assert readiness["snapshot_revision"] == file["revision"]
            age_ms = readiness["snapshot_age_ms"]
            assert isinstance(age_ms, float) and 0 < age_ms < 60_000
            fresh = await asyncio.gather(*(watch(cluster.url, body(tokens=10)) for _ in range(20)))
            assert [s for s in fresh if s.error or s.broken or len(s.ids) != 10] == []
            launches = await cluster.get(cluster.admin + "/v1/launches")
            assert list(launches) == [a.launch], "nothing was sent to the dead group"
            long = Seen()
            task = asyncio.create_task(watch(cluster.url, body(tokens=LONG_TOKENS), long))
            await until(lambda: len(long.ids) > 20, 10, "a long stream runs")
        finally:
            if how == "frozen":
                cluster.etcd.thaw()
            else:
                await cluster.etcd.start()
        record = await until(lambda: cluster.stream(long.stream), 20, "the running stream is journalled")
        assert record.state == "DECODING" and record.launch == a.launch
        (relaunched,) = await cluster.ready("b", above=b.generation)
        assert relaunched.launch != b.launch
        readiness = await wait_until_ready(cluster)
        assert readiness["from_snapshot"] is False and readiness["store"] == "ok"
        await task
        assert long.error is None and long.broken == [] and len(long.ids) == LONG_TOKENS
        fresh_b = await watch(cluster.url, body(tokens=5), group="b")
        assert fresh_b.error is None and len(fresh_b.ids) == 5
        assert int((await wait_for_snapshot(cluster, relaunched.launch))["revision"]) > int(file["revision"])  # type: ignore[call-overload]


async def kill_group(cluster: Cluster, group: str) -> None:
    """A rank dies, and the others with it; they are looked up in the daemon's record, as the store cannot be asked."""
    state = json.loads((cluster.folder / "node" / "groups" / f"{group}.json").read_bytes())
    processes = {process["title"]: psutil.Process(process["pid"]) for process in state["processes"]}
    next(process for title, process in processes.items() if "TP1" in title).kill()
    await until(lambda: not any(map(is_alive, processes.values())), 20, f"{group} is dead")


def is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


async def test_worker_with_a_new_key_is_not_used(tmp_path: Path) -> None:
    async with running(tmp_path, ("a", "b"), sim=FAST, **FAST_RESTART) as cluster:
        a, b = await cluster.ready("a", "b")
        await wait_for_snapshot(cluster, a.launch, b.launch)
        kill_gateway(cluster)
        (await cluster.rank("b", 1)).kill()
        cluster.admin = ""
        (relaunched,) = await cluster.ready("b", above=b.generation)
        assert relaunched.url == b.url, "the new launch listens where the old one did"
        cluster.etcd.freeze()
        try:
            await cluster.start_gateway()
            assert (await wait_until_ready(cluster))["groups"] == ["a"]
            refused = await watch(cluster.url, body(tokens=5), group="b")
            assert refused.error is not None and refused.error["type"] == "unavailable" and refused.error["retryable"]
            served = [await watch(cluster.url, body(tokens=5)) for _ in range(6)]
            assert [s for s in served if s.error or len(s.ids) != 5] == []
            assert list(await cluster.get(cluster.admin + "/v1/launches")) == [a.launch]
        finally:
            cluster.etcd.thaw()
        await cluster.ready("a", "b")


async def test_untrusted_snapshot_is_refused_and_logged(tmp_path: Path) -> None:
    async with running(tmp_path, ("a",), tp=1, sim=FAST, **FAST_RESTART) as cluster:
        (a,) = await cluster.ready("a")
        snapshot = await wait_for_snapshot(cluster, a.launch)
        whole = snapshot_path(cluster).read_bytes()
        kill_gateway(cluster)
        cluster.etcd.freeze()

        def write(data: bytes, mode: int = 0o600) -> None:
            snapshot_path(cluster).write_bytes(data)
            os.chmod(snapshot_path(cluster), mode)

        slowest = 0.0  # start of a gateway here and now
        try:
            for why, change, flags in (
                ("damaged", lambda: write(whole[: len(whole) // 2]), []),
                ("damaged", lambda: write(b"\xff\x00 garbage"), []),
                ("mode 0644", lambda: write(whole, 0o644), []),
                ("to cluster 'other'", lambda: write(json.dumps({**snapshot, "cluster": "other"}).encode()), []),
                ("s old", lambda: write(whole), ["--snapshot-max-age", "0.001"]),
            ):
                change()
                cluster.gateway_flags = flags
                refusals_before = cluster.log("gateway").count("snapshot.refused")
                began = time.monotonic()
                await cluster.start_gateway()
                slowest = max(slowest, time.monotonic() - began)
                refused = lambda: cluster.log("gateway").count("snapshot.refused") > refusals_before  # noqa: B023, E731
                await until(refused, 10, f"refused: {why}")
                line = [x for x in cluster.log("gateway").splitlines() if "snapshot.refused" in x][-1]
                assert why in json.loads(line)["why"]
                status, readiness = await ready(cluster)
                assert status == 503 and readiness["from_snapshot"] is False and readiness["groups"] == []
                assert cluster.processes["gateway"].poll() is None, "it must go on, and wait for the store"
                kill_gateway(cluster)
            # an age within the limit serves until the limit is reached, and no longer
            write(whole)
            age = time.time() - float(snapshot["taken_ms"]) / 1000.0  # type: ignore[arg-type]
            cluster.gateway_flags = ["--snapshot-max-age", str(age + 4.0 + 3.0 * slowest)]
            await cluster.start_gateway()
            await wait_until_ready(cluster)
            await until(lambda: is_not_ready(cluster), 15, "the snapshot is too old to go on")
        finally:
            cluster.etcd.thaw()
        await cluster.ready("a")
        assert (await wait_until_ready(cluster))["from_snapshot"] is False


async def is_not_ready(cluster: Cluster) -> bool:
    return (await ready(cluster))[0] == 503
