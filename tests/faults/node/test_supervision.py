"""How the node daemon handles faults of the engine, of etcd and of its own shutdown."""

import asyncio
import os
import signal
import socket
import stat
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from infctl.store.codec import decode
from infctl.store.records.cluster import (
    Drain,
    FaultNotice,
    Generation,
    Health,
    KnownAnswer,
    LaunchRecord,
    Secret,
    Suspicion,
)
from infctl.store.records.intents import Hold
from infctl.store.stamp import now_text
from infctl_daemon.engine import identity
from infctl_daemon.engine.argv import MARK
from infctl_daemon.node.launch.prepare import PORT_WAIT
from infctl_daemon.proc import procfs
from tests.support.clients.stream_client import PATIENCE
from tests.support.clusters.noded import QUICK, Cluster, node_cluster, until

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

SWEPT_S = 3.0  # from the fault until nothing is left of the launch: a moment, and slack for a busy machine


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with node_cluster(tmp_path) as cluster:
        yield cluster


async def _wait_until_gone(cluster: Cluster, pids: list[int], seconds: float = 10.0) -> None:
    async def are_gone() -> bool:
        return not [p for p in cluster.noded.alive() if p.pid in pids]

    await until(are_gone, seconds, f"processes {pids} are gone")


async def _read_generation(cluster: Cluster) -> Generation:
    kv = await cluster.store.get(cluster.keys.group_generation("a"))
    assert kv is not None
    return decode(Generation, kv.value)


@pytest.mark.parametrize("victim", ["scheduler_TP1", "main", "detokenizer"])
async def test_killed_process_causes_relaunch(cluster: Cluster, victim: str) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    before = cluster.footprint()
    assert len(before.living) >= 4 and len(before.in_shm) == 3

    killed_ms = time.time() * 1000
    os.kill(pid := cluster.noded.pid("a", victim), signal.SIGKILL)
    notice = await cluster.fault(first.launch, seconds=15.0)

    assert notice.reason == "process-exited"
    assert victim != "main" or f"(pid {pid}) ended" in notice.evidence
    assert notice.generation == first.generation
    assert notice.at_ms - killed_ms < 20_000
    after = await cluster.endpoint()
    assert after is None or after.launch != first.launch
    await cluster.nothing_left(before, SWEPT_S)
    second = await cluster.ready(not_launch=first.launch)
    assert second.generation == first.generation + 1
    records = await cluster.store.range(f"{cluster.keys.group('a')}launches/")
    assert [decode(LaunchRecord, kv.value).launch for kv in records.kvs] == [second.launch]


async def test_engine_key_stays_private(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    ready = await cluster.ready()
    kv = await cluster.store.get(cluster.keys.secret("a"))
    assert kv is not None
    endpoint = await cluster.store.get(cluster.keys.endpoint("a"))
    assert endpoint is not None
    assert kv.lease == endpoint.lease != 0
    secret = decode(Secret, kv.value)
    assert secret.launch == ready.launch

    main = cluster.noded.pid("a", "main")
    for file in ("cmdline", "environ"):
        assert secret.api_key.encode() not in Path(f"/proc/{main}/{file}").read_bytes()
    files = list((cluster.noded.folder / "run" / "keys").iterdir())
    assert [stat.S_IMODE(f.stat().st_mode) for f in files] == [0o600]
    assert secret.api_key in files[0].read_text()


@pytest.mark.simulated
@pytest.mark.parametrize(
    ("victim", "hang", "seconds", "evidence"),
    [("scheduler_TP1", 300.0, 10, "stopped by a signal"), ("main", 4.0, 3, "hang deadline of 4 s")],
)
async def test_a_frozen_process_is_ended_as_a_hang(
    cluster: Cluster, victim: str, hang: float, seconds: int, evidence: str
) -> None:
    await cluster.apply(cluster.spec(health=Health(hang=hang, warmup=False)))
    first = await cluster.ready()
    before = cluster.footprint()

    frozen_ms = time.time() * 1000
    os.kill(cluster.noded.pid("a", victim), signal.SIGSTOP)
    notice = await cluster.fault(first.launch, seconds=20.0)

    assert notice.at_ms - frozen_ms > 1000 * (seconds - 1)
    assert notice.reason == "hang"
    assert "no engine progress" in notice.evidence
    assert evidence in notice.evidence
    await cluster.nothing_left(before, SWEPT_S)
    second = await cluster.ready(not_launch=first.launch)
    assert second.generation == first.generation + 1


@pytest.mark.simulated
async def test_a_stopped_rank_gets_as_long_as_its_start_took(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec(engine_args=["--sim-load-seconds", "20"]))
    first = await cluster.ready()
    rank = cluster.noded.pid("a", "scheduler_TP1")
    os.kill(rank, signal.SIGSTOP)
    await asyncio.sleep(17)
    os.kill(rank, signal.SIGCONT)
    await asyncio.sleep(5)
    assert (await cluster.ready()).launch == first.launch

    os.kill(rank, signal.SIGSTOP)
    assert (await cluster.fault(first.launch, seconds=30.0)).reason == "hang"


@pytest.mark.simulated
async def test_a_suspicion_of_a_gateway_kills_nothing(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    suspicion = Suspicion(group="a", launch=first.launch, gateway="g1", kind="silence", at=now_text())
    await cluster.put(cluster.keys.suspicion("a", first.launch, "g1"), suspicion)
    await asyncio.sleep(3.0)

    async def read_ready_launch() -> str:
        endpoint = await cluster.endpoint()
        return endpoint.launch if endpoint is not None and endpoint.state == "ready" else ""

    assert await until(read_ready_launch, why="it is ready") == first.launch


@pytest.mark.simulated
async def test_lost_lease_raises_generation(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    kv = await cluster.store.get(cluster.keys.node_lease("n1"))
    assert kv is not None
    await cluster.store.revoke(kv.lease)

    async def is_raised() -> bool:
        endpoint = await cluster.endpoint()
        return endpoint is not None and endpoint.generation == first.generation + 1

    await until(is_raised, 15.0, "the same launch under the next generation")
    endpoint = await cluster.endpoint()
    assert endpoint is not None and endpoint.launch == first.launch


@pytest.mark.simulated
async def test_rank_death_while_etcd_is_frozen(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    before = cluster.footprint()
    old = [ident.pid for ident in before.idents]
    cluster.etcd.freeze()
    await asyncio.sleep(0.5)

    os.kill(cluster.noded.pid("a", "scheduler_TP1"), signal.SIGKILL)
    await _wait_until_gone(cluster, old, seconds=10.0)
    await asyncio.sleep(1.5)
    thawed_ms = time.time() * 1000
    cluster.etcd.thaw()

    notice = await cluster.fault(first.launch)
    assert notice.reason == "process-exited"
    assert "scheduler_TP1" in notice.evidence
    assert notice.at_ms < thawed_ms - 1400, "the notice carries the moment of the death, not of the write"
    await cluster.nothing_left(before, SWEPT_S)
    second = await cluster.ready(not_launch=first.launch)
    assert second.generation > first.generation


@pytest.mark.simulated
async def test_member_fault_notice_ends_launch(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    old = [p.pid for p in cluster.noded.known("a").processes]
    notice = FaultNotice(
        fault_id="f-test", group="a", launch=first.launch, generation=first.generation, reason="device", by="node/n2"
    )
    await cluster.put(cluster.keys.fault("a", first.launch), notice)
    await _wait_until_gone(cluster, old, seconds=5.0)
    second = await cluster.ready(not_launch=first.launch)
    assert second.generation == first.generation + 1


async def test_sigterm_leaves_nothing_behind(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    before = cluster.footprint()
    cluster.noded.signal(signal.SIGTERM)
    assert await cluster.noded.ended() == 0
    await cluster.nothing_left(before, 0.0)
    assert await cluster.store.get(cluster.keys.node_lease("n1")) is None
    assert (await cluster.fault(first.launch)).reason == "daemon-stopped"
    assert not list((cluster.noded.folder / "run" / "keys").iterdir())
    assert cluster.noded.known("a").processes == []


@pytest.mark.simulated
async def test_second_sigterm_kills_engines(cluster: Cluster) -> None:
    spec = cluster.spec(engine_args=["--sim-load-seconds", "0.1", "--sim-fault", "ignore_sigterm:on=true"])
    await cluster.apply(msgspec.structs.replace(spec, drain=Drain(kill_grace=300.0)))
    await cluster.ready()
    before = cluster.footprint()
    cluster.noded.signal(signal.SIGTERM)

    async def is_stopping() -> bool:
        return '"event": "stopping"' in cluster.noded.log.read_text()

    await until(is_stopping, 20.0, "the daemon has heard the first one: two at once are one")
    await asyncio.sleep(1.5)
    assert before.living
    cluster.noded.signal(signal.SIGTERM)
    assert await cluster.noded.ended(10.0) == 0
    await cluster.nothing_left(before, 0.0)


async def test_ignored_sigterm_is_followed_by_kill(cluster: Cluster) -> None:
    spec = cluster.spec(engine_args=["--sim-load-seconds", "0.1", "--sim-fault", "ignore_sigterm:on=true"])
    await cluster.apply(msgspec.structs.replace(spec, drain=Drain(hand_over=0.5, deadline=4.0, kill_grace=2.0)))
    await cluster.ready()
    before = cluster.footprint()
    began = time.monotonic()
    await cluster.delete("a")
    while before.idents <= {ident for ident in before.idents if procfs.is_alive(ident)}:
        assert time.monotonic() - began < PATIENCE
        await asyncio.sleep(0.02)
    assert time.monotonic() - began >= 2.0, "SIGTERM went to the main process alone, and all had their time"
    await cluster.nothing_left(before)


@pytest.mark.simulated
async def test_sigterm_stops_engines_without_etcd(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    await cluster.ready()
    cluster.etcd.freeze()
    cluster.noded.signal(signal.SIGTERM)
    assert await cluster.noded.ended(25.0) == 0
    assert cluster.noded.alive() == []


@pytest.mark.simulated
async def test_deleted_group_keeps_generation(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    before = cluster.footprint()
    await cluster.delete("a")
    await cluster.status(phase="idle")
    await cluster.nothing_left(before, SWEPT_S)
    assert (await _read_generation(cluster)).generation == first.generation


@pytest.mark.simulated
async def test_hold_is_deleted_with_group(cluster: Cluster) -> None:
    """Also when the group was deleted while no daemon was there; another node's group keeps its own."""
    keys = cluster.keys

    async def read_holds() -> set[str]:
        return {kv.key for kv in (await cluster.store.range(keys.groups)).kvs if kv.key.endswith("/hold")}

    def hold(group: str) -> Hold:
        return Hold(group=group, intent="i1", by=f"group/{group}", state="drained", actor="amy")

    await cluster.put(keys.group_hold("a"), hold("a"))
    await cluster.apply(cluster.spec())

    async def is_drain_shown() -> bool:
        return (await cluster.status()).message == "drained by amy"

    await until(is_drain_shown, 15, "the status says who drained it")
    await cluster.delete("a")

    async def has_no_holds() -> bool:
        return not await read_holds()

    await until(has_no_holds, 15, "the hold of the deleted group is gone")

    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    await cluster.apply(cluster.spec(name="elsewhere", node="n2"))
    for group in ("ghost", "elsewhere"):
        await cluster.put(keys.group_hold(group), hold(group))
    cluster.noded.start()

    async def has_only_foreign_hold() -> bool:
        return await read_holds() == {keys.group_hold("elsewhere")}

    await until(has_only_foreign_hold, 40.0, "only the group that exists is held")


@pytest.mark.simulated
async def test_taken_port_fails_before_load(cluster: Cluster) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen(1)
        began = time.monotonic()
        restart = msgspec.structs.replace(QUICK, attempts=1)
        await cluster.apply(cluster.spec(port=taken.getsockname()[1], restart=restart))
        status = await cluster.status(reason="port-taken", seconds=30.0)
        assert time.monotonic() - began < PORT_WAIT + 25.0, "once the kernel had its time, before a model is loaded"
        assert "is taken by another process" in status.message
        failed = await cluster.status(phase="failed", seconds=30.0)
        assert failed.processes == 0 and procfs.find_by_env(MARK, failed.launch) == []
        assert await cluster.endpoint() is None and await cluster.store.get(cluster.keys.secret("a")) is None
        assert not list((cluster.noded.folder / "run").glob("keys/*"))


@pytest.mark.simulated
async def test_an_argument_that_breaks_recovery_is_refused(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec(name="c", engine_args=["--skip-tokenizer-init"]))
    refused = await cluster.status("c", reason="arguments-refused")
    assert "breaks recovery" in refused.message


@pytest.mark.simulated
async def test_wrong_canary_prevents_publish(cluster: Cluster) -> None:
    model = identity.identify(str(cluster.model_path))
    prompt = identity.encode(model.tokenizer, "The quick brown fox jumps over")
    known = KnownAnswer(revision=model.revision, input_ids=prompt, output_ids=[1] * 8)
    await cluster.put(cluster.keys.pool_answer("p"), known)
    await cluster.apply(cluster.spec())
    status = await cluster.status(reason="canary-failed")
    assert "known answer" in status.message
    assert await cluster.endpoint() is None


@pytest.mark.simulated
async def test_daemon_waits_for_store(tmp_path: Path) -> None:
    async with node_cluster(tmp_path, start=False) as cluster:
        cluster.etcd.freeze()
        cluster.noded.start()
        await asyncio.sleep(2.0)
        assert cluster.noded.process is not None and cluster.noded.process.poll() is None
        cluster.etcd.thaw()
        await cluster.apply(cluster.spec(tp=1))
        await cluster.ready()


@pytest.mark.simulated
async def test_deleting_unreadable_spec_stops_adopted_launch(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec())
    first = await cluster.ready()
    cluster.noded.signal(signal.SIGKILL)
    await cluster.noded.ended()
    await cluster.store.put(cluster.keys.group_spec("a"), b"not json")
    cluster.noded.start()

    async def is_adopted() -> bool:
        return all(text in cluster.noded.log.read_text() for text in ("launch.adopted", "cannot be decoded"))

    await until(is_adopted, 60, "the new daemon has the launch and has seen the spec")
    await cluster.delete("a")
    assert (await cluster.fault(first.launch)).reason == "deleted"
