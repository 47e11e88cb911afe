"""Engines survive their daemon. The next daemon adopts the live launches and cleans up the dead ones."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from infctl.ports.store import Delete
from infctl.store.codec import decode
from infctl.store.records.cluster import EndpointRecord, FaultNotice, Restart
from infctl.store.records.controller import ControllerPause
from infctl.store.spec_hash import launch_hash
from infctl_daemon.proc import exec_request, exit_records, ports, procfs
from infctl_daemon.proc.container import SpawnRequest
from tests.support.clusters.noded import Cluster, Noded, killed, node_cluster, until
from tests.support.network.certs import answering
from tests.support.processes.leftovers import footprint

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

SWEPT_S = 5.0  # until nothing is left of a launch that is being ended, on a busy machine


@pytest_asyncio.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with node_cluster(tmp_path, start=False) as cluster:
        cluster.noded.start(stop_groups=False)
        yield cluster


@pytest_asyncio.fixture
async def unstarted(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with node_cluster(tmp_path, start=False) as cluster:
        yield cluster


@pytest_asyncio.fixture
async def long_lease(tmp_path: Path) -> AsyncIterator[Cluster]:
    """With a lease that a busy machine cannot use up while a daemon starts: nine seconds were seen."""
    async with node_cluster(tmp_path, start=False, lease=30.0) as cluster:
        cluster.noded.start(stop_groups=False)
        yield cluster


async def lease_of(cluster: Cluster, key: str) -> int:
    kv = await cluster.store.get(key)
    return kv.lease if kv else 0


async def restart_daemon(cluster: Cluster, number: signal.Signals = signal.SIGKILL) -> None:
    """End the daemon, see that its engines live, start the next one."""
    before = cluster.noded.known("a").processes
    cluster.noded.signal(number)
    assert await cluster.noded.ended() == (0 if number == signal.SIGTERM else -number)
    assert len(cluster.noded.alive()) == len(before), "an engine outlives its daemon"
    cluster.noded.start(stop_groups=False)


@pytest.mark.simulated
async def test_next_daemon_reports_an_end_that_etcd_missed(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec(tp=1))
    first = await cluster.ready()
    cluster.etcd.kill()
    os.kill(cluster.noded.known("a").processes[0].pid, signal.SIGKILL)

    async def has_ended() -> bool:
        return bool(exit_records.read(cluster.noded.folder / "state", "a"))

    await until(has_ended, 30, "the daemon has ended the launch")
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    await cluster.etcd.start()
    await answering(cluster.store)
    await cluster.store.txn([], [Delete(cluster.keys.group_spec("a"))])  # a new launch would replace the endpoint
    cluster.noded.start(stop_groups=False)

    kv = await until(lambda: cluster.store.get(cluster.keys.fault("a", first.launch)), 30, "the end is reported")
    assert decode(FaultNotice, kv.value).reason == "process-exited"
    assert await cluster.store.get(cluster.keys.endpoint("a")) is None


@pytest.mark.simulated
async def test_adopted_launch_reports_its_own_spec(cluster: Cluster) -> None:
    old = cluster.spec(template_hash="old")
    new = cluster.spec(template_hash="new", max_queued=9)
    await cluster.put(cluster.keys.controller_pause, ControllerPause())  # it would remove a replica without a template
    await cluster.apply(old)
    first = await cluster.ready()
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    await cluster.apply(new)
    before = await cluster.status()
    cluster.noded.start(stop_groups=False)

    async def is_adopted() -> bool:
        return (await cluster.status(phase="ready")).spec_revision > before.spec_revision

    await until(is_adopted, 60, "the next daemon reports on the launch")
    assert (await cluster.status()).launch_hash == launch_hash(old, "tiny")
    assert first.template_hash == (await cluster.ready()).template_hash == "old"
    os.kill(cluster.noded.known("a").processes[0].pid, signal.SIGKILL)
    assert (await cluster.ready(not_launch=first.launch)).template_hash == "new"

    async def up_to_date() -> bool:
        return (await cluster.status()).launch_hash == launch_hash(new, "tiny")

    await until(up_to_date, 60, "the next launch reports the new spec")


@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=pytest.mark.simulated)])
async def test_quick_restart_keeps_generation_and_lease(long_lease: Cluster, number: signal.Signals) -> None:
    cluster = long_lease
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    pids = {p.pid for p in cluster.noded.known("a").processes}
    lease = await lease_of(cluster, cluster.keys.endpoint("a"))
    before = cluster.footprint()
    await restart_daemon(cluster, number)

    await until(lambda: _is_logged(cluster, "launch.adopted"), 20, "the launch is adopted")
    status = await cluster.status(phase="ready")
    ttl = await cluster.store.time_to_live(lease)

    async def is_renewed() -> bool:
        nonlocal ttl
        before = ttl
        ttl = await cluster.store.time_to_live(lease)
        return ttl > before

    await until(is_renewed, 45, "the next life keeps the lease")
    endpoint = await cluster.endpoint()
    assert endpoint is not None and (endpoint.launch, endpoint.generation) == (first.launch, first.generation)
    assert (
        await lease_of(cluster, cluster.keys.endpoint("a"))
        == lease
        == await lease_of(cluster, cluster.keys.node_lease("n1"))
    )
    assert {p.pid for p in cluster.noded.known("a").processes} == pids
    assert status.launch == first.launch and (await cluster.store.range(cluster.keys.faults)).kvs == ()
    assert cluster.footprint().idents == before.idents and cluster.footprint().in_shm == before.in_shm

    # what the first life started, the second one ends without a trace
    await cluster.delete("a")
    await cluster.nothing_left(before, SWEPT_S + 5.0)


async def _is_logged(cluster: Cluster, text: str) -> bool:
    return text in cluster.noded.log.read_text()


@pytest.mark.simulated
async def test_expired_lease_raises_generation(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()

    async def is_gone() -> bool:
        return await cluster.endpoint() is None

    await until(is_gone, 20, "the lease takes the endpoint with it")
    cluster.noded.start(stop_groups=False)
    second = await cluster.ready()
    assert (second.launch, second.generation) == (first.launch, first.generation + 1)
    assert (await cluster.store.range(cluster.keys.faults)).kvs == ()


@pytest.mark.simulated
async def test_rank_death_during_downtime_is_reported(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    before = cluster.footprint()
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    await killed(cluster.noded.pid("a", "scheduler_TP1"))
    cluster.noded.start(stop_groups=False)
    started_ms = time.time() * 1000

    notice = await cluster.fault(first.launch)
    assert (
        notice.reason == "process-exited"
        and "scheduler_TP1" in notice.evidence
        and "daemon was down" in notice.evidence
    )
    assert notice.at_ms - started_ms < 30_000, "the start of a python, and then at once"
    await cluster.nothing_left(before, SWEPT_S)
    second = await cluster.ready(not_launch=first.launch)
    assert second.generation == first.generation + 1


async def test_launch_death_during_downtime_is_cleaned_up(cluster: Cluster) -> None:
    """Nobody is left who could be asked what he had mapped: the record says it."""
    await cluster.apply(cluster.spec())
    first = await cluster.ready()

    async def on_record() -> bool:
        return any(name.startswith("sglang_loads") for name in cluster.noded.state.read("a").shm)

    await until(on_record, 20.0, "what it has mapped is on record")
    before = cluster.footprint()
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    for ident in before.idents:
        with contextlib.suppress(ProcessLookupError):
            os.kill(ident.pid, signal.SIGKILL)
    assert before.in_shm
    cluster.noded.start(stop_groups=False)
    assert (await cluster.fault(first.launch)).reason == "process-exited"
    await cluster.nothing_left(before, SWEPT_S)


@pytest.mark.simulated
async def test_adopted_launch_is_supervised_without_store(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    before = cluster.footprint()
    cluster.etcd.freeze()
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    cluster.noded.start(stop_groups=False)
    await until(lambda: _is_logged(cluster, "launch.adopted"), 20, "adopted without a store")
    os.kill(cluster.noded.pid("a", "scheduler_TP0"), signal.SIGKILL)

    async def is_dead() -> bool:
        return not before.living and not before.in_shm

    await until(is_dead, SWEPT_S, "the whole launch is killed")
    cluster.etcd.thaw()
    assert (await cluster.fault(first.launch)).reason == "process-exited"
    await cluster.nothing_left(before, SWEPT_S)
    await cluster.ready(not_launch=first.launch)


@pytest.mark.simulated
async def test_group_deleted_during_downtime_is_stopped(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    await cluster.ready()
    before = cluster.footprint()
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    await cluster.delete("a")
    cluster.noded.start(stop_groups=False)
    await cluster.nothing_left(before, 30.0)


@pytest.mark.simulated
async def test_deleted_group_that_ends_before_etcd_answers_loses_its_ready_status(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    await cluster.status(phase="ready")
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    await killed(cluster.noded.pid("a", "main"))
    await cluster.delete("a")
    cluster.etcd.freeze()
    cluster.noded.start(stop_groups=False)
    await asyncio.sleep(1)
    cluster.etcd.thaw()
    await cluster.status(phase="idle")


@pytest.mark.simulated
async def test_launch_of_earlier_boot_is_reported(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    before = cluster.footprint()
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    path = cluster.noded.folder / "state" / "groups" / "a.json"
    path.write_text(path.read_text().replace(procfs.boot_id(), "another-boot"))
    cluster.noded.start(stop_groups=False)
    started_ms = time.time() * 1000
    notice = await cluster.fault(first.launch)
    assert notice.reason == "host-rebooted" and notice.at_ms - started_ms < 30_000
    await cluster.ready(not_launch=first.launch)
    # recorded pids are believed no more; what says by itself that it is of that launch is ended all the same
    await cluster.nothing_left(before, SWEPT_S)


@pytest.mark.simulated
async def test_duplicate_node_name_waits_for_lease(cluster: Cluster, tmp_path: Path) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    second = Noded(tmp_path / "n1-again", cluster.etcd.endpoint)
    second.start()
    try:
        await until(lambda: _has_logged(second, "another daemon has, or just had, this node's name"), 20, "it says so")
        await asyncio.sleep(cluster.noded.limits["leaseTtlSeconds"] + 1.0)
        endpoint = await cluster.endpoint()
        assert endpoint is not None and endpoint.launch == first.launch and second.state.groups() == []
        assert {e.partition("-")[0] for e in _find_launches(second.folder)} == set(), "nothing was started"
        cluster.noded.signal(signal.SIGKILL)
        await cluster.noded.ended()
        await until(lambda: _has_logged(second, "lease held"), 30, "the first one's lease runs out")
        relaunched = await cluster.ready(not_launch=first.launch)
        assert relaunched.generation > first.generation
        second_footprint = footprint(second.folder / "state", second.folder / "run", "a")
        second.signal(signal.SIGTERM)
        assert await second.ended() == 0
        await cluster.nothing_left(second_footprint, 0.0)
    finally:
        await second.close()


async def _has_logged(noded: object, text: str) -> bool:
    return text in noded.log.read_text()  # type: ignore[attr-defined]


def simulated(*points: str) -> list:
    return [pytest.param(point, marks=pytest.mark.simulated) for point in points]


@pytest.mark.parametrize(
    "point", ["spawned", *simulated("claim", "claimed", "spawn", "recorded", "checked", "published")]
)
async def test_daemon_crash_during_start_leaves_one_launch(unstarted: Cluster, point: str) -> None:
    cluster = unstarted
    cluster.noded.start(stop_groups=False, crash_at=point)
    await cluster.apply(cluster.spec())
    assert await cluster.noded.ended(40.0) == -signal.SIGKILL
    launches_at_crash = _find_launches(cluster.noded.folder)
    cluster.noded.start(stop_groups=False)
    await _assert_single_launch(cluster)
    assert launches_at_crash <= {(await cluster.status()).launch} or point in ("spawn", "spawned"), (
        "what ran was taken over"
    )


@pytest.mark.simulated
async def test_group_deleted_before_its_spawn_leaves_no_status(unstarted: Cluster) -> None:
    cluster = unstarted
    cluster.noded.start(stop_groups=False, crash_at="spawn")
    await cluster.apply(cluster.spec())
    await cluster.noded.ended(40.0)
    await cluster.delete("a")
    cluster.noded.start(stop_groups=False)
    await cluster.apply(cluster.spec("b"))
    await cluster.status("b", phase="ready")
    assert await cluster.store.get(cluster.keys.group_status("a")) is None


@pytest.mark.simulated
async def test_spawn_request_of_killed_daemon_is_removed(unstarted: Cluster, tmp_path: Path) -> None:
    cluster = unstarted
    cluster.noded.start(stop_groups=False, crash_at="spawn")
    await cluster.apply(cluster.spec())
    assert await cluster.noded.ended(40.0) == -signal.SIGKILL
    folder = cluster.noded.folder / "run" / exec_request.FOLDER

    def write_request(launch):
        request = SpawnRequest(launch, ["engine"], {"HF_TOKEN": "secret"}, tmp_path / "log", tmp_path)
        return exec_request.ExecRequest(folder, request)

    with write_request(cluster.noded.known("a").launch), write_request("of-another-daemon"):
        cluster.noded.start(stop_groups=False)
        await _assert_single_launch(cluster)
        assert {path.name.partition(".")[0] for path in folder.iterdir()} == {"of-another-daemon"}


@pytest.mark.simulated
async def test_loading_engine_keeps_port_without_daemon(unstarted: Cluster, tmp_path: Path) -> None:
    cluster = unstarted
    cluster.noded.start(stop_groups=False, crash_at="recorded")
    slow = ["--sim-load-seconds", "120"]
    await cluster.apply(cluster.spec(engine_args=slow, restart=Restart()))
    assert await cluster.noded.ended(40.0) == -signal.SIGKILL
    port = cluster.noded.known("a").port
    assert port and ports.is_free(port), "the engine loads"
    other = Noded(tmp_path / "n2", cluster.etcd.endpoint, "n2")
    other.start()
    try:
        await cluster.apply(cluster.spec("b", node="n2", port=port))
        await until(lambda: _has_logged(other, f"port {port} is taken"), 30, "the other daemon sees whose it is")
        (launch,) = _find_launches(cluster.noded.folder)
        cluster.noded.start(stop_groups=False)
        assert (await cluster.ready(seconds=150)).launch == launch
    finally:
        await cluster.delete("b")
        other.signal(signal.SIGTERM)
        assert await other.ended() == 0
        await other.close()


@pytest.mark.parametrize("point", ["killed", *simulated("kill", "fault")])
async def test_daemon_crash_during_kill_is_recovered(unstarted: Cluster, point: str) -> None:
    cluster = unstarted
    cluster.noded.start(stop_groups=False, crash_at=point)
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    before = cluster.footprint()
    os.kill(cluster.noded.pid("a", "scheduler_TP1"), signal.SIGKILL)
    assert await cluster.noded.ended(40.0) == -signal.SIGKILL
    cluster.noded.start(stop_groups=False)
    await cluster.nothing_left(before, 20.0)
    await cluster.ready(not_launch=first.launch)
    await _assert_single_launch(cluster)
    assert (await cluster.fault(first.launch)).launch == first.launch


@pytest.mark.simulated
async def test_key_file_is_removed_before_record(unstarted: Cluster) -> None:
    cluster = unstarted
    cluster.noded.start(stop_groups=False, crash_at="swept")
    await cluster.apply(cluster.spec())
    await cluster.ready()
    (key,) = cluster.footprint().keys_dir.iterdir()
    os.kill(cluster.noded.pid("a", "scheduler_TP1"), signal.SIGKILL)
    assert await cluster.noded.ended(40.0) == -signal.SIGKILL
    assert not key.exists()


async def _assert_single_launch(cluster: Cluster) -> None:
    """Ready, registered, one set of processes, and nothing of any other launch: no process, key file, record."""

    async def read_matching_endpoint() -> EndpointRecord | None:
        """The status follows the endpoint, and may still be that of the daemon's earlier life."""
        status = await cluster.status(phase="ready", seconds=40.0)
        endpoint = await cluster.endpoint()
        same = endpoint is not None and (endpoint.launch, endpoint.generation) == (status.launch, status.generation)
        return endpoint if same else None

    endpoint = await until(read_matching_endpoint, 40.0, "status and endpoint tell of one launch")
    assert procfs.find_by_env("INFCTL_LAUNCH", endpoint.launch)
    assert _find_launches(cluster.noded.folder) == {endpoint.launch}
    keys = [p.name for p in (cluster.noded.folder / "run" / "keys").iterdir()]
    assert keys == [f"{endpoint.launch}.yaml"]
    launches = (await cluster.store.range(f"{cluster.keys.group('a')}launches/")).kvs
    assert [kv.key.rpartition("/")[2] for kv in launches] == [endpoint.launch]


def _find_launches(folder: Path) -> set[str]:
    """Launches that any process of the daemon with this folder carries in its environment."""
    launches = set()
    for name in os.listdir("/proc"):
        if not name.isdigit():
            continue
        try:
            variables = Path(f"/proc/{name}/environ").read_bytes().split(b"\0")
            line = Path(f"/proc/{name}/cmdline").read_bytes()
        except OSError:
            continue
        if f"{folder}/".encode() in line:
            launches |= {
                variable.partition(b"=")[2].decode() for variable in variables if variable.startswith(b"INFCTL_LAUNCH=")
            }
    return launches
